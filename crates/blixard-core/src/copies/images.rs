//! The image below each copy of a root disk.
//!
//! A copy has only its differences from an image, and is useless on any other. Only a container changes its image, so only
//! the stamps of containers name one.

use super::file::FoundStamps;
use crate::disk::DiskOwner;
use crate::point::Snapshot;
use crate::stamp::{OwnCopy, Stamp, StampReport};
use crate::vm::Vm;
use crate::{DiskId, ImageId, NodeId, State, VmId};

#[doc(hidden)]
impl State {
    /// Returns the image that the own disk of a VM has according to a report.
    pub(crate) fn image_in_report(&self, report: &StampReport) -> Option<ImageId> {
        match report {
            StampReport::Current(stamp) => image_for_stamp(self, stamp.disk, Some(stamp)),
            StampReport::Outdated(_) => None,
        }
    }

    /// Returns true unless a disk lies on another image than the state has for its VM.
    pub fn is_on_present_image(&self, stamp: &Stamp) -> bool {
        let vm = self.vm_with_disk(stamp.disk);
        vm.is_none_or(|vm| self.image_below(vm, Some(stamp)) == vm.image())
    }

    /// Returns the snapshots of a VM for a client. Those from before an update name their image.
    pub fn snapshots_with_images(&self, vm: &Vm) -> Vec<Snapshot> {
        let mut snapshots = self.points_of(vm.id).snapshots.clone();
        for snapshot in &mut snapshots {
            let id = self.image_below(vm, snapshot.point.own_stamp());
            if id != vm.image() {
                let image = self.image_as_in(vm.name.project(), id);
                snapshot.image = image.map(|image| image.name.clone());
            }
        }
        snapshots
    }

    /// Returns true if the file of a replica may lie on another image than its VM. The next point then fills a new file.
    pub fn needs_new_file(&self, disk: DiskId, found: &FoundStamps) -> bool {
        let Some(vm) = self.vm_with_disk(disk) else {
            return false;
        };
        match found.stamp() {
            Some(stamp) => !self.is_on_present_image(stamp),
            // Nothing says on which image an interrupted copy has begun.
            None => self.has_changed_image(vm.id),
        }
    }

    /// Returns `owner` with the image that the VM had when the copy with this stamp was made. All else stays as it is.
    pub fn owner_of_copy(&self, mut owner: DiskOwner, stamp: Option<&Stamp>) -> DiskOwner {
        if let DiskOwner::Vm(vm) = &mut owner
            && let Some(id) = stamp.and_then(Stamp::image).or(vm.first_image)
            && id != vm.image
        {
            vm.first_image.get_or_insert(vm.image);
            vm.image = id;
            if let Some(image) = self.image_as_in(vm.definition.name.project(), id) {
                vm.definition.image = image.name.clone();
            }
        }
        owner
    }
}

/// Returns the image for the stamp of a disk that continues from a copy.
pub(super) fn image_for_stamp(
    state: &State,
    disk: DiskId,
    origin: Option<&Stamp>,
) -> Option<ImageId> {
    let vm = state.vm_with_disk(disk)?;
    if !state.is_container(vm) {
        return None;
    }
    Some(state.image_below(vm, origin))
}

/// Checks that a guest could use a copy of a disk, as far as its image is concerned.
pub(super) fn check_image_of_copy(
    state: &State,
    disk: DiskId,
    stamp: Option<&Stamp>,
) -> Result<(), String> {
    match state.vm_with_disk(disk) {
        Some(vm) => state.check_can_use_image(vm, state.image_below(vm, stamp)),
        None => Ok(()),
    }
}

/// Returns true while the guest of a container has to wait until its node has read the image in the stamp.
pub(crate) fn awaits_image_of_disk(state: &State, vm: VmId, node: NodeId) -> bool {
    let disk = DiskId::of_vm(vm);
    state.has_changed_image(vm)
        && matches!(
            state.own_copy(disk),
            Some(OwnCopy::Unread | OwnCopy::Accepted)
        )
        && state.is_settled_on(disk, node)
}
