//! Attaches snapshots and backups to running guests, and keeps them from being deleted meanwhile.

use super::refusal::AttachmentRefusal;
use crate::cluster::FeatureLevel;
use crate::limits::{ATTACHMENTS_PER_VM_MAX, Checked, VOLUMES_PER_VM_MAX, check_limit};
use crate::point::{
    Attachment, AttachmentChange, AttachmentSource, GuestAttachments, GuestStart, JobKind,
};
use crate::vm::{OnHostShutdown, Vm};
use crate::{Answer, Outcome, PointId, Rejection, State, VmId};

impl State {
    /// Returns the points that the present guest of a VM has, if there are any.
    pub fn attachments_of(&self, vm: VmId) -> Option<&GuestAttachments> {
        let attachments = self.points.attachments.get(&vm)?;
        let goes_on = attachments.start.goes_on_in(self.vms.get(&vm)?);
        goes_on.then_some(attachments)
    }

    /// Returns the VMs whose guests have a point.
    pub fn vms_reading(&self, point: PointId) -> impl Iterator<Item = &Vm> {
        let reads_it = move |vm: &&VmId| {
            let attachments = self.attachments_of(**vm);
            attachments
                .is_some_and(|attached| attached.points.iter().any(|known| known.id == point))
        };
        let ids = self.points.attachments.keys().filter(reads_it);
        ids.filter_map(|id| self.vms.get(id))
    }

    /// Checks that no guest reads a snapshot or backup.
    ///
    /// # Errors
    /// The command that detaches it.
    pub fn check_not_attached(&self, point: PointId) -> Checked {
        let Some(Vm { name, .. }) = self.vms_reading(point).next() else {
            return Ok(());
        };
        Err(AttachmentRefusal::Attached {
            point,
            vm: name.clone(),
        }
        .into())
    }
}

pub(crate) fn change_attachments(
    state: &mut State,
    id: VmId,
    change: &AttachmentChange,
) -> Outcome {
    let vm = state.vms.get(&id).ok_or(Rejection::UnknownVm)?;
    let present = state.attachments_of(id);
    let mut points = present
        .map(|attached| attached.points.clone())
        .unwrap_or_default();
    let start = present
        .map(|attached| attached.start)
        .or(GuestStart::of(vm));

    match change {
        AttachmentChange::Attach(new) if points.iter().any(|known| known.id == new.id) => {}
        AttachmentChange::Attach(new) => {
            check_takes_disks(state, vm)?;
            check_readable(state, vm, new)?;
            let what = "snapshots and backups attached to one VM";
            check_limit(points.len(), ATTACHMENTS_PER_VM_MAX, what)?;
            points.push((**new).clone());
        }
        AttachmentChange::Detach(point) => {
            if points.extract_if(.., |known| known.id == *point).count() == 0 {
                let vm = vm.name.clone();
                return Err(Rejection::NotAttached { vm, point: *point });
            }
        }
    }

    state.points.attachments.remove(&id);
    if let Some(start) = start.filter(|_| !points.is_empty()) {
        let attachments = GuestAttachments { start, points };
        state.points.attachments.insert(id, attachments);
    }
    Ok(Answer::Done)
}

/// Checks that a VM has a guest that can get further disks.
fn check_takes_disks(state: &State, vm: &Vm) -> Checked {
    state.check_not_moving(vm.id)?;
    let name = &vm.name;
    let definition = state.definition(vm);
    if !vm.is_running() || GuestStart::of(vm).is_none() {
        return Err(AttachmentRefusal::NotRunning { vm: name.clone() }.into());
    }
    if !definition.hardware.disk_bus.is_virtio() {
        return Err(AttachmentRefusal::NoHotPlug { vm: name.clone() }.into());
    }
    if definition.on_host_shutdown == OnHostShutdown::Suspend {
        return Err(AttachmentRefusal::SuspendsWithHost { vm: name.clone() }.into());
    }
    Ok(())
}

/// Checks that a VM may read a point. The state does not list backups, so for a backup it relies on the proposing node,
/// which has read the manifest.
fn check_readable(state: &State, vm: &Vm, attachment: &Attachment) -> Checked {
    vm.name.check_same_project(&attachment.vm)?;
    if attachment.volumes.len() > VOLUMES_PER_VM_MAX {
        return Err(AttachmentRefusal::TooManyVolumes {
            attachment: attachment.to_string(),
        }
        .into());
    }
    match &attachment.source {
        AttachmentSource::Snapshot(of) => {
            let owner = state.vms.get(of).ok_or(Rejection::UnknownVm)?;
            vm.name.check_same_project(&owner.name)?;
            state.snapshot(owner, attachment.id).map(drop)
        }
        AttachmentSource::Backup(target) => {
            state.check_target_in(vm.name.project(), target)?;
            state.target(target)?;

            let deletion = JobKind::DeleteBackup(target.clone(), attachment.id);
            let mut jobs = state.points.vms.values().flat_map(|points| &points.jobs);
            if state.level >= FeatureLevel::FIFTH && jobs.any(|job| job.task == deletion) {
                return Err(AttachmentRefusal::BackupIsBeingDeleted {
                    backup: attachment.to_string(),
                }
                .into());
            }
            Ok(())
        }
    }
}

/// Returns the reason why the guest of a VM can neither be saved nor move live, if its attachments prevent that.
pub(crate) fn attachment_obstacle(state: &State, vm: &Vm) -> Option<String> {
    state.attachments_of(vm.id)?;
    Some(format!(
        "its guest has a snapshot or backup attached: run `blixard backup detach --from {}` first",
        vm.name
    ))
}

/// Removes the attachments of a guest that has ended.
pub(crate) fn forget_ended_attachments(state: &mut State, id: VmId) {
    if state.attachments_of(id).is_none() {
        state.points.attachments.remove(&id);
    }
}
