//! Finds the earlier images of a container that its snapshots and restores still need.

use crate::stamp::Stamp;
use crate::vm::Vm;
use crate::{ImageId, State, VmId};

#[doc(hidden)]
impl State {
    /// Returns the base image of a copy of a VM's own disk. `stamp` is the stamp of that copy, if it has one.
    pub fn image_below(&self, vm: &Vm, stamp: Option<&Stamp>) -> ImageId {
        let stamped = stamp.and_then(Stamp::image);
        let first = self.storage.first_images.get(&vm.id).copied();
        stamped.or(first).unwrap_or(vm.image())
    }

    /// Returns the image on which the pending restore of a VM writes its root disk, as far as the state knows.
    pub fn image_of_restore(&self, vm: &Vm) -> ImageId {
        let mut jobs = self.points_of(vm.id).jobs.iter();
        jobs.find_map(|job| job.image).unwrap_or(vm.image())
    }

    /// Returns the images of a container's snapshots and of its pending restore. Its guest needs none of them.
    pub(crate) fn other_images_of(&self, vm: &Vm) -> Vec<ImageId> {
        let mut images = Vec::new();
        if !self.has_changed_image(vm.id) {
            return images;
        }
        let snapshots = self.points_of(vm.id).snapshots.iter();
        images.extend(snapshots.map(|snapshot| self.image_below(vm, snapshot.point.own_stamp())));
        images.push(self.image_of_restore(vm));
        images.retain(|image| *image != vm.image() && self.images.contains_key(image));
        images
    }

    pub(crate) fn has_changed_image(&self, vm: VmId) -> bool {
        self.storage.first_images.contains_key(&vm)
    }
}
