//! The detachment of a volume. It changes the VM's definition, and ends when the VM's node has released the volume.

use super::change::check_new_operation;
use super::progress::{Progress, end_operation, failed};
use super::record::{Detach, Operation, OperationFailure, OperationSteps};
use crate::limits::Checked;
use crate::vm::DefineVm;
use crate::volume::VolumeRefusal;
use crate::{DiskId, ErrorCode, EventKind, OperationId, Rejection, State, UnixMs};

/// Returns the command that takes a volume from the definition of its VM.
fn detach_command(state: &State, disk: DiskId) -> Result<DefineVm, Rejection> {
    let volume = state
        .storage
        .volumes
        .get(&disk)
        .ok_or(VolumeRefusal::NotFound)?;
    let name = &volume.definition.name;
    let Some(vm) = volume.vm.and_then(|id| state.vms.get(&id)) else {
        return Err(VolumeRefusal::NotAttached {
            volume: name.clone(),
        }
        .into());
    };

    let mut definition = state.definition(vm).into_owned();
    definition.volumes.retain(|listed| listed != name);
    Ok(DefineVm::change(vm.id, definition))
}

pub(super) fn detach_events(state: &State, disk: DiskId) -> Vec<EventKind> {
    let Ok(command) = detach_command(state, disk) else {
        return Vec::new();
    };
    let differences = state.requested_differences(&command);
    state.change_events(command.id, &command.definition.name, &differences)
}

pub(super) fn begin_detach(
    state: &mut State,
    id: OperationId,
    disk: DiskId,
    at: UnixMs,
) -> Checked {
    check_new_operation(state, id)?;
    let command = detach_command(state, disk)?;
    state.define_vm(&command, at).map(drop)
}

/// Ends the detachment that a newer one replaces, so that a volume has at most one.
pub(super) fn end_earlier_detach(state: &mut State, volume: DiskId, at: UnixMs) {
    let is_earlier = |operation: &&Operation| matches!(&operation.task, OperationSteps::Detach(it) if it.volume == volume);
    let earlier = state.operations.running().find(is_earlier);
    if let Some(id) = earlier.map(|operation| operation.id) {
        let reason = "another detachment has replaced it";
        let failure = OperationFailure::new(ErrorCode::Cancelled, reason);
        end_operation(state, id, Some(failure), at);
    }
}

pub(super) fn progress_of_detach(
    state: &State,
    operation: &Operation,
    detach: &Detach,
) -> Progress {
    let volume = state.storage.volumes.get(&detach.volume);
    match volume.filter(|volume| volume.vm == operation.vm_id()) {
        None => Progress::Ended(None),
        Some(volume) if state.is_detaching(volume) => Progress::Running,
        Some(_) => failed(ErrorCode::Cancelled, "the VM lists the volume again"),
    }
}
