//! Requests about the names and labels of nodes.

use axum::extract::State;
use blixard_api::{Fault, NodeNameView};
use blixard_core::{Change, LabelChange, NodeId};

use crate::api::faults::MemberFault;
use crate::api::messages::body::Body;
use crate::api::messages::request::Path;
use crate::api::messages::response::Json;
use crate::api::state::Server;

/// Lists the names of the nodes from the local state, without a read barrier. Nearly every CLI command asks for them,
/// even while the cluster has no leader.
pub(crate) async fn names(State(server): State<Server>) -> Json<Vec<NodeNameView>> {
    Json(server.inner.raft.read(|state| {
        let nodes = state.nodes.keys();
        nodes
            .map(|id| NodeNameView::new(*id, state.node_name(*id).map(str::to_owned)))
            .collect()
    }))
}

pub(crate) async fn change(
    State(server): State<Server>,
    Path(node): Path<NodeId>,
    Body(context, change): Body<LabelChange>,
) -> Result<Json<()>, Fault> {
    if let Some(name) = change.new_name() {
        refuse_unusable_name(name)?;
        refuse_taken_name(&server, node, name)?;
    }
    server
        .change(context, Change::LabelNode(node, change))
        .await?;
    Ok(Json(()))
}

/// Refuses a name that no command could use, because it has another meaning wherever a host is named.
fn refuse_unusable_name(name: &str) -> Result<(), Fault> {
    let digits = name.strip_prefix(['-', '+']).unwrap_or(name);
    let meaning = if name.eq_ignore_ascii_case("all") {
        "all hosts"
    } else if !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit()) {
        "the number of a node"
    } else {
        return Ok(());
    };
    let name = name.to_owned();
    Err(MemberFault::ReservedName { name, meaning }.into())
}

/// Refuses the name of another node, in any letter case, because both would then appear only by their numbers.
fn refuse_taken_name(server: &Server, node: NodeId, name: &str) -> Result<(), Fault> {
    let wanted = name.to_lowercase();
    server.inner.raft.read(|state| {
        for other in state.nodes.keys().filter(|other| **other != node) {
            if let Some(other_name) = state.node_name(*other)
                && other_name.to_lowercase() == wanted
            {
                let name = name.to_owned();
                return Err(MemberFault::NameTaken { name }.into());
            }
        }
        Ok(())
    })
}
