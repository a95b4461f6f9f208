//! The properties that a new VM gets for its image and its operating system.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::VmDefinition;
use super::size::Mebibytes;

/// Memory of a VM that boots a CD. Installers and live systems unpack themselves into it.
const CD_MEMORY: Mebibytes = Mebibytes(2048);
/// Empty disk for an installer.
const INSTALLED_DISK: Mebibytes = Mebibytes(20 << 10);
/// Least processors, memory and disk that Windows 11 installs on.
const WINDOWS_VCPUS: u32 = 2;
const WINDOWS_MEMORY: Mebibytes = Mebibytes(4096);
const WINDOWS_DISK: Mebibytes = Mebibytes(64 << 10);

/// Operating system whose needs a new VM meets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum GuestSystem {
    /// Linux, or another system with virtio drivers.
    #[default]
    Linux,
    /// Windows 11.
    Windows,
}

/// What is known about the disk of an image. An image with a kernel of its own has no such needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct ImageNeeds {
    /// Memory that a library lists for its name.
    pub listed_memory: Option<Mebibytes>,
    /// Disk that a library lists for its name.
    pub listed_disk: Option<Mebibytes>,
    /// Size of its disk.
    pub virtual_bytes: u64,
    /// True for a CD, also for a hybrid one that boots as a disk.
    pub is_cd: bool,
}

impl VmDefinition {
    /// Gives a new VM the memory and the disk that its image needs.
    pub fn suit_image(&mut self, needs: ImageNeeds) {
        self.memory = needs.listed_memory.unwrap_or(self.memory);
        // An installer may have been imported under the name of a cloud image, which needs less.
        if self.cdrom || needs.is_cd {
            self.memory = Mebibytes(self.memory.0.max(CD_MEMORY.0));
        }
        if let Some(listed) = needs.listed_disk {
            let image_mib = needs.virtual_bytes.div_ceil(1 << 20);
            self.set_disk_size(Mebibytes(listed.0.max(image_mib)));
        } else if self.cdrom {
            self.set_disk_size(INSTALLED_DISK);
        }
    }

    /// Gives a new VM the hardware and the least sizes that Windows needs.
    pub fn suit_windows(&mut self) {
        self.equip_for_windows();
        self.vcpus = self.vcpus.max(WINDOWS_VCPUS);
        self.memory = Mebibytes(self.memory.0.max(WINDOWS_MEMORY.0));
        if self.cdrom {
            self.set_disk_size(WINDOWS_DISK);
        }
    }
}
