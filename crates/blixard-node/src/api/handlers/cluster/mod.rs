//! Requests about the cluster and its nodes.

pub(crate) mod leadership;
pub(crate) mod recovery;

use std::collections::BTreeSet;
use std::time::Duration;

use axum::extract::State;
use blixard_core::{BlobHash, Change, DiskId, Node, NodeId, Settings, elections};

use crate::api::faults::{ClusterFault, MemberFault};
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, Query, RequestContext};
use crate::api::messages::response::{EncodedJson, Json};
use crate::api::services::peer_client::{STATUS_TIMEOUT, answering};
use crate::api::services::view::{GroupStatus, margin};
use crate::api::state::Server;
use blixard_api::{ClusterView, Fault, LevelView, NodeState, NodeView, RemoveNode, ZoneView};
use blixard_runtime::clock;

/// Time for which a node waits for the leader's answer to its own removal, before it also asks the other members.
const ASK_MEMBERS_AFTER: Duration = Duration::from_millis(500);
/// Time for which a forced removal waits for a failover, and the interval at which it checks.
const FAILOVER_WAIT_MAX: Duration = Duration::from_secs(15);
const FAILOVER_POLL: Duration = Duration::from_millis(100);

#[derive(Debug, schemars::JsonSchema, serde::Deserialize)]
pub(crate) struct Digest {
    /// False to get zeros for `state_digest`. The digest takes time for each VM, during which the node applies nothing.
    digest: Option<bool>,
}

pub(crate) async fn show(
    State(server): State<Server>,
    Query(freshness): Query<Freshness>,
    Query(Digest { digest }): Query<Digest>,
) -> Result<EncodedJson, Fault> {
    catch_up(&server, freshness).await;
    view(&server, digest.unwrap_or(true)).await
}

/// Waits for a current state, but only briefly: the status matters most when there is no quorum.
async fn catch_up(server: &Server, freshness: Freshness) {
    if !freshness.stale {
        let _ = tokio::time::timeout(STATUS_TIMEOUT, server.read_or_fall_back()).await;
    }
}

pub(crate) async fn level(
    State(server): State<Server>,
    Query(freshness): Query<Freshness>,
) -> Result<Json<LevelView>, Fault> {
    catch_up(&server, freshness).await;
    Ok(Json(LevelView {
        level: server.inner.raft.read(|state| state.level.number()),
    }))
}

pub(crate) async fn change_settings(
    State(server): State<Server>,
    Body(context, settings): Body<Settings>,
) -> Result<EncodedJson, Fault> {
    server
        .change(context, Change::ChangeSettings(settings))
        .await?;
    view(&server, true).await
}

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
        // After that time, apply says what prevents the removal.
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
                "Node {node} does not list its trash, which may have {risk}."
            ));
        }
        Ok(Json(losses))
    })
}

/// Returns the nodes that count as reachable for the removal of a node. In doubt, the choice keeps that node's copies.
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
/// The possible content of the trash, if the node does not list it while a disk is out of reach.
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
        // The state learns only after seconds that a node is lost.
        let reachable = reachable_nodes(server, node).await;
        let copies = copies_on(server, node, &reachable).await;
        let listed = copies.clone().unwrap_or_default();
        let raft = &server.inner.raft;
        raft.read(|state| state.check_last_copies(node, &reachable, &listed))?;
        copies.map_err(|risk| MemberFault::TrashIsUnlisted { node, risk })?;
    }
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

async fn view(server: &Server, has_digest: bool) -> Result<EncodedJson, Fault> {
    let seen = server.group_status().await;
    if has_digest {
        return server
            .long_response(move |state, applied| cluster_view(state, &seen, applied, true))
            .await;
    }
    let raft = &server.inner.raft;
    let view = raft.read_with_index(|state, applied| cluster_view(state, &seen, applied, false))?;
    Ok(EncodedJson::of(&view))
}

fn cluster_view(
    state: &blixard_core::State,
    seen: &GroupStatus,
    applied: u64,
    has_digest: bool,
) -> Result<ClusterView, Fault> {
    let cluster_id = state.cluster.ok_or(ClusterFault::NotFounded)?;
    let group = &seen.group;
    let voters_reachable = seen.reachable_voters();

    let mut zones = Vec::new();
    for zone in state.zones(&group.voters, &seen.reachable) {
        zones.push(ZoneView {
            name: zone.name.map(str::to_owned),
            nodes: zone.nodes.len(),
            voters: zone.voters.len(),
            is_spare: seen.by_leader.then_some(zone.is_spare),
        });
    }
    let silent_nodes = seen.contacts.silent.keys();
    let vms_unknown = silent_nodes
        .flat_map(|node| state.vms_on(*node))
        .filter(|vm| seen.contacts.unknown_since(vm).is_some())
        .count();

    Ok(ClusterView {
        cluster_id,
        seen_by: group.node,
        leader: group.leader,
        term: elections(group.term),
        voters: group.voters.len(),
        voters_changing: group.changing,
        voters_reachable,
        margin: margin(group.voters.len(), voters_reachable, group.changing),
        settings: state.settings,
        nodes: state
            .nodes
            .values()
            .map(|node| node_view(state, seen, node))
            .collect(),
        architecture: state.usual_architecture().to_string(),
        zones,
        vms: state.vms.len(),
        vms_unknown,
        images: state.images.len(),
        state_digest: BlobHash(if has_digest { state.digest() } else { [0; 32] }),
        applied,
    })
}

fn node_view(state: &blixard_core::State, seen: &GroupStatus, node: &Node) -> NodeView {
    let hypervisor = if node.is_witness() {
        None
    } else {
        state.moves.hypervisors.get(&node.id)
    };
    let assigned_labels = match state.node_labels.get(&node.id) {
        Some(labels) => labels.assigned.keys().cloned().collect(),
        None => Vec::new(),
    };
    NodeView {
        id: node.id,
        endpoint_id: node.endpoint,
        addresses: node.addresses.clone(),
        relay_url: node.relay_url.clone(),
        role: seen.group.role(node.id),
        state: node_state(seen, node.id),
        last_contact_ms: last_contact_ms(seen, node.id),
        capacity: node.capacity.allocatable(),
        used: state.used_on(node.id),
        vms: state.count_vms_on(node.id),
        labels: node.labels.clone(),
        version: node.version.clone(),
        hypervisor: hypervisor.map(Into::into),
        name: state.node_name(node.id).map(str::to_owned),
        assigned_labels,
    }
}

fn last_contact_ms(seen: &GroupStatus, node: NodeId) -> Option<u64> {
    if node == seen.group.node || seen.contacts.answering.contains_key(&node) {
        return Some(0);
    }
    if seen.by_leader
        && let Some(Some(silent_ms)) = seen.group.silent_ms.get(&node)
    {
        return Some(*silent_ms);
    }
    if node_state(seen, node) != NodeState::Unreachable {
        return None;
    }
    let last_report = seen.contacts.silent.get(&node)?;
    Some(clock::now().since_ms(*last_report))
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
