//! Applies the plan for a new or changed VM.

use super::plan::{self, DefinitionPlan};
use super::update::begin_update;
use crate::cluster::{Actor, FeatureLevel};
use crate::container::note_new_mounts;
use crate::disk::Update;
use crate::vm::{DefineVm, Difference, Retention};
use crate::{Answer, Outcome, State, UnixMs, VmId, lifecycle};

impl State {
    pub(crate) fn define_vm(&mut self, command: &DefineVm, at: UnixMs) -> Outcome {
        let DefinitionPlan {
            mut record,
            differences,
            update,
        } = self.plan_definition(command)?;
        if command.is_new {
            return lifecycle::add_vm(self, record, command.start, at);
        }
        let id = command.id;
        let settings_before = self.definition(&self.vms[&id]).container.clone();
        let Some(image) = update else {
            self.replace_vm(record)?;
            note_new_mounts(self, id, &settings_before);
            return Ok(Answer::Redefined { id, differences });
        };

        // The VM keeps its image for as long as it has the old root disk.
        record.definition.image = self.definition(&self.vms[&id]).image.clone();
        let Some(successor) = command.successor else {
            let job = self.job_of_update(command, at);
            self.replace_vm(record)?;
            note_new_mounts(self, id, &settings_before);
            begin_update(self, id, job, image);
            return Ok(Answer::Redefined { id, differences });
        };

        // In this form of an update, the VM is deleted, and a new VM with the id `successor` and the new image takes
        // its place.
        self.storage.updates.insert(id, Update { successor, image });
        self.replace_vm(record)?;
        self.begin_deletion(id);
        let id = successor;
        Ok(Answer::Redefined { id, differences })
    }

    /// Returns the differences that a command asks for, whether or not they are possible.
    pub(crate) fn requested_differences(&self, command: &DefineVm) -> Vec<Difference> {
        let Some(vm) = self.vms.get(&command.id) else {
            return Vec::new();
        };
        let completed =
            plan::completed(self, command, Some(vm)).map(|(_, definition, _)| definition);
        self.definition(vm)
            .differences(completed.as_ref().unwrap_or(&command.definition))
    }
}

/// Changes a VM, and notes a retention that an admin sets.
pub(crate) fn define_vm_by(
    state: &mut State,
    by: Actor,
    command: &DefineVm,
    at: UnixMs,
) -> Outcome {
    let earlier_keep = own_retention(state, command.id);
    let answer = state.define_vm(command, at)?;

    // A VM that had no backup policy, as during a pause, begins a new schedule. The retention of that schedule does not
    // apply to the backups of earlier schedules.
    let is_new_schedule = earlier_keep.is_none() && state.level >= FeatureLevel::FIFTH;
    if state.level >= FeatureLevel::FOURTH
        && !is_new_schedule
        && state.is_admin(by, at)
        && own_retention(state, command.id).is_some_and(|keep| Some(keep) != earlier_keep)
    {
        state.record_admin_retention(command.id, at);
    }
    Ok(answer)
}

/// Returns the retention of the backups in a VM's own definition.
fn own_retention(state: &State, id: VmId) -> Option<Retention> {
    let definition = state.definition(state.vms.get(&id)?);
    Some(definition.backup.as_ref()?.keep)
}
