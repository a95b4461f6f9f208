//! Requests that remove a node from the cluster, and that show the data which its removal would give up.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::extract::State;
use blixard_core::{Change, DiskId, NodeId};

use crate::api::faults::MemberFault;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, RequestContext};
use crate::api::messages::response::Json;
use crate::api::services::peer_client::answering;
use crate::api::state::Server;
use blixard_api::{Fault, RemoveNode};

/// Time for which a node waits for the leader's answer to its own removal, before it also asks the other members.
const ASK_MEMBERS_AFTER: Duration = Duration::from_millis(500);
/// Time for which a forced removal waits for a failover, and the interval at which it checks.
const FAILOVER_WAIT_MAX: Duration = Duration::from_secs(15);
const FAILOVER_POLL: Duration = Duration::from_millis(100);

pub(crate) async fn leave(
    State(server): State<Server>,
    Body(context, request): Body<RemoveNode>,
) -> Result<Json<NodeId>, Fault> {
    let me = server.inner.me;
    remove_node(&server, context.on_node(me), me, request.force).await?;
    Ok(Json(me))
}

pub(crate) async fn remove(
    State(server): State<Server>,
    Path(node): Path<NodeId>,
    Body(context, request): Body<RemoveNode>,
) -> Result<Json<()>, Fault> {
    if request.force {
        // After a timeout the removal is proposed anyway, and the state machine decides whether it is allowed.
        let _ = tokio::time::timeout(FAILOVER_WAIT_MAX, await_failover(&server, node)).await;
    }
    remove_node(&server, context, node, request.force)
        .await
        .map(Json)
}

pub(crate) async fn losses(
    State(server): State<Server>,
    Path(node): Path<NodeId>,
) -> Result<Json<Vec<String>>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let reachable = reachable_nodes(&server, node).await;
    let copies = copies_on(&server, node, &reachable).await;
    server.inner.raft.read(|state| {
        state
            .nodes
            .get(&node)
            .ok_or(blixard_core::Rejection::UnknownNode(node))?;
        let listed = copies.clone().unwrap_or_default();
        let mut losses = state.losses_of_removal(node, &reachable, &listed);
        if let Err(risk) = &copies {
            losses.push(format!(
                "Node {node} does not list its files, which may have {risk}."
            ));
        }
        Ok(Json(losses))
    })
}

/// Returns the nodes that count as reachable for the removal of a node. Doubtful cases protect the copies on the
/// removed node: that node counts if it was heard recently, but any other node only if it also answers now.
async fn reachable_nodes(server: &Server, removed: NodeId) -> BTreeSet<NodeId> {
    let seen = server.group_status().await;
    let mut heard = if seen.by_leader {
        seen.reachable
    } else {
        server.inner.raft.read(blixard_core::State::nodes_in_reach)
    };
    let is_removed_heard = heard.remove(&removed);

    // The leader still counts a node that died seconds ago, so each other node has to answer now.
    let mut reachable = answering(server, &heard).await;
    if is_removed_heard {
        reachable.insert(removed);
    }
    reachable
}

/// Returns the disks of which a node has an intact copy, also in its trash.
///
/// # Errors
/// A description of what the node's files may hold, if the node does not list its copies while some disk has no
/// reachable copy.
async fn copies_on(
    server: &Server,
    node: NodeId,
    reachable: &BTreeSet<NodeId>,
) -> Result<BTreeSet<DiskId>, String> {
    if reachable.contains(&node)
        && let Ok(disks) = server.inner.storage.queries.copies_at(node).await
    {
        return Ok(disks);
    }
    let raft = &server.inner.raft;
    match raft.read(|state| state.risk_of_unlisted_trash(node, reachable)) {
        Some(risk) => Err(risk),
        None => Ok(BTreeSet::new()),
    }
}

/// Waits until the protected VMs of another node have failed over, or cannot fail over.
async fn await_failover(server: &Server, node: NodeId) {
    let raft = &server.inner.raft;
    while server.inner.me != node && raft.read(|state| has_pending_failover(state, node)) {
        tokio::time::sleep(FAILOVER_POLL).await;
    }
}

fn has_pending_failover(state: &blixard_core::State, node: NodeId) -> bool {
    state.movable_vms(&[node].into()).iter().any(|vm| {
        let protection = state.availability.protections.get(&vm.id);
        protection.is_none_or(|protection| protection.obstacle.is_none())
    })
}

async fn remove_node(
    server: &Server,
    context: RequestContext,
    node: NodeId,
    force: bool,
) -> Result<(), Fault> {
    if !force && server.earlier_answer(context).is_none() {
        // The replicated state records the loss of a node only after seconds. So this check asks the nodes directly.
        let reachable = reachable_nodes(server, node).await;
        let copies = copies_on(server, node, &reachable).await;
        let listed = copies.clone().unwrap_or_default();
        let raft = &server.inner.raft;
        raft.read(|state| state.check_last_copies(node, &reachable, &listed))?;
        copies.map_err(|risk| MemberFault::FilesAreUnlisted { node, risk })?;
    }
    // If this node removes itself, the guard delays its shutdown so that the client gets the answer. The leader's reply
    // may never reach a removed node, so a confirmation by the other members also counts as success.
    let _request = (node == server.inner.me).then(|| server.inner.departure.begin_request());
    let own_departure = async {
        tokio::time::sleep(ASK_MEMBERS_AFTER).await;
        server.inner.departure.confirmed().await;
    };
    tokio::select! {
        () = own_departure, if node == server.inner.me => Ok(()),
        answer = server.change(context, Change::RemoveNode { node, force }) => match answer {
            // A removed node stops its consensus, which ends the wait for the leader with a fault.
            Err(_) if node == server.inner.me && server.inner.departure.is_confirmed() => Ok(()),
            answer => answer.map(drop),
        },
    }
}
