//! Commands with which releases 0.1.0 and 0.2.0 create and change VMs. They become definitions here.
//!
//! Their checks keep the order and the texts of those releases, because the state stores rejections.
#![allow(deprecated, reason = "this module reads the deprecated forms")]

use super::check::{description, kernel_has_no_firmware};
use super::plan::normalize;
use crate::image::ImageKind;
use crate::vm::{Record, Vm, VmChange, VmDefinition, VmName, VmOptions, VmSpec};
use crate::{Outcome, Rejection, State, UnixMs, VmId, limits};

impl State {
    pub(crate) fn create_vm(
        &mut self,
        id: VmId,
        name: &VmName,
        spec: &VmSpec,
        start: bool,
        at: UnixMs,
    ) -> Outcome {
        let image = self
            .images
            .get(&spec.image)
            .ok_or(Rejection::UnknownImage)?;
        let mut definition = VmDefinition::from_released(name, spec, &VmOptions::default());
        definition.image = self.name_of_image_in(name.project(), image).clone();
        self.complete_in_project(&mut definition);

        let record = self.new_record(id, definition, spec.image, spec.config_files.clone())?;
        self.add_vm(record, start, at)
    }

    pub(crate) fn change_vm(&mut self, id: VmId, change: &VmChange) -> Outcome {
        let record = self.record_after(id, change)?;
        self.replace_vm(record)
    }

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
            return limits::invalid(kernel_has_no_firmware(&image));
        }

        let mut definition = self.definition(before).into_owned();
        let disk_mib = definition.disk_mib();
        if change.disk_mib.is_some_and(|mib| mib < disk_mib) && before.placement.is_some() {
            return limits::invalid(format!(
                "the disk of vm {name} has {disk_mib} MiB, and cannot shrink"
            ));
        }
        change.edit(&mut definition)?;
        if (change.cdrom.is_some() || change.login.is_some()) && before.has_been_started() {
            return limits::invalid(format!(
                "vm {name} has been started: its CD and its login cannot change"
            ));
        }
        limits::labels(&definition.labels)?;
        description(&definition.description)?;

        let is_cd = definition.cdrom;
        normalize(&mut definition, is_cd);
        self.changed_record(before, definition, before.config_files().to_vec())
    }
}
