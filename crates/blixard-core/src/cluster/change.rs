//! The first command of a cluster, its settings, and the secret of its documents.

use super::clients::{Client, ClientRole};
use super::node::{Node, Settings};
use super::refusal::ClusterRefusal;
use crate::document::DocumentsSecret;
use crate::{Answer, ClusterId, Outcome, Rejection, State, UnixMs, limits};

pub(crate) fn init_cluster(
    state: &mut State,
    cluster: ClusterId,
    node: &Node,
    client: &Client,
    settings: &Settings,
    at: UnixMs,
) -> Outcome {
    if let Some(existing) = state.cluster {
        return Err(Rejection::ClusterExists(existing));
    }
    limits::node(node)?;
    limits::client(client)?;
    limits::settings(settings)?;
    if client.role != ClientRole::Admin {
        return Err(ClusterRefusal::FirstClientIsNoAdmin.into());
    }
    state.cluster = Some(cluster);
    state.settings = *settings;
    state.nodes.insert(
        node.id,
        Node {
            joined_at: at,
            ..node.clone()
        },
    );
    state.clients.insert(
        client.key,
        Client {
            added_at: at,
            ..client.clone()
        },
    );
    Ok(Answer::Done)
}

pub(crate) fn change_settings(state: &mut State, settings: &Settings) -> Outcome {
    limits::settings(settings)?;
    state.settings = *settings;
    Ok(Answer::Done)
}

/// Sets the secret of the documents, once. With a second secret, everything written under the first one would be
/// lost.
pub(crate) fn set_documents_secret(state: &mut State, secret: DocumentsSecret) -> Outcome {
    state.documents_secret.get_or_insert(secret);
    Ok(Answer::Done)
}
