//! Requests about the names and labels of nodes.

use axum::extract::State;
use blixard_api::{Fault, FaultKind, NodeNameView};
use blixard_core::{Change, LabelChange, NodeId};

use crate::api::messages::body::Body;
use crate::api::messages::request::Path;
use crate::api::messages::response::Json;
use crate::api::state::Server;

/// Answers from this node's state, because nearly every command asks, also without a leader.
pub(crate) async fn names(State(server): State<Server>) -> Json<Vec<NodeNameView>> {
    Json(server.inner.raft.read(|state| {
        let view = |id: &NodeId| NodeNameView::new(*id, state.node_name(*id).map(str::to_owned));
        state.nodes.keys().map(view).collect()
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
    let text =
        format!("{name} means {meaning}, so no host can be called by it: choose another name");
    Err(Fault::new(FaultKind::Conflict, text))
}

/// Refuses the name of another node, in any letter case, because both would then appear only by their numbers.
fn refuse_taken_name(server: &Server, node: NodeId, name: &str) -> Result<(), Fault> {
    let wanted = name.to_lowercase();
    let owner = server.inner.raft.read(|state| {
        let mut others = state.nodes.keys().copied().filter(|id| *id != node);
        others.find(|id| {
            state
                .node_name(*id)
                .is_some_and(|it| it.to_lowercase() == wanted)
        })
    });
    match owner {
        Some(_) => Err(Fault::new(
            FaultKind::Conflict,
            format!(
                "another host is named {name} already: choose another name, or rename that host first"
            ),
        )),
        None => Ok(()),
    }
}
