//! Requests about targets, and about the backups on them. `restore.rs` has those that restore one.

pub(crate) mod restore;

use std::collections::BTreeSet;

use axum::extract::State;
use axum::response::Response;
use blixard_api::{
    BackupFilter, CreateBackup, Fault, JobView, ProbeView, TargetKeyView, TargetView,
};
use blixard_core::{
    BackupTarget, Change, DataAccess, Hours, JobKind, PointId, Rejection, TargetLimit, TargetName,
    Vm, VmName,
};
use blixard_repository::{Progress, Repository, Selection};
use blixard_runtime::tasks;

use crate::api::faults::BackupFault;
use crate::api::messages::access::Access;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, Query, RequestContext};
use crate::api::messages::response::Json;
use crate::api::services::backup_target::{check_target, respond_with};
use crate::api::state::Server;

pub(crate) async fn targets(
    State(server): State<Server>,
    access: Access,
) -> Result<Json<Vec<TargetView>>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    Ok(Json(server.inner.raft.read(|state| {
        let mut views = Vec::new();
        for (name, target) in &state.points.targets {
            if check_target(state, &access, name).is_ok() {
                let vms = access.listed_vms(state.vms_backed_up_to(name).map(|vm| &vm.name));
                let mut view = TargetView::new(name.clone(), target, vms);
                view.limit = state.target_limit(name);
                views.push(view);
            }
        }
        views
    })))
}

pub(crate) async fn add_target(
    State(server): State<Server>,
    Path(name): Path<TargetName>,
    Body(context, target): Body<BackupTarget>,
) -> Result<Json<()>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let change = Change::AddTarget {
        name: name.clone(),
        target: target.clone(),
    };
    // A target that the cluster would reject must not get a repository.
    let is_known = server.inner.raft.read(|state| {
        state.check_level(&change)?;
        state.check_new_target(&name, &target)?;
        Ok::<_, Rejection>(state.target(&name).is_ok())
    })?;
    // A known target must still have its repository. If its folder is empty, its file system is probably not mounted,
    // and backups in a new repository there would only seem to be safe.
    let prepare = if is_known {
        Repository::find_again
    } else {
        Repository::create
    };
    server.call_target(&name, move || prepare(&target)).await?;
    server.change(context, change).await?;
    Ok(Json(()))
}

pub(crate) async fn set_limit(
    State(server): State<Server>,
    Path(name): Path<TargetName>,
    Body(context, mut limit): Body<TargetLimit>,
) -> Result<Json<()>, Fault> {
    let hours = limit.hours.map(Hours::with_known_zone).transpose();
    limit.hours = hours.map_err(|error| Fault::invalid_field("hours", error))?;
    let limit = Some(limit);
    server
        .change(context, Change::LimitTarget { name, limit })
        .await?;
    Ok(Json(()))
}

pub(crate) async fn remove_limit(
    State(server): State<Server>,
    context: RequestContext,
    Path(name): Path<TargetName>,
) -> Result<Json<()>, Fault> {
    server
        .change(context, Change::LimitTarget { name, limit: None })
        .await?;
    Ok(Json(()))
}

pub(crate) async fn probe_target(
    State(server): State<Server>,
    Path(name): Path<TargetName>,
) -> Result<Json<ProbeView>, Fault> {
    let target = server.current_target(&name).await?;
    let probe = move || Repository::open(&target)?.probe();
    let mut view = ProbeView::default();
    view.warnings = server.call_target(&name, probe).await?;
    Ok(Json(view))
}

pub(crate) async fn export_key(
    State(server): State<Server>,
    context: RequestContext,
    Path(name): Path<TargetName>,
) -> Result<Json<TargetKeyView>, Fault> {
    let Some(key) = server.current_target(&name).await?.key else {
        return Err(BackupFault::NotEncrypted(name).into());
    };
    server.record_access(context.caller.0, DataAccess::ExportKey(name));
    Ok(Json(TargetKeyView::new(key)))
}

pub(crate) async fn remove_target(
    State(server): State<Server>,
    context: RequestContext,
    Path(name): Path<TargetName>,
) -> Result<Json<()>, Fault> {
    server.change(context, Change::RemoveTarget(name)).await?;
    Ok(Json(()))
}

pub(crate) async fn create(
    State(server): State<Server>,
    Path(name): Path<VmName>,
    Body(context, request): Body<CreateBackup>,
) -> Result<Json<JobView>, Fault> {
    let job = server.add_job_by_name(context, &name, |state, vm| {
        let target = match request.target {
            Some(target) => target,
            None => default_target(state, vm)?,
        };
        Ok(JobKind::Backup(target))
    });
    job.await.map(Json)
}

