//! The detachment of a volume. It changes the VM's definition, and ends when the VM's node has released the volume.

use super::progress::{Progress, failed};
use super::record::{Detach, Operation, OperationFailure, OperationTask};
use crate::limits::Checked;
use crate::vm::DefineVm;
use crate::{DiskId, ErrorCode, EventKind, OperationId, Rejection, State, UnixMs};

impl State {
    /// Returns the command that takes a volume from the definition of its VM.
    fn detach_command(&self, disk: DiskId) -> Result<DefineVm, Rejection> {
        let deleted = || Rejection::Impossible("the volume was deleted".to_owned());
        let volume = self.storage.volumes.get(&disk).ok_or_else(deleted)?;
        let name = &volume.definition.name;
        let Some(vm) = volume.vm.and_then(|id| self.vms.get(&id)) else {
            return Err(Rejection::Impossible(format!("no VM has volume {name}")));
        };

        let mut definition = self.definition(vm).into_owned();
        definition.volumes.retain(|listed| listed != name);
        Ok(DefineVm::change(vm.id, definition))
    }

    pub(super) fn detach_events(&self, disk: DiskId) -> Vec<EventKind> {
        let Ok(command) = self.detach_command(disk) else {
            return Vec::new();
        };
        let differences = self.requested_differences(&command);
        self.change_events(command.id, &command.definition.name, &differences)
    }

    pub(super) fn begin_detach(&mut self, id: OperationId, disk: DiskId, at: UnixMs) -> Checked {
        self.check_new_operation(id)?;
        let command = self.detach_command(disk)?;
        self.define_vm(&command, at).map(drop)
    }

    /// Ends the detachment that a newer one replaces, so that a volume has at most one.
    pub(super) fn end_earlier_detach(&mut self, volume: DiskId, at: UnixMs) {
        let is_earlier = |operation: &&Operation| matches!(&operation.task, OperationTask::Detach(it) if it.volume == volume);
        let earlier = self.operations.running().find(is_earlier);
        if let Some(id) = earlier.map(|operation| operation.id) {
            let reason = "another detachment has replaced it";
            let failure = OperationFailure::new(ErrorCode::Cancelled, reason);
            self.end_operation(id, Some(failure), at);
        }
    }

    pub(super) fn progress_of_detach(&self, operation: &Operation, detach: &Detach) -> Progress {
        let volume = self.storage.volumes.get(&detach.volume);
        match volume.filter(|volume| volume.vm == operation.vm_id()) {
            None => Progress::Ended(None),
            Some(volume) if self.is_detaching(volume) => Progress::Running,
            Some(_) => failed(ErrorCode::Cancelled, "the VM lists the volume again"),
        }
    }
}
