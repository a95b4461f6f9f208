//! The request that lists all copies of a VM, and brings the VM back from one of them.

mod found;

use axum::extract::State;
use blixard_api::{DiskCopyKind, DiskCopyView, Fault, RecoverVm, VmRecoveryView};
use blixard_core::copies::{
    Candidate, CopyPlace, Loss, RecoveryOptions, RecoverySource, VolumeSource,
};
use blixard_core::{
    BackupRestore, FeatureLevel, OperationId, Placement, RestoreSource, Vm, VmName,
};

use crate::api::faults::CopiesFault;
use crate::api::handlers::backup::restore;
use crate::api::messages::access::Access;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, new_id};
use crate::api::messages::response::Json;
use crate::api::services::operation_view;
use crate::api::state::Server;

pub(crate) async fn recover(
    State(server): State<Server>,
    access: Access,
    Path(name): Path<VmName>,
    Body(context, request): Body<RecoverVm>,
) -> Result<Json<VmRecoveryView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let raft = &server.inner.raft;
    let id = OperationId(new_id(context)?);

    let mut view = VmRecoveryView::new(name.clone());
    if let Some(answer) = server.earlier_answer(context) {
        answer?;
        view.operation = view_of_operation(&server, id);
        return Ok(Json(view));
    }

    let vm = raft.read(|state| state.vm_named(&name).cloned());
    let Some(vm) = vm else {
        let recovered = found::recover(&server, context, &access, &name, &request);
        return recovered.await.map(Json);
    };
    if raft.read(|state| state.level) < FeatureLevel::FIFTH {
        return Err(CopiesFault::NeedsUpgrade(name).into());
    }
    let (mut survey, backups) = tokio::join!(server.survey_nodes(&vm), server.survey_targets(&vm));
    survey.found.extend(backups);
    let options = raft.read(|state| survey.options(state, vm.id))?;
    let chosen = choose(&vm, &options, &request)?;

    raft.read(|state| {
        for candidate in &options.candidates {
            view.copies.push(view_of(state, &vm, candidate));
        }
        view.chosen = chosen.as_ref().map(|chosen| view_of(state, &vm, chosen));

        // The guest may still run on a silent node, unless the end of its lease has halted it.
        if let Some(Placement { node, .. }) = vm.placement {
            let is_halted = state.is_fenced(node) && state.has_ha(&vm);
            if !survey.reachable.contains(&node) && vm.may_have_guest() && !is_halted {
                view.silent_node = Some(node);
            }
        }
    });
    view.problem = options.problem;
    let Some(Ok(mut recovery)) = chosen.map(|chosen| chosen.recovery) else {
        return Ok(Json(view));
    };
    if !request.is_confirmed {
        return Ok(Json(view));
    }

    recovery.starts = !request.stays_off;
    if let RecoverySource::Point(RestoreSource::Backup(target, backup)) = recovery.source {
        // The cluster may have lost the VM's image too. A restore imports the image from the backup first.
        let mut restore = BackupRestore::new(target, backup);
        restore.restart = recovery.starts;
        restore.recovers = true;
        restore::begin(&server, context, &access, id, restore).await?;
    } else {
        // Refuse before the recovery begins if the node cannot read the entry of its trash.
        if let RecoverySource::Trash(entry) = recovery.source {
            let kept = server.inner.storage.queries.choose_at(recovery.node, entry);
            kept.await.map_err(|error| CopiesFault::UnreadableCopy {
                reason: error.to_string(),
            })?;
        }
        server
            .recover(context, id, recovery, &survey.reachable)
            .await?;
    }
    view.operation = view_of_operation(&server, id);
    Ok(Json(view))
}

fn view_of_operation(server: &Server, id: OperationId) -> Option<blixard_api::OperationView> {
    let raft = &server.inner.raft;
    raft.read(|state| Some(operation_view::view(state, state.operations.get(id)?)))
}

