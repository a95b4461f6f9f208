//! Creates a VM from a snapshot, a backup or another VM.

use std::collections::BTreeSet;

use super::refusal::OperationRefusal;
use super::restore::check_import_goes_on;
use crate::disk::Disk;
use crate::point::{Job, JobKind, PointVolume, RestoreSource};
use crate::vm::{DefineVm, Vm};
use crate::{Answer, DiskId, NodeId, Outcome, PointId, Rejection, State, UnixMs, VmId, volume};

/// Creates a VM that is off, and whose disk only a restore may make.
pub(crate) fn define_vm_from(
    state: &mut State,
    command: &DefineVm,
    job: PointId,
    source: &RestoreSource,
    volumes: &[PointVolume],
    at: UnixMs,
) -> Outcome {
    if !command.is_new || command.start || !command.definition.volumes.is_empty() {
        return Err(OperationRefusal::NewVmIsNotPlain.into());
    }
    check_import_goes_on(state, job.into(), at)?;
    let mut command = command.clone();
    command.definition.volumes =
        volume::add_volumes_for(state, &command.definition, job, volumes, at)?;
    add_vm_from(state, &command, job, source, at)
        .inspect_err(|_| state.remove_new_volumes(&command.definition.volumes))
}

fn add_vm_from(
    state: &mut State,
    command: &DefineVm,
    job: PointId,
    source: &RestoreSource,
    at: UnixMs,
) -> Outcome {
    let plan = state.plan_definition(command)?;
    let node = match source {
        RestoreSource::Backup(target, _) => {
            state.check_target_in(plan.vm().name.project(), target)?;
            state.target(target).map(|_| None)?
        }
        RestoreSource::Vm(of) => Some(node_of_original(state, *of, None, plan.vm())?),
        RestoreSource::Snapshot(of, point) => {
            Some(node_of_original(state, *of, Some(*point), plan.vm())?)
        }
        RestoreSource::Empty | RestoreSource::CopyOn(_) | RestoreSource::Update => {
            return Err(OperationRefusal::SourceNeedsExistingVm.into());
        }
    };

    let id = command.id;
    // A rejected command must change nothing, so the address assignment is undone if the placement fails.
    let network = state.network.clone();
    state.define_vm(command, at)?;
    if let Some(Err(rejection)) = node.map(|node| state.place_vm(id, node, 1)) {
        state.vms.remove(&id);
        state.forget_details(id);
        state.network = network;
        return Err(rejection);
    }
    state
        .disks
        .insert(DiskId::of_vm(id), Disk::new(id, BTreeSet::new(), true));
    state
        .points
        .vms
        .entry(id)
        .or_default()
        .jobs
        .push(Job::new(job, JobKind::Restore(source.clone())));
    state.hold_for_restore(id);
    Ok(Answer::Vm { id, run: 1 })
}

/// Checks that a VM or its snapshot can be cloned. Returns the node on which that happens.
fn node_of_original(
    state: &State,
    id: VmId,
    snapshot: Option<PointId>,
    clone: &Vm,
) -> Result<NodeId, Rejection> {
    let vm = state.vms.get(&id).ok_or(Rejection::UnknownVm)?;
    vm.name.check_same_project(&clone.name)?;
    state.check_has_disk(vm).and(state.check_not_moving(id))?;
    match snapshot {
        Some(point) => state.snapshot(vm, point).map(drop)?,
        None => state.check_not_restoring(id)?,
    }
    if vm.image() != clone.image() {
        return Err(OperationRefusal::CloneHasOtherImage {
            vm: vm.name.clone(),
        }
        .into());
    }
    vm.placement
        .map(|placement| placement.node)
        .ok_or(Rejection::UnknownVm)
}
