//! Changes of existing vms, and reports from inside their guests.

use crate::limits::{self, GUEST_ADDRESSES_MAX};
use crate::{
    Answer, GuestReport, GuestSize, NodeId, Outcome, Phase, Power, Rejection, Resize, State, Vm, VmChange, VmId,
    VmOptions,
};

impl Vm {
    /// Returns true unless it is certain that no guest of the vm runs, or is being launched.
    fn may_have_guest(&self) -> bool {
        self.placement.is_some() && self.desired.run > 0 && !self.is_run_over()
    }

    fn set_size(&mut self, size: GuestSize) {
        (self.spec.vcpus, self.spec.memory_mib) = (size.vcpus, size.memory_mib);
    }
}

impl State {
    /// Returns a vm and its options as a change would leave them.
    ///
    /// # Errors
    /// The reason why the change is not possible.
    pub fn changed_vm(&self, id: VmId, change: &VmChange) -> Result<(Vm, VmOptions), Rejection> {
        let before = self.vms.get(&id).ok_or(Rejection::UnknownVm)?;
        if before.desired.deleting {
            return Err(Rejection::VmDeleting(before.name.clone()));
        }
        let image = self.images.get(&before.spec.image).ok_or(Rejection::UnknownImage)?;
        let (mut vm, mut options) = (before.clone(), self.options_of(before));
        if let Some(name) = change.name.as_ref().filter(|name| **name != vm.name) {
            if self.vm_named(name).is_some() {
                return Err(Rejection::VmNameTaken(name.clone()));
            }
            vm.name = name.clone();
        }
        if (change.firmware.is_some() || change.cdrom.is_some()) && image.manifest.kind() != crate::ImageKind::Disk {
            return limits::invalid(format!("image {} is a kernel, which boots without firmware or CD", image.name));
        }
        change_spec(&mut vm, change)?;
        change_options(&mut vm, &mut options, change)?;
        let wanted = self.wanted_size(before);
        let to = GuestSize {
            vcpus: change.vcpus.unwrap_or(wanted.vcpus),
            memory_mib: change.memory_mib.unwrap_or(wanted.memory_mib),
        };
        vm.set_size(to);
        limits::spec(&vm.spec, image)?;
        options.resize = None;
        if before.may_have_guest() && (to != wanted || self.options_of(before).resize.is_some()) {
            // A guest of an earlier run may still be shutting down, so the reservation does not shrink yet.
            let (vcpus, memory_mib) = (to.vcpus.max(before.spec.vcpus), to.memory_mib.max(before.spec.memory_mib));
            vm.set_size(GuestSize { vcpus, memory_mib });
            let last_run = before.desired.run;
            options.resize = Some(Resize { last_run, from: self.size_in_run(before, last_run), to });
        }
        if let Some(node) = before.placement.and_then(|placement| self.nodes.get(&placement.node)) {
            let refusal = self.can_grow(node, before, &vm);
            refusal.map_err(|reason| Rejection::DoesNotFit { node: node.id, reason: reason.to_string() })?;
        }
        Ok((vm, options))
    }

    pub(super) fn change_vm(&mut self, id: VmId, change: &VmChange) -> Outcome {
        let (vm, options) = self.changed_vm(id, change)?;
        let run = vm.desired.run;
        self.vms.insert(id, vm);
        self.set_options(id, options);
        Ok(Answer::Vm { id, run })
    }

    fn set_options(&mut self, id: VmId, options: VmOptions) {
        match options == VmOptions::default() {
            true => self.vm_options.remove(&id),
            false => self.vm_options.insert(id, options),
        };
    }

    /// Frees the reservation of a vm's old size once no guest has that size.
    pub(super) fn finish_resize(&mut self, id: VmId) {
        let Some((vm, options)) = self.vms.get_mut(&id).zip(self.vm_options.get(&id)) else { return };
        let Some(resize) = options.resize else { return };
        let has_ended = vm.placement.is_none() || vm.desired.power == Power::Off && vm.is_run_over();
        let has_new_guest =
            vm.observed.as_ref().is_some_and(|seen| seen.run > resize.last_run && seen.phase == Phase::Running);
        if has_ended || has_new_guest {
            vm.set_size(resize.to);
            self.set_options(id, VmOptions { resize: None, ..options.clone() });
        }
    }

    /// Removes what the state has about a vm apart from the vm itself.
    pub(super) fn forget_details(&mut self, id: VmId) {
        self.vm_options.remove(&id);
        self.guests.remove(&id);
        self.forget_disk_of(id);
    }

    pub(super) fn report_guest(&mut self, id: VmId, node: NodeId, run: u64, report: &GuestReport) -> Outcome {
        limits::at_most("addresses", report.addresses.len(), GUEST_ADDRESSES_MAX)?;
        if let Some(error) = report.cloud_init.as_ref().and_then(|progress| progress.error.as_ref()) {
            limits::reason(error)?;
        }
        let vm = self.vms.get(&id).ok_or(Rejection::UnknownVm)?;
        let is_running = vm.observed.as_ref().is_some_and(|seen| seen.run == run && seen.phase == Phase::Running);
        if !is_running || vm.placement.is_none_or(|placement| placement.node != node) {
            return Err(Rejection::StaleEpoch { epoch: vm.epoch });
        }
        self.guests.insert(id, report.clone());
        Ok(Answer::Done)
    }
}

fn change_spec(vm: &mut Vm, change: &VmChange) -> Result<(), Rejection> {
    let spec = &mut vm.spec;
    let disk_mib = change.disk_mib.unwrap_or(spec.disk_mib);
    if disk_mib < spec.disk_mib && vm.placement.is_some() {
        return limits::invalid(format!("the disk of vm {} has {} MiB, and cannot shrink", vm.name, spec.disk_mib));
    }
    spec.disk_mib = disk_mib;
    limits::at_most("published ports", change.publish.len().max(change.unpublish.len()), limits::PUBLISH_MAX)?;
    if let Some(port) = change.unpublish.iter().find(|port| spec.publish.iter().all(|own| own.host_port != **port)) {
        return limits::invalid(format!("vm {} does not publish port {port} of its host", vm.name));
    }
    spec.publish.retain(|own| {
        !change.unpublish.contains(&own.host_port) && !change.publish.iter().any(|port| port.collides_with(own))
    });
    spec.publish.extend(&change.publish);
    spec.restart = change.restart.unwrap_or(spec.restart);
    Ok(())
}

fn change_options(vm: &mut Vm, options: &mut VmOptions, change: &VmChange) -> Result<(), Rejection> {
    if (change.cdrom.is_some() || change.login.is_some()) && vm.desired.run > 0 && vm.placement.is_some() {
        return limits::invalid(format!("vm {} has been started: its CD and its login cannot change", vm.name));
    }
    options.cdrom = change.cdrom.unwrap_or(options.cdrom);
    if options.cdrom {
        vm.spec.lazy = Some(false);
    }
    options.no_login = change.login.map_or(options.no_login, |login| !login);
    options.firmware = change.firmware.or(options.firmware);
    options.screen = change.screen.unwrap_or(options.screen);
    for (key, value) in &change.labels {
        match value {
            Some(value) => options.labels.insert(key.clone(), value.clone()),
            None => options.labels.remove(key),
        };
    }
    if let Some(description) = &change.description {
        options.description.clone_from(description);
    }
    limits::labels(&options.labels)?;
    limits::description(&options.description)
}