/// Returns the copy that the request names, or the best copy if it names none. Only a dry run that names no copy can
/// get `None`.
fn choose(
    vm: &Vm,
    options: &RecoveryOptions,
    request: &RecoverVm,
) -> Result<Option<Candidate>, CopiesFault> {
    let name = vm.name.clone();
    let is_only_listing = request.from.is_none() && !request.is_confirmed;
    if options.problem.is_none() {
        if is_only_listing {
            return Ok(None);
        }
        return Err(CopiesFault::NothingToRecover(name));
    }

    let Some(from) = &request.from else {
        let best = options.best().cloned();
        if best.is_none() && !is_only_listing {
            return Err(CopiesFault::NoUsableCopy(name));
        }
        return Ok(best);
    };
    let mut all = options.candidates.iter().chain([&options.empty]);
    let Some(candidate) = all.find(|candidate| id_of(&candidate.place) == *from) else {
        return Err(CopiesFault::NotFound(name));
    };
    if let Err(reason) = &candidate.recovery {
        return Err(CopiesFault::UnusableCopy {
            vm: name,
            place: candidate.place.clone(),
            reason: reason.clone(),
        });
    }
    Ok(Some(candidate.clone()))
}

fn id_of(place: &CopyPlace) -> String {
    match place {
        CopyPlace::Disk(node) => format!("disk:{node}"),
        CopyPlace::Replica(node) => format!("replica:{node}"),
        CopyPlace::Trash(node, entry) => format!("trash:{node}:{entry}"),
        CopyPlace::Snapshot(_, id) => format!("snapshot:{id}"),
        CopyPlace::Backup(_, Some(id)) => format!("backup:{id}"),
        CopyPlace::Backup(target, None) => format!("backup:{target}"),
        CopyPlace::Empty => "empty".to_owned(),
    }
}

fn view_of(state: &blixard_core::State, vm: &Vm, candidate: &Candidate) -> DiskCopyView {
    let place = &candidate.place;
    let (kind, node) = match place {
        CopyPlace::Disk(node) => (DiskCopyKind::Disk, Some(*node)),
        CopyPlace::Replica(node) => (DiskCopyKind::Replica, Some(*node)),
        CopyPlace::Trash(node, _) => (DiskCopyKind::Trash, Some(*node)),
        CopyPlace::Snapshot(node, _) => (DiskCopyKind::Snapshot, Some(*node)),
        CopyPlace::Backup(..) => (DiskCopyKind::Backup, None),
        CopyPlace::Empty => (DiskCopyKind::Empty, None),
    };
    let mut view = DiskCopyView::new(id_of(place), kind);
    view.node = node;
    view.at = candidate.at;
    view.is_unknown = candidate.is_unknown;
    view.image.clone_from(&candidate.image);
    if let CopyPlace::Backup(target, _) = place {
        view.target = Some(target.clone());
    }
    if let CopyPlace::Snapshot(_, id) = place {
        let mut snapshots = state.points_of(vm.id).snapshots.iter();
        let snapshot = snapshots.find(|snapshot| snapshot.point.id == *id);
        view.name = snapshot.map(|snapshot| snapshot.name.to_string());
    }
    view.is_complete = candidate.loss == Loss::Nothing;
    view.loss_ms = match candidate.loss {
        Loss::Nothing => Some(0),
        Loss::Since(ms) => Some(ms),
        Loss::Unknown => None,
    };

    let recovery = match &candidate.recovery {
        Ok(recovery) => recovery,
        Err(reason) => {
            view.obstacle = Some(reason.clone());
            return view;
        }
    };
    view.continues_on = Some(recovery.node);
    for (disk, volume) in state.volumes_of(vm.id) {
        let name = volume.definition.name.clone();
        match recovery.volumes.get(&disk) {
            Some(VolumeSource::Replica(_)) => view.volumes_from_replicas.push(name),
            Some(VolumeSource::Detached) => view.detached_volumes.push(name),
            Some(VolumeSource::SameCopy) | None => {}
        }
    }
    view
}
