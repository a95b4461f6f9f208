//! Requests about the snapshots of a VM, its clones, its jobs, and the export of its disk.

use axum::extract::State;
use axum::response::Response;
use blixard_api::{CloneVm, Fault, JobView, PointsView, ProgressView, SnapshotRestore};
use blixard_core::{
    DataAccess, FeatureLevel, ImageName, JobKind, OperationId, Point, PointVolume, Rejection,
    RestoreSource, SnapshotName, Vm, VmId, VmName, VolumeName,
};

use crate::api::faults::{SnapshotFault, VmFault};
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, Query, RequestContext, new_id};
use crate::api::messages::response::{BYTES, Json, streamed};
use crate::api::services::forward::ById;
use crate::api::services::job::VmFromPoint;
use crate::api::services::outage::Source;
use crate::api::services::vm_lookup::look_up;
use crate::api::state::Server;

pub(crate) async fn show(
    State(server): State<Server>,
    Path(name): Path<VmName>,
) -> Result<Json<PointsView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let id = look_up(&server, &name, Source::AsRequested)?.id;
    server.inner.raft.read(|state| {
        let vm = state.vms.get(&id).ok_or(VmFault::Deleted)?;
        let mut view = PointsView::new(id, state.points_of(id));
        view.snapshots = state.snapshots_with_images(vm);
        Ok(Json(view))
    })
}

pub(crate) async fn progress(
    State(server): State<Server>,
    ById(vm): ById<VmId>,
) -> Json<ProgressView> {
    Json(server.inner.storage.points.progress(vm))
}

fn snapshot_of<'a>(
    state: &'a blixard_core::State,
    vm: &Vm,
    name: &SnapshotName,
) -> Result<&'a Point, Rejection> {
    let found = state
        .points_of(vm.id)
        .snapshot(name)
        .map(|snapshot| &snapshot.point);
    found.ok_or_else(|| Rejection::UnknownSnapshot {
        vm: vm.name.clone(),
        snapshot: name.to_string(),
    })
}

pub(crate) async fn create(
    State(server): State<Server>,
    context: RequestContext,
    Path((vm, name)): Path<(VmName, SnapshotName)>,
) -> Result<Json<JobView>, Fault> {
    server
        .add_job_by_name(context, &vm, |_, _| Ok(JobKind::Snapshot(name)))
        .await
        .map(Json)
}

pub(crate) async fn cancel(
    State(server): State<Server>,
    context: RequestContext,
    Path(vm): Path<VmName>,
) -> Result<Json<()>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let found = server
        .inner
        .raft
        .read(|state| state.vm_named(&vm).map(|vm| vm.id));
    let id = found.ok_or_else(|| VmFault::VmNotFound(vm.clone()))?;
    server
        .change(context, blixard_core::Change::CancelJobs(id))
        .await?;
    Ok(Json(()))
}

pub(crate) async fn delete(
    State(server): State<Server>,
    context: RequestContext,
    Path((vm, name)): Path<(VmName, SnapshotName)>,
) -> Result<Json<JobView>, Fault> {
    server
        .add_job_by_name(context, &vm, |state, vm| {
            let point = snapshot_of(state, vm, &name)?;
            Ok(JobKind::DeleteSnapshot(point.id))
        })
        .await
        .map(Json)
}

pub(crate) async fn restore(
    State(server): State<Server>,
    context: RequestContext,
    Path((vm, name)): Path<(VmName, SnapshotName)>,
) -> Result<Json<JobView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let id = OperationId(new_id(context)?);
    let request = SnapshotRestore::new(vm, name);
    begin_restore(&server, context, id, &request)
        .await
        .map(Json)
}

pub(crate) async fn begin_restore(
    server: &Server,
    context: RequestContext,
    id: OperationId,
    request: &SnapshotRestore,
) -> Result<JobView, Fault> {
    let vm = look_up(server, &request.vm, Source::AsRequested)?;
    let raft = &server.inner.raft;
    let point =
        raft.read(|state| snapshot_of(state, &vm, &request.snapshot).map(|point| point.id))?;
    let source = RestoreSource::Snapshot(vm.id, point);
    let restored = server.restore(context, id, vm.id, source, request.restart);
    restored.await
}

