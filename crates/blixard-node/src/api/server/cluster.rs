//! Requests about the cluster and its nodes.

use std::time::Duration;

use axum::extract::State;
use blixard_core::{BlobHash, Change, NodeId, Settings, elections};

use super::view::GroupStatus;
use super::{Body, Freshness, Json, Path, Query, RequestContext, Server};
use blixard_api::{ClusterView, Fault, FaultKind, LevelView, NodeState, NodeView, RemoveNode, ZoneView};
use blixard_runtime::clock;

/// Time for which a node waits for the leader's answer to its own removal, before it also asks the other members.
const ASK_MEMBERS_AFTER: Duration = Duration::from_millis(500);

pub(super) async fn show(
    State(server): State<Server>,
    Query(freshness): Query<Freshness>,
) -> Result<Json<ClusterView>, Fault> {
    catch_up(&server, freshness).await;
    view(&server).await.map(Json)
}

/// Waits for a current state, but only briefly: the status matters most when there is no quorum.
async fn catch_up(server: &Server, freshness: Freshness) {
    if !freshness.stale {
        let _ = tokio::time::timeout(super::view::STATUS_TIMEOUT, server.read_or_fall_back()).await;
    }
}

pub(super) async fn level(
    State(server): State<Server>,
    Query(freshness): Query<Freshness>,
) -> Result<Json<LevelView>, Fault> {
    catch_up(&server, freshness).await;
    Ok(Json(LevelView { level: server.inner.raft.read(|state| state.level.number()) }))
}

pub(super) async fn change_settings(
    State(server): State<Server>,
    Body(context, settings): Body<Settings>,
) -> Result<Json<ClusterView>, Fault> {
    server.change(context, Change::ChangeSettings(settings)).await?;
    view(&server).await.map(Json)
}

pub(super) async fn leave(
    State(server): State<Server>,
    Body(context, request): Body<RemoveNode>,
) -> Result<Json<NodeId>, Fault> {
    let me = server.inner.me;
    remove_node(&server, context.on_node(me), me, request.force).await?;
    Ok(Json(me))
}

pub(super) async fn remove(
    State(server): State<Server>,
    Path(node): Path<NodeId>,
    Body(context, request): Body<RemoveNode>,
) -> Result<Json<()>, Fault> {
    remove_node(&server, context, node, request.force).await.map(Json)
}

async fn remove_node(server: &Server, context: RequestContext, node: NodeId, force: bool) -> Result<(), Fault> {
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

async fn view(server: &Server) -> Result<ClusterView, Fault> {
    let seen = server.group_status().await;
    let group = &seen.group;
    let raft = &server.inner.raft;
    raft.read_with_index(|state, applied| {
        let cluster_id = state
            .cluster
            .ok_or_else(|| Fault::new(FaultKind::Unavailable, "this node is not part of a cluster yet"))?;
        let nodes = state.nodes.values().map(|node| NodeView {
            id: node.id,
            endpoint_id: node.endpoint,
            addresses: node.addresses.clone(),
            relay_url: node.relay_url.clone(),
            role: group.role(node.id),
            state: node_state(&seen, node.id),
            last_contact_ms: last_contact_ms(&seen, node.id),
            capacity: node.capacity.allocatable(),
            used: state.used_on(node.id),
            vms: state.vms_on(node.id).count(),
            labels: node.labels.clone(),
            version: node.version.clone(),
        });
        let nodes: Vec<NodeView> = nodes.collect();
        let reachable = seen.by_leader.then(|| group.voters.intersection(&seen.reachable).count());
        let zones = state.zones(&group.voters, &seen.reachable).into_iter().map(|zone| ZoneView {
            name: zone.name.map(str::to_owned),
            nodes: zone.nodes.len(),
            voters: zone.voters.len(),
            is_spare: seen.by_leader.then_some(zone.is_spare),
        });
        Ok(ClusterView {
            cluster_id,
            seen_by: group.node,
            leader: group.leader,
            term: elections(group.term),
            voters: group.voters.len(),
            voters_changing: group.changing,
            voters_reachable: reachable,
            margin: margin(group.voters.len(), reachable, group.changing),
            settings: state.settings,
            nodes,
            zones: zones.collect(),
            vms: state.vms.len(),
            vms_unknown: state.vms.values().filter(|vm| seen.contacts.unknown_since(vm).is_some()).count(),
            images: state.images.len(),
            state_digest: BlobHash(state.digest()),
            applied,
        })
    })
}

fn last_contact_ms(seen: &GroupStatus, node: NodeId) -> Option<u64> {
    if node == seen.group.node || seen.contacts.answering.contains_key(&node) {
        return Some(0);
    }
    let by_leader = seen.group.silent_ms.get(&node).copied().flatten().filter(|_| seen.by_leader);
    let last_report = seen.contacts.silent.get(&node).filter(|_| node_state(seen, node) == NodeState::Unreachable);
    by_leader.or_else(|| last_report.map(|at| clock::now().since_ms(*at)))
}

fn node_state(seen: &GroupStatus, node: NodeId) -> NodeState {
    if seen.reachable.contains(&node) || seen.contacts.answering.contains_key(&node) {
        return NodeState::Ready;
    }
    match seen.group.role(node) {
        // The leader is lost, and the probes have no result yet.
        _ if !seen.contacts.silent.contains_key(&node) => NodeState::Unknown,
        None => NodeState::Joining,
        Some(_) => NodeState::Unreachable,
    }
}

/// Describes how many more voters may fail before writes stop.
pub(super) fn margin(voters: usize, reachable: Option<usize>, changing: bool) -> String {
    let majority = voters / 2 + 1;
    let Some(reachable) = reachable else {
        return format!("no leader: nothing can be written until {majority} of the {voters} voters reach each other");
    };
    let seen = format!("{reachable} of {voters} voters reachable");
    if changing {
        // A majority of the previous voters may be needed as well, so the margin is unknown.
        return format!("{seen}: the set of voters is changing");
    }
    match reachable.checked_sub(majority) {
        None => format!("{seen}: nothing can be written until {majority} are"),
        Some(0) if voters == 1 => format!("{seen}: its loss stops writes"),
        Some(0) => format!("{seen}: one more loss stops writes"),
        Some(1) => format!("{seen}: one loss is tolerated"),
        Some(spare) => format!("{seen}: {spare} losses are tolerated"),
    }
}

#[cfg(test)]
mod tests {
    use super::margin;

    #[test]
    fn the_margin_counts_the_voters_that_may_still_fail() {
        assert_eq!(margin(3, Some(2), false), "2 of 3 voters reachable: one more loss stops writes");
        assert_eq!(margin(3, Some(3), false), "3 of 3 voters reachable: one loss is tolerated");
        assert_eq!(margin(5, Some(5), false), "5 of 5 voters reachable: 2 losses are tolerated");
        assert_eq!(margin(1, Some(1), false), "1 of 1 voters reachable: its loss stops writes");
        assert_eq!(margin(3, Some(1), false), "1 of 3 voters reachable: nothing can be written until 2 are");
        assert_eq!(
            margin(3, None, false),
            "no leader: nothing can be written until 2 of the 3 voters reach each other"
        );
        assert_eq!(margin(3, Some(3), true), "3 of 3 voters reachable: the set of voters is changing");
    }
}
