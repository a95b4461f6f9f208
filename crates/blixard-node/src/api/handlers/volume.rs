//! Requests about volumes. The definition of a VM attaches them.

use axum::extract::State;
use blixard_api::{BeginDetach, Fault, MountsView, PutVolume, VolumeState, VolumeView};
use blixard_core::{
    Change, DiskId, EndpointId, OperationChange, OperationId, Rejection, VmId, VolumeDefinition,
    VolumeName,
};
use blixard_runtime::clock;
use http::Method;

use crate::api::faults::VolumeFault;
use crate::api::handlers::vm::guest::fault;
use crate::api::messages::access::Access;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, Query, RequestContext, new_id};
use crate::api::messages::response::Json;
use crate::api::services::forward::ById;
use crate::api::services::peer_client::{NO_BODY, request_for_client};
use crate::api::services::view::volume_view;
use crate::api::state::Server;
use crate::api::state::server::endpoint_of;

pub(crate) async fn list(
    State(server): State<Server>,
    access: Access,
) -> Result<Json<Vec<VolumeView>>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let mut views: Vec<VolumeView> = server.inner.raft.read(|state| {
        state
            .storage
            .volumes
            .iter()
            .filter(|(_, volume)| access.lists(volume.definition.name.project()))
            .map(|(id, volume)| volume_view(state, (*id, volume)))
            .collect()
    });
    views.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(Json(views))
}

pub(crate) async fn show(
    State(server): State<Server>,
    Path(name): Path<VolumeName>,
) -> Result<Json<VolumeView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    find(&server, &name).map(Json)
}

pub(crate) fn find(server: &Server, name: &VolumeName) -> Result<VolumeView, Fault> {
    Ok(server.inner.raft.read(|state| {
        state
            .volume_named(name)
            .map(|volume| volume_view(state, volume))
    })?)
}

pub(crate) async fn put(
    State(server): State<Server>,
    Path(name): Path<VolumeName>,
    Body(context, request): Body<PutVolume>,
) -> Result<Json<VolumeView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    if let Some(answer) = server.earlier_answer(context) {
        answer?;
        return find(&server, &name).map(Json);
    }

    let present = find(&server, &name);
    let (id, mut definition) = match (&present, request.size) {
        (Ok(view), _) if !request.only_new => (view.id, view.definition()),
        (_, Some(size)) => {
            let id = blake3::hash(&new_id(context)?)
                .as_bytes()
                .first_chunk()
                .copied()
                .unwrap_or_default();
            let mut definition = VolumeDefinition::new(name.clone(), size);
            definition.image = request.image;
            (DiskId(id), definition)
        }
        (Err(unknown), None) if !request.only_new => return Err(unknown.clone()),
        (_, None) => return Err(VolumeFault::NoSize.into()),
    };
    definition.size = request.size.unwrap_or(definition.size);
    definition.replicas = request.replicas.unwrap_or(definition.replicas);
    definition.pool = request.pool.unwrap_or(definition.pool);

    let change = Change::DefineVolume {
        id,
        definition: definition.clone(),
    };
    let is_unchanged = present
        .as_ref()
        .is_ok_and(|view| view.id == id && view.definition() == definition);
    if request.dry_run || is_unchanged {
        server.inner.raft.read(|state| {
            state
                .check_level(&change)
                .and(state.check_volume(id, &definition))
        })?;
        let mut view = present.unwrap_or_else(|_| VolumeView::new(id, &definition, clock::now()));
        view.size_mib = definition.size.0;
        view.replicas = definition.replicas;
        view.pool.name = definition.pool;
        return Ok(Json(view));
    }
    server.change(context, change).await?;
    find(&server, &name).map(Json)
}

pub(crate) async fn delete(
    State(server): State<Server>,
    context: RequestContext,
    Path(name): Path<VolumeName>,
) -> Result<Json<()>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    if let Some(answer) = server.earlier_answer(context) {
        return answer.map(|_| Json(()));
    }
    let id = find(&server, &name)?.id;
    server.change(context, Change::DeleteVolume(id)).await?;
    Ok(Json(()))
}

#[derive(schemars::JsonSchema, serde::Deserialize)]
pub(crate) struct VolumeQuery {
    /// Name of the volume.
    volume: VolumeName,
}

/// Returns a volume in the project of a VM.
fn find_beside(server: &Server, vm: VmId, name: &VolumeName) -> Result<DiskId, Rejection> {
    server.inner.raft.read(|state| {
        let project = state
            .vms
            .get(&vm)
            .ok_or(Rejection::UnknownVm)?
            .name
            .project_name();
        let name = name.in_project(&project);
        if name.project() != project.as_str() {
            return Err(Rejection::UnknownVolume(name));
        }
        Ok(state.volume_named(&name)?.0)
    })
}

pub(crate) async fn mounts(
    State(server): State<Server>,
    ById(vm): ById<VmId>,
    Query(query): Query<VolumeQuery>,
) -> Result<Json<MountsView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let volume = find_beside(&server, vm, &query.volume)?;
    local_mounts(&server, vm, volume).await.map(Json)
}

async fn local_mounts(server: &Server, vm: VmId, volume: DiskId) -> Result<MountsView, Fault> {
    let mounts = server.inner.agent.mounts(vm, volume).await;
    let mut view = MountsView::default();
    view.mounts = mounts.map_err(|error| fault(server, vm, error))?;
    Ok(view)
}

pub(crate) async fn begin_detach(
    server: &Server,
    context: RequestContext,
    id: OperationId,
    request: &BeginDetach,
) -> Result<(), Fault> {
    let volume = find(server, &request.volume)?;
    let is_in_guest = matches!(volume.state, VolumeState::Attached | VolumeState::Detaching);
    if is_in_guest && !request.force {
        check_unmounted(server, context.caller.0, &volume).await?;
    }
    let change = Change::Operation(id, OperationChange::Detach(volume.id, request.force));
    server.change(context, change).await.map(drop)
}

/// Fails if the guest has the volume mounted. The user thus learns at once that the detachment would have to wait.
async fn check_unmounted(
    server: &Server,
    client: EndpointId,
    volume: &VolumeView,
) -> Result<(), Fault> {
    let placed = server.inner.raft.read(|state| {
        let vm = state.vm_named(volume.vm.as_ref()?)?;
        Some((vm.clone(), vm.placement?.node))
    });
    let Some((vm, node)) = placed else {
        return Ok(());
    };

    let view: MountsView = if node == server.inner.me {
        local_mounts(server, vm.id, volume.id).await?
    } else {
        let member = (node, endpoint_of(server, node)?);
        let path = format!("/vms/{}/mounts?volume={}", vm.id, volume.name);
        request_for_client(server, member, client, Method::GET, &path, NO_BODY).await?
    };
    view.check_unmounted(&vm.name, &volume.name)
}

pub(crate) async fn unplug(
    State(server): State<Server>,
    ById(vm): ById<VmId>,
    Query(query): Query<VolumeQuery>,
) -> Result<Json<()>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let volume = find_beside(&server, vm, &query.volume)?;
    let is_released = server
        .inner
        .agent
        .release_volume(vm, volume, true)
        .await
        .map_err(|error| fault(&server, vm, error))?;
    if is_released
        || server
            .inner
            .raft
            .read(|state| state.volumes_of(vm).all(|(own, _)| own != volume))
    {
        return Ok(Json(()));
    }
    Err(VolumeFault::InUse(query.volume).into())
}
