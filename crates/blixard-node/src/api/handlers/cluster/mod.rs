//! Requests for the status, the feature level and the settings of the cluster.

pub(crate) mod leadership;
pub(crate) mod recovery;

use axum::extract::State;
use blixard_core::{BlobHash, Change, Node, NodeId, Settings, elections};

use crate::api::faults::ClusterFault;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Query};
use crate::api::messages::response::{EncodedJson, Json};
use crate::api::services::peer_client::STATUS_TIMEOUT;
use crate::api::services::view::{GroupStatus, margin};
use crate::api::state::Server;
use blixard_api::{ClusterView, Fault, LevelView, NodeState, NodeView, ZoneView};
use blixard_runtime::clock;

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
    let cluster_id = state.cluster.ok_or(ClusterFault::IsStarting)?;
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
