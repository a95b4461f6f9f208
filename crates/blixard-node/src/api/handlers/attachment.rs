//! Requests about the snapshots and backups that a running guest has as read-only disks.

use axum::extract::State;
use blixard_api::{AttachPoint, AttachmentView, Fault};
use blixard_core::{
    Attachment, AttachmentChange, AttachmentSource, Change, PointId, Rejection, SnapshotName,
    TargetName, VmId, VmName,
};

use crate::api::faults::BackupFault;
use crate::api::messages::access::Access;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, RequestContext};
use crate::api::messages::response::Json;
use crate::api::services::backup_target::check_target;
use crate::api::services::forward::ById;
use crate::api::services::outage::Source;
use crate::api::services::vm_lookup::look_up;
use crate::api::state::Server;

pub(crate) async fn list(
    State(server): State<Server>,
    ById(vm): ById<VmId>,
) -> Result<Json<Vec<AttachmentView>>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    Ok(Json(server.inner.storage.attachments.views(vm)))
}

pub(crate) async fn attach(
    State(server): State<Server>,
    access: Access,
    Path(name): Path<VmName>,
    Body(context, request): Body<AttachPoint>,
) -> Result<Json<AttachmentView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let reader = look_up(&server, &name, Source::AsRequested)?.id;
    let attachment = match request {
        AttachPoint::Snapshot { vm, name: snapshot } => of_snapshot(&server, &name, &vm, snapshot)?,
        AttachPoint::Backup { target, id } => {
            of_backup(&server, &access, &name, target, id).await?
        }
        _ => {
            return Err(Fault::bad_request(
                "this node does not know the kind of the point",
            ));
        }
    };

    let change = AttachmentChange::Attach(Box::new(attachment.clone()));
    server
        .change(context, Change::Attachment(reader, change))
        .await?;
    let raft = &server.inner.raft;
    Ok(Json(
        raft.read(|state| AttachmentView::new(state, &attachment)),
    ))
}

fn of_snapshot(
    server: &Server,
    reader: &VmName,
    owner: &VmName,
    name: SnapshotName,
) -> Result<Attachment, Fault> {
    let owner = owner.in_project(&reader.project_name());
    reader.check_same_project(&owner)?;
    let id = look_up(server, &owner, Source::AsRequested)?.id;
    let find = |state: &blixard_core::State| state.points_of(id).snapshot(&name).cloned();
    let Some(snapshot) = server.inner.raft.read(find) else {
        let snapshot = name.to_string();
        return Err(Rejection::UnknownSnapshot {
            vm: owner,
            snapshot,
        }
        .into());
    };
    let source = AttachmentSource::Snapshot(id);
    Ok(snapshot.point.attachment(source, owner))
}

async fn of_backup(
    server: &Server,
    access: &Access,
    reader: &VmName,
    target: TargetName,
    id: PointId,
) -> Result<Attachment, Fault> {
    server.inner.raft.read(|state| {
        check_target(state, access, &target)?;
        state.check_target_in(reader.project(), &target)
    })?;
    let store = server.find_backup(&target, id).await?.store;
    let manifest = server
        .call_target(&target, move || store.manifest(id))
        .await?;
    if !access.may_use(manifest.vm.name.project()) {
        return Err(BackupFault::NotFound { target, backup: id }.into());
    }
    let source = AttachmentSource::Backup(target);
    Ok(manifest.point.attachment(source, manifest.vm.name))
}

pub(crate) async fn detach(
    State(server): State<Server>,
    context: RequestContext,
    Path((name, point)): Path<(VmName, PointId)>,
) -> Result<Json<()>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let vm = look_up(&server, &name, Source::AsRequested)?.id;
    let change = Change::Attachment(vm, AttachmentChange::Detach(point));
    server.change(context, change).await?;
    Ok(Json(()))
}
