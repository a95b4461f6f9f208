//! Requests about the replicas of a VM or volume.

use std::time::Duration;

use axum::extract::State;
use blixard_api::{Fault, ReplicaView, SyncState, SyncView};
use blixard_core::{DiskId, NodeId, StreamId, VmName, VolumeName};
use blixard_runtime::clock;
use futures::future::join_all;

use crate::api::handlers::volume;
use crate::api::messages::request::{Freshness, Path};
use crate::api::messages::response::Json;
use crate::api::services::vm_lookup;
use crate::api::state::Server;

/// Time in which a node has to answer for a status.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1500);

pub(crate) async fn of_vm(
    State(server): State<Server>,
    Path(name): Path<VmName>,
) -> Result<Json<Vec<ReplicaView>>, Fault> {
    let (_, vm) = vm_lookup::find(&server, &name).await?;
    Ok(Json(replicas(&server, DiskId::of_vm(vm.id)).await))
}

pub(crate) async fn of_volume(
    State(server): State<Server>,
    Path(name): Path<VolumeName>,
) -> Result<Json<Vec<ReplicaView>>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let volume = volume::find(&server, &name)?.id;
    let group = server.inner.raft.read(|state| state.group_id_of(volume));
    Ok(Json(replicas(&server, group).await))
}

/// Returns the status of the replicas of a disk group. Prefers the answer of the node that has the disks themselves,
/// which also knows what each replica lacks. If that node gives none, uses the answers of the replicas' nodes.
pub(crate) async fn replicas(server: &Server, id: DiskId) -> Vec<ReplicaView> {
    let found = server.inner.raft.read(|state| {
        let group = state.disk_group(id)?;
        Some((
            group.node,
            state.replicas_of(&group),
            state.version_at_rest(&group),
            group,
        ))
    });
    let Some((own, replicas, version, group)) = found else {
        return Vec::new();
    };
    if replicas.is_empty() {
        return Vec::new();
    }
    let queries = &server.inner.storage.queries;

    let from_replicas = join_all(replicas.into_iter().map(async |(node, state)| {
        let mut view = ReplicaView::new(node, state);
        let status = queries.status_at(node, id, STATUS_TIMEOUT).await;
        let snapshots = status
            .as_ref()
            .and_then(|status| status.snapshots.as_deref());
        let lacked = server
            .inner
            .raft
            .read(|state| state.snapshots_lacked(&group, snapshots));
        view.lacking_snapshots = lacked.len();
        view.delay = status.as_ref().and_then(|status| status.failure.clone());
        match status.map(|status| status.point) {
            Some(Some(point)) if point.is_current(version) => {
                view.age_ms = Some(0);
                view.bytes_at_risk = Some(0);
            }
            Some(Some(point)) if is_in_sync(server, id, node, point.stream) => {
                view.set_in_sync(SyncView::new(SyncState::InSync));
            }
            Some(point) => view.age_ms = point.map(|point| clock::now().since_ms(point.at)),
            None => view.delay = Some("its host does not answer".to_owned()),
        }
        view
    }));
    let from_own = async {
        let status = queries.status_at(own?, id, STATUS_TIMEOUT).await?;
        if status.replicas.is_empty() {
            return None;
        }
        Some(status.replicas)
    };

    // All nodes are asked at once, so that a lost node costs only one timeout. The group's own node is preferred.
    let from_own = std::pin::pin!(from_own);
    let from_replicas = std::pin::pin!(from_replicas);
    match futures::future::select(from_own, from_replicas).await {
        futures::future::Either::Left((Some(views), _)) => views,
        futures::future::Either::Left((None, from_replicas)) => from_replicas.await,
        futures::future::Either::Right((views, from_own)) => from_own.await.unwrap_or(views),
    }
}

fn is_in_sync(server: &Server, group: DiskId, node: NodeId, stream: Option<StreamId>) -> bool {
    let raft = &server.inner.raft;
    raft.read(|state| state.is_in_sync(group.owning_vm(), node, stream))
}