/// Returns the target of a VM's schedule or, without one, the only target that its project may use.
fn default_target(state: &blixard_core::State, vm: &Vm) -> Result<TargetName, BackupFault> {
    if let Some(policy) = state.backup_policy(vm) {
        return Ok(policy.target);
    }
    let mut allowed = Vec::from_iter(state.points.targets.keys());
    allowed.retain(|target| state.check_target_in(vm.name.project(), target).is_ok());
    match allowed[..] {
        [only] => Ok(only.clone()),
        [] if vm.name.is_qualified() => Err(BackupFault::NoTargetInProject),
        [] => Err(BackupFault::NoTarget),
        _ => Err(BackupFault::SeveralTargets),
    }
}

pub(crate) async fn list(
    State(server): State<Server>,
    access: Access,
    Path(name): Path<TargetName>,
    Query(filter): Query<BackupFilter>,
) -> Result<Response, Fault> {
    survey(server, &access, name, filter, false).await
}

pub(crate) async fn verify(
    State(server): State<Server>,
    access: Access,
    Path(name): Path<TargetName>,
    Query(filter): Query<BackupFilter>,
) -> Result<Response, Fault> {
    survey(server, &access, name, filter, true).await
}

/// Streams the backups on a target that match the filter and that the caller may see. With `reads_chunks`, it also
/// verifies their content.
async fn survey(
    server: Server,
    access: &Access,
    name: TargetName,
    mut filter: BackupFilter,
    reads_chunks: bool,
) -> Result<Response, Fault> {
    filter.vm = filter.vm.map(|vm| access.vm(&vm)).transpose()?;
    let target = server.current_target(&name).await?;
    let mut projects = match &filter.vm {
        Some(vm) => Some(BTreeSet::from([vm.project_name()])),
        None => access
            .listed_projects()
            .map(|all| all.into_iter().cloned().collect()),
    };
    server.inner.raft.read(|state| {
        if !access.is_cluster_wide()
            && let Some(projects) = &mut projects
        {
            projects.retain(|project| state.check_target_in(project.as_str(), &name).is_ok());
        }
        check_target(state, access, &name)
    })?;
    let repository = server
        .call_target(&name, move || Repository::open(&target))
        .await?;
    let mut selection = Selection::default();
    selection.vm_id = server
        .inner
        .raft
        .read(|state| Some(state.vm_named(filter.vm.as_ref()?)?.id));
    selection.vm = filter.vm;
    selection.backup = filter.backup;
    selection.projects = projects;

    Ok(respond_with(|lines, progress| async move {
        if reads_chunks {
            repository.pace(server.pacing(&progress));
        }
        let work = move || {
            repository.survey(&selection, reads_chunks, &progress, &mut |backup| {
                lines.send_backup(backup)
            })
        };
        server.on_target(&name, work).await
    }))
}

#[derive(schemars::JsonSchema, serde::Deserialize)]
pub(crate) struct DeleteQuery {
    /// True to delete a backup that another cluster has made. That cluster must not write backups of the VM meanwhile.
    #[serde(default)]
    force: bool,
}

pub(crate) async fn delete(
    State(server): State<Server>,
    context: RequestContext,
    Path((name, id)): Path<(TargetName, PointId)>,
    Query(query): Query<DeleteQuery>,
) -> Result<Json<Option<JobView>>, Fault> {
    let entry = server.find_backup(&name, id).await?;
    server
        .inner
        .raft
        .read(|state| state.check_not_attached(id))?;
    let (is_own, has_vm) = server.inner.raft.read(|state| {
        (
            state.cluster.is_some_and(|cluster| entry.is_from(cluster)),
            state.vms.contains_key(&entry.vm),
        )
    });
    if is_own && has_vm {
        // The VM's node deletes the backup in a job, because only that node knows whether a running backup needs the
        // same chunks.
        return server
            .add_job(context, entry.vm, JobKind::DeleteBackup(name, id))
            .await
            .map(|job| Json(Some(job)));
    }
    if !is_own && !query.force {
        return Err(BackupFault::OfAnotherCluster(id).into());
    }

    let store = entry.store.clone();
    let vm = server.call_target(&name, move || {
        Ok(store.manifest(id).ok().map(|manifest| manifest.vm.name))
    });
    let access = DataAccess::DeleteBackup(name.clone(), id, vm.await?);
    // The deletion may take effect after `call_target` has timed out, so the closure itself writes the audit entry.
    let store = entry.store.clone();
    let recorder = server.clone();
    let delete = move || {
        store.delete(&[id])?;
        recorder.record_access(context.caller.0, access);
        Ok(())
    };
    server.call_target(&name, delete).await?;
    // The client need not wait for the removal of the chunks.
    tasks::spawn(async move {
        let free_space = move || entry.store.free_space(&Progress::new(|| Ok(())));
        if let Err(fault) = server.on_target(&name, free_space).await {
            tracing::warn!(%fault, "cannot free the space of a deleted backup");
        }
    });
    Ok(Json(None))
}
