//! The cluster itself: its first command, its settings and its clients.

use super::clients::{Client, ClientRole};
use super::node::{Node, Settings};
use crate::document::DocumentsSecret;
use crate::limits::{self, CLIENTS_MAX, check_limit};
use crate::{Answer, ClusterId, EndpointId, Outcome, Rejection, State, UnixMs};

impl State {
    pub(crate) fn init_cluster(
        &mut self,
        cluster: ClusterId,
        node: &Node,
        client: &Client,
        settings: &Settings,
        at: UnixMs,
    ) -> Outcome {
        if let Some(existing) = self.cluster {
            return Err(Rejection::ClusterExists(existing));
        }
        limits::node(node)?;
        limits::client(client)?;
        limits::settings(settings)?;
        if client.role != ClientRole::Admin {
            return limits::invalid("the first client of a cluster is its admin".into());
        }
        self.cluster = Some(cluster);
        self.settings = *settings;
        self.nodes.insert(
            node.id,
            Node {
                joined_at: at,
                ..node.clone()
            },
        );
        self.clients.insert(
            client.key,
            Client {
                added_at: at,
                ..client.clone()
            },
        );
        Ok(Answer::Done)
    }

    pub(crate) fn change_settings(&mut self, settings: &Settings) -> Outcome {
        limits::settings(settings)?;
        self.settings = *settings;
        Ok(Answer::Done)
    }

    /// Sets the secret of the documents, once. With a second secret, everything written under the first one would be
    /// lost.
    pub(crate) fn set_documents_secret(&mut self, secret: DocumentsSecret) -> Outcome {
        self.documents_secret.get_or_insert(secret);
        Ok(Answer::Done)
    }

    /// Adds a client. A known key gets the new role and name, and keeps the time when it was added.
    pub(crate) fn grant_client(&mut self, client: &Client, at: UnixMs) -> Outcome {
        limits::client(client)?;
        if client.role != ClientRole::Admin && self.is_last_admin(client.key) {
            return Err(Rejection::LastAdmin);
        }
        if !self.clients.contains_key(&client.key) {
            check_limit(self.clients.len(), CLIENTS_MAX, "client keys")?;
        }

        let key = client.key;
        let mut added_at = self.clients.get(&key).map(|known| known.added_at);
        if let Some(known) = self.teams.keys.get_mut(&key) {
            known.name.clone_from(&client.name);
            added_at = added_at.or(Some(known.added_at));
        }
        let added_at = added_at.unwrap_or(at);
        self.clients.insert(
            key,
            Client {
                added_at,
                ..client.clone()
            },
        );
        // The permanent role replaces one that would end.
        self.retain_grants_of(key, |grant| grant.project.is_some() || grant.rule.is_some());
        Ok(Answer::Done)
    }

    pub(crate) fn revoke_client(&mut self, key: EndpointId) -> Outcome {
        if self.name_of_client(key).is_none() {
            return Err(Rejection::UnknownClient);
        }
        if self.is_last_admin(key) {
            return Err(Rejection::LastAdmin);
        }
        self.clients.remove(&key);
        self.retain_grants_of(key, |_| false);
        Ok(Answer::Done)
    }

    /// Returns true if this key belongs to the only admin whose role does not end. Without one, no client could grant
    /// access any more.
    pub(crate) fn is_last_admin(&self, key: EndpointId) -> bool {
        let mut admins = self
            .clients
            .values()
            .filter(|client| client.role == ClientRole::Admin);
        admins.next().is_some_and(|admin| admin.key == key) && admins.next().is_none()
    }
}
