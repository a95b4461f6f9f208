//! Deletes a VM. Its record stays until its node has moved the files to the trash.

use crate::vm::VmRefusal;
use crate::vm::{self, Power};
use crate::{Answer, DiskId, NodeId, Outcome, Rejection, Revision, State, VmId};

impl State {
    /// Checks that a VM may be deleted, and that it has the expected revision.
    ///
    /// # Errors
    /// The reason why apply would reject the deletion.
    pub fn check_deletion(&self, id: VmId, expected: Option<Revision>) -> Result<(), Rejection> {
        let definition = self.definition(self.vms.get(&id).ok_or(Rejection::UnknownVm)?);
        vm::check_revision(&definition, expected)?;
        if definition.protect {
            Err(Rejection::VmProtected(definition.name.clone()))
        } else {
            Ok(())
        }
    }

    pub(crate) fn begin_deletion(&mut self, id: VmId) {
        match self.vms.get_mut(&id).filter(|vm| vm.placement.is_some()) {
            Some(vm) => {
                vm.desired.deleting = true;
                vm.desired.power = Power::Off;
                self.abandon_run(id, "it was deleted");
            }
            None => remove_deleted_vm(self, id),
        }
    }

    /// Removes what the state has about a vm apart from the vm itself.
    pub(crate) fn forget_details(&mut self, id: VmId) {
        vm::forget_definition(self, id);
        self.guests.remove(&id);
        self.halts.remove(&id);
        self.runs.reports.remove(&id);
        self.runs.nested_by_default.remove(&id);
        self.forget_disk_of(id);
        self.logins.unfinished.remove(&id);
        self.points.vms.remove(&id);
        self.points.attachments.remove(&id);
        self.moves.ended.remove(&id);
        self.operations.ended_of_vms.remove(&id);
        for drain in self
            .moves
            .cordons
            .values_mut()
            .filter_map(|cordon| cordon.drain.as_mut())
        {
            drain.failures.remove(&id);
        }
        self.availability.protections.remove(&id);
        self.storage.salvages.retain(|_, salvage| salvage.vm != id);
        self.storage.lost_snapshots.remove(&id);
        self.drop_replicas_of(DiskId::of_vm(id));
        self.finish_deletions();
        for volume in self.storage.by_vm.get(&id).cloned().unwrap_or_default() {
            self.release(volume);
        }
    }
}

/// Deletes a vm. A placed vm stays in the state until its node has removed every file.
pub(crate) fn delete_vm(state: &mut State, id: VmId, expected: Option<Revision>) -> Outcome {
    state.check_deletion(id, expected)?;
    let answer = state.vms[&id].answer();
    state.storage.updates.remove(&id);
    state.begin_deletion(id);
    answer
}

pub(crate) fn forget_vm(state: &mut State, id: VmId, node: NodeId, epoch: u64) -> Outcome {
    let vm = vm::vm_placed(state, id, node, epoch)?;
    if !vm.desired.deleting {
        return Err(VmRefusal::NotBeingDeleted {
            vm: vm.name.clone(),
        }
        .into());
    }
    remove_deleted_vm(state, id);
    Ok(Answer::Done)
}

fn remove_deleted_vm(state: &mut State, id: VmId) {
    state.record_deletion(DiskId::of_vm(id));
    let successor = state.take_successor(id);
    state.vms.remove(&id);
    state.forget_details(id);
    if let Some(successor) = successor {
        state.add_successor(successor);
    }
}
