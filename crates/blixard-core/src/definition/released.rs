//! Commands with which releases 0.1.0 and 0.2.0 create and change VMs. They become definitions here.
//!
//! Their checks keep the order and the texts of those releases, because the state stores rejections.
#![allow(deprecated, reason = "this module reads the deprecated forms")]

use super::check::description;
use super::plan::{changed_record, new_record, normalize};
use super::refusal::DefinitionRefusal;
use crate::image::ImageKind;
use crate::vm::{Record, Vm, VmChange, VmDefinition, VmName, VmOptions, VmSpec};
use crate::{Outcome, Rejection, State, UnixMs, VmId, lifecycle, limits, project};

impl State {
    /// Returns a vm and its options as a change would leave them.
    ///
    /// # Errors
    /// The reason why the change is not possible.
    #[deprecated(since = "0.3.0", note = "use `State::plan_definition`")]
    pub fn changed_vm(&self, id: VmId, change: &VmChange) -> Result<(Vm, VmOptions), Rejection> {
        self.record_after(id, change).map(Record::into_released)
    }

    pub(crate) fn record_after(&self, id: VmId, change: &VmChange) -> Result<Record, Rejection> {
        let before = self.vms.get(&id).ok_or(Rejection::UnknownVm)?;
        if before.desired.deleting {
            return Err(Rejection::VmDeleting(before.name.clone()));
        }
        let image = self
            .image_as_in(before.name.project(), before.image())
            .ok_or(Rejection::UnknownImage)?;
        let name = change.name.as_ref().unwrap_or(&before.name);
        before.name.check_same_project(name)?;
        if *name != before.name && self.vm_named(name).is_some() {
            return Err(Rejection::VmNameTaken(name.clone()));
        }
        if (change.firmware.is_some() || change.cdrom.is_some())
            && image.manifest.kind() != ImageKind::Disk
        {
            return Err(DefinitionRefusal::KernelHasNoFirmware {
                image: image.name.clone(),
            }
            .into());
        }

        let mut definition = self.definition(before).into_owned();
        let disk_mib = definition.disk_mib();
        if change.disk_mib.is_some_and(|mib| mib < disk_mib) && before.placement.is_some() {
            return Err(DefinitionRefusal::DiskCannotShrinkInMib {
                vm: name.clone(),
                mib: disk_mib,
            }
            .into());
        }
        change.edit(&mut definition)?;
        if (change.cdrom.is_some() || change.login.is_some()) && before.has_been_started() {
            return Err(DefinitionRefusal::WasStarted { vm: name.clone() }.into());
        }
        limits::labels(&definition.labels)?;
        description(&definition.description)?;

        let is_cd = definition.cdrom;
        normalize(&mut definition, is_cd);
        changed_record(self, before, definition, before.config_files().to_vec())
    }
}

pub(crate) fn create_vm(
    state: &mut State,
    id: VmId,
    name: &VmName,
    spec: &VmSpec,
    start: bool,
    at: UnixMs,
) -> Outcome {
    let image = state
        .images
        .get(&spec.image)
        .ok_or(Rejection::UnknownImage)?;
    let mut definition = VmDefinition::from_released(name, spec, &VmOptions::default());
    definition.image = state.name_of_image_in(name.project(), image).clone();
    project::complete_in_project(state, &mut definition);

    let record = new_record(state, id, definition, spec.image, spec.config_files.clone())?;
    lifecycle::add_vm(state, record, start, at)
}

pub(crate) fn change_vm(state: &mut State, id: VmId, change: &VmChange) -> Outcome {
    let record = state.record_after(id, change)?;
    state.replace_vm(record)
}
