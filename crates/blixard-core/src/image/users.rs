//! Finds the VMs and volumes that need an image.

use super::record::Manifest;
use crate::disk::Volume;
use crate::vm::{LAZY_BYTES_MIN, Vm, VmDefinition};
use crate::{ImageId, State};

impl State {
    /// Returns the VMs that need an image.
    pub fn vms_using(&self, image: ImageId) -> impl Iterator<Item = &Vm> {
        self.vms
            .values()
            .filter(move |vm| self.uses_image(vm, image))
    }

    /// Returns true if a VM or one of its snapshots needs an image.
    pub fn uses_image(&self, vm: &Vm, image: ImageId) -> bool {
        self.images_of(vm).any(|own| own == image) || self.other_images_of(vm).contains(&image)
    }

    /// Returns the images that the node of a VM needs: its own, that of an update, its CDs, and the content of its new
    /// volumes.
    pub fn images_of(&self, vm: &Vm) -> impl Iterator<Item = ImageId> {
        let drives = self
            .definitions
            .0
            .get(&vm.id)
            .into_iter()
            .flat_map(|stored| stored.definition.hardware.cd_images());
        let cds = drives.filter_map(|name| Some(self.image_in(vm.name.project(), name)?.id));
        let next = self.storage.updates.get(&vm.id).map(|update| update.image);
        [vm.image()].into_iter().chain(next).chain(cds).chain(
            self.volumes_of(vm.id)
                .filter_map(|(_, volume)| volume.source),
        )
    }

    /// Returns the volumes that still have to be copied from an image.
    pub(crate) fn volumes_awaiting(&self, image: ImageId) -> impl Iterator<Item = &Volume> {
        self.storage
            .volumes
            .values()
            .filter(move |volume| volume.source == Some(image))
    }
}

impl VmDefinition {
    /// Returns true if the VM boots before its node has the complete image, which has this manifest. Only disks can be
    /// read in parts.
    pub fn is_lazy(&self, manifest: &Manifest) -> bool {
        manifest.disk().is_some() && self.lazy.unwrap_or(manifest.bytes() >= LAZY_BYTES_MIN)
    }
}
