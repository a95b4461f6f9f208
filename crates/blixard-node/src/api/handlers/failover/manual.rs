//! Requests with which a user continues a VM or volume from one of its replicas.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::State;
use blixard_api::{FailOver, FailoverView, Fault};
use blixard_core::{
    Change, DiskGroup, DiskId, EventKind, Failover, NodeId, PointId, Promotion, ReplicaAnswer,
    StorageEventKind, VmName, VolumeName,
};
use futures::future::join_all;

use crate::api::faults::FailoverFault;
use crate::api::handlers::volume;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, RequestContext, new_id};
use crate::api::messages::response::Json;
use crate::api::services::outage::Source;
use crate::api::services::vm_lookup;
use crate::api::state::Server;

/// Time in which a node has to answer for a failover.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn fail_over_vm(
    State(server): State<Server>,
    Path(name): Path<VmName>,
    Body(context, request): Body<FailOver>,
) -> Result<Json<FailoverView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let id = DiskId::of_vm(vm_lookup::look_up(&server, &name, Source::AsRequested)?.id);
    let group = server.inner.raft.read(|state| state.group_for_failover(id));
    let group = group.ok_or_else(|| FailoverFault::Diskless(name.clone()))?;
    fail_over(&server, context, &group, &request)
        .await
        .map(Json)
}

pub(crate) async fn fail_over_volume(
    State(server): State<Server>,
    Path(name): Path<VolumeName>,
    Body(context, request): Body<FailOver>,
) -> Result<Json<FailoverView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let volume = volume::find(&server, &name)?;
    let group = server
        .inner
        .raft
        .read(|state| state.group_for_failover(volume.id));
    let Some(group) = group else {
        return Err(Fault::from(match volume.vm {
            Some(vm) => FailoverFault::VolumeIsAttached { volume: name, vm },
            None => FailoverFault::VolumeIsUnused(name),
        }));
    };
    fail_over(&server, context, &group, &request)
        .await
        .map(Json)
}

async fn fail_over(
    server: &Server,
    context: RequestContext,
    group: &DiskGroup,
    request: &FailOver,
) -> Result<FailoverView, Fault> {
    if let Some(answer) = server.earlier_answer(context) {
        answer?;
        return last_failover(server, group).ok_or_else(Fault::wrong_answer);
    }
    let view = choose(server, group, request.to).await?;
    if request.is_confirmed {
        let to = Promotion::new(PointId(new_id(context)?), view.to);
        server
            .change(
                context,
                Change::FailOver(Failover::new(group.id, group.node, to, view.point_at)),
            )
            .await?;
    }
    Ok(view)
}

/// Describes the failover that the first try of a request has made.
fn last_failover(server: &Server, group: &DiskGroup) -> Option<FailoverView> {
    server.inner.raft.read(|state| {
        state
            .history
            .events
            .iter()
            .rev()
            .find_map(|event| match &event.what {
                EventKind::Storage(event) if event.of == group.name => match event.what {
                    StorageEventKind::FailedOver(at) => {
                        Some(FailoverView::new(None, event.node?, at))
                    }
                    _ => None,
                },
                _ => None,
            })
    })
}

/// Asks nodes for the points of their replicas of a group.
pub(crate) async fn ask_for_points(
    server: &Server,
    group: &DiskGroup,
    nodes: Vec<NodeId>,
) -> BTreeMap<NodeId, ReplicaAnswer> {
    let ask = async |node| {
        let queries = &server.inner.storage.queries;
        match queries.status_at(node, group.id, FAILOVER_TIMEOUT).await {
            Some(status) => (node, status.into_answer()),
            None => (node, ReplicaAnswer::Silent),
        }
    };
    BTreeMap::from_iter(join_all(nodes.into_iter().map(ask)).await)
}

/// Chooses the newest replica whose node answers and has room.
async fn choose(
    server: &Server,
    group: &DiskGroup,
    only: Option<NodeId>,
) -> Result<FailoverView, Fault> {
    let raft = &server.inner.raft;
    let nodes: Vec<NodeId> = match only {
        Some(node) => vec![node],
        None => raft.read(|state| state.replicas_of(group).into_keys().collect()),
    };
    // Without a replica there is no failover, whatever the group's own node answers.
    let own_node = match group.node {
        Some(node) if !nodes.is_empty() => vec![node],
        _ => Vec::new(),
    };
    let (own, answers) = tokio::join!(
        ask_for_points(server, group, own_node),
        ask_for_points(server, group, nodes)
    );
    // True if the node that the group would leave (`from`) answers.
    let from_answers = own.values().any(|answer| *answer != ReplicaAnswer::Silent);
    let plan = raft
        .read(|state| state.plan_failover(group, from_answers, &answers))
        .map_err(|reason| FailoverFault::Impossible { reason })?;

    let mut view = FailoverView::new(group.node, plan.to, plan.point_at);
    view.from_answers = from_answers;
    view.is_current = plan.is_current;
    view.is_in_sync = plan.is_in_sync;
    view.lacking_snapshots = plan.lacking_snapshots;
    view.loses_memory = plan.loses_memory;
    view.is_fenced = raft.read(|state| {
        let protection = group
            .vm()
            .and_then(|vm| state.availability.protections.get(&vm));
        protection.is_some_and(|protection| protection.is_enforced)
            && group.node.is_some_and(|node| state.is_fenced(node))
    });
    Ok(view)
}