pub(crate) async fn clone(
    State(server): State<Server>,
    Path(name): Path<VmName>,
    Body(context, request): Body<CloneVm>,
) -> Result<Json<JobView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    if let Some(job) = server.earlier_new_vm(context)? {
        return Ok(Json(job));
    }

    let vm = look_up(&server, &name, Source::AsRequested)?;
    let new_name = request.name.in_project(&name.project_name());
    name.check_same_project(&new_name)?;
    let (definition, origin) = server.inner.raft.read(|state| {
        let origin = match &request.snapshot {
            Some(name) => snapshot_of(state, &vm, name).map(|point| {
                (
                    RestoreSource::Snapshot(vm.id, point.id),
                    point.volumes.clone(),
                )
            }),
            None => Ok((RestoreSource::Vm(vm.id), volumes_of(state, vm.id))),
        };
        (state.definition(&vm).cloned_as(new_name), origin)
    });
    let (source, volumes) = origin?;
    let clone = VmFromPoint {
        id: None,
        definition,
        files: vm.config_files().to_vec(),
        source,
        volumes,
        volume_pools: server.inner.raft.read(|state| state.pools_of_volumes(&vm)),
        takes_over: None,
    };
    let id = OperationId(new_id(context)?);
    server.create_vm_from(context, id, clone).await.map(Json)
}

/// Returns the volumes that a point of a VM would have now.
fn volumes_of(state: &blixard_core::State, vm: VmId) -> Vec<PointVolume> {
    state
        .ready_volumes(vm)
        .map(|(_, volume)| PointVolume::new(volume.serial.clone(), volume.definition.size))
        .collect()
}

#[derive(schemars::JsonSchema, serde::Deserialize)]
pub(crate) struct DiskQuery {
    /// Snapshot to export. Without a value, the present disk is exported.
    snapshot: Option<SnapshotName>,
    /// Name or serial number of the volume to export. Without a value, the VM's own disk is exported.
    volume: Option<VolumeName>,
    /// Image to which the client adds the exported parts. Without a value, the VM's present image. The node refuses a
    /// disk that lies on another one, like the snapshot of a container from before an update.
    image: Option<ImageName>,
}

/// Checks that the image which the client expects is the base of the exported disk. An export has only the parts that
/// differ from the base, so another image would give a corrupt disk.
fn check_image(
    state: &blixard_core::State,
    vm: &Vm,
    point: Option<&Point>,
    expected: Option<&ImageName>,
) -> Result<(), Fault> {
    let id = match point {
        Some(point) => state.image_below(vm, point.own_stamp()),
        None => vm.image(),
    };
    let is_expected = match expected {
        Some(name) => state
            .image_in(vm.name.project(), name)
            .is_some_and(|image| image.id == id),
        None => id == vm.image(),
    };
    if is_expected {
        return Ok(());
    }
    Err(SnapshotFault::OnAnotherImage(vm.name.clone()).into())
}

pub(crate) async fn export(
    State(server): State<Server>,
    context: RequestContext,
    ById(id): ById<VmId>,
    Query(query): Query<DiskQuery>,
) -> Result<Response, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let (snapshot, volume) = server.inner.raft.read(|state| {
        let vm = state.vms.get(&id).ok_or(VmFault::Deleted)?;
        // Below feature level 3 the state has no records of disks, and the driver finds a missing one.
        if state.level >= FeatureLevel::THIRD && query.volume.is_none() {
            state.check_has_disk(vm)?;
        }
        let point = query
            .snapshot
            .map(|name| snapshot_of(state, vm, &name))
            .transpose()?;
        let serial = match query.volume {
            Some(volume) => Some(serial_in_point(state, vm, point, volume)?),
            None => {
                check_image(state, vm, point, query.image.as_ref())?;
                None
            }
        };
        Ok::<_, Fault>((point.map(|point| point.id), serial))
    })?;
    server.record_access_to(context.caller.0, id, DataAccess::ExportDisk);
    Ok(streamed(
        server.inner.storage.points.export(id, snapshot, volume),
        BYTES,
    ))
}

/// Returns the serial number of a volume in a point or, without one, in the VM as it is now.
fn serial_in_point(
    state: &blixard_core::State,
    vm: &Vm,
    point: Option<&Point>,
    volume: VolumeName,
) -> Result<String, SnapshotFault> {
    // A name that no attached volume has counts as a serial number.
    let full_name = volume.in_project(&vm.name.project_name());
    let mut attached = state.volumes_of(vm.id);
    let serial = match attached.find(|(_, attached)| attached.definition.name == full_name) {
        Some((_, attached)) => &attached.serial,
        None => &volume,
    };

    let in_point = match point {
        Some(point) => point.volumes.clone(),
        None => volumes_of(state, vm.id),
    };
    if !in_point.iter().any(|part| part.serial == *serial) {
        let vm = vm.name.clone();
        return Err(SnapshotFault::VolumeNotFound { vm, volume });
    }
    Ok(serial.to_string())
}
