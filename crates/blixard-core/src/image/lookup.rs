//! Finds images, and the way in which an image or a VM boots.

use super::record::{Image, ImageKind};
use super::refusal::ImageRefusal;
use crate::cluster::Architecture;
use crate::vm::{BootMode, Firmware, Vm, VmDefinition};
use crate::{ImageId, ImageName, Rejection, State};

impl State {
    /// Returns true if the image of a VM was made from a container.
    pub fn is_container(&self, vm: &Vm) -> bool {
        let image = self.images.get(&vm.image());
        image.is_some_and(|image| image.manifest.is_container())
    }

    /// Returns the architecture that an image is built for.
    pub fn architecture_of_image(&self, image: ImageId) -> Architecture {
        self.architectures.get(&image).copied().unwrap_or_default()
    }

    /// Returns the image with this name.
    pub fn image_named(&self, name: &ImageName) -> Option<&Image> {
        self.images.values().find(|image| image.name == *name)
    }

    /// Returns an image that can be a CD, or the content of a volume, in a project.
    pub(crate) fn disk_image_in(
        &self,
        project: &str,
        name: &ImageName,
    ) -> Result<&Image, Rejection> {
        match self.image_in(project, name) {
            Some(image) if image.manifest.kind() == ImageKind::Disk => Ok(image),
            Some(_) => Err(ImageRefusal::IsKernel {
                image: name.clone(),
            }
            .into()),
            None => Err(ImageRefusal::NotFound {
                image: name.clone(),
            }
            .into()),
        }
    }

    /// Returns the way in which an image boots.
    pub fn boot_mode_of_image(&self, image: ImageId) -> BootMode {
        self.boot_modes.get(&image).copied().unwrap_or_default()
    }

    /// Returns the way in which a VM boots: as its user has chosen, otherwise as its image does.
    pub fn boot_mode(&self, vm: &Vm) -> BootMode {
        self.boot_mode_as(vm, &self.definition(vm))
    }

    /// Returns the same for a definition that the state may not have yet.
    pub(crate) fn boot_mode_as(&self, vm: &Vm, definition: &VmDefinition) -> BootMode {
        let image = self.boot_mode_of_image(vm.image());
        let needed = if definition.hardware.needs_secure_firmware() {
            Firmware::Uefi
        } else {
            image.firmware
        };
        BootMode {
            firmware: definition.firmware.unwrap_or(needed),
            cdrom: image.cdrom || definition.cdrom,
        }
    }
}
