//! Optional hardware of a [`Launch`](crate::Launch).

use blixard_core::{Architecture, BootDevice, DiskBus, Hardware};

use crate::spec::BaseDisk;

/// Optional hardware of a guest. The default has none.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct LaunchHardware {
    /// Architecture that the guest needs. A driver for another one refuses the launch.
    pub architecture: Option<Architecture>,
    /// Bus of the disks and volumes. The seed disk is always a virtio disk.
    pub disk_bus: DiskBus,
    /// CD drives, each with its complete image if it has one. They replace the drive of [`cdrom`](crate::Launch::cdrom).
    pub cds: Vec<Option<BaseDisk>>,
    /// Device that the firmware tries first.
    pub boot: BootDevice,
    /// True for a TPM 2.0, whose state stays from one run to the next.
    pub tpm: bool,
    /// Turns Secure Boot on or off in the variables of UEFI firmware. Without a value, they stay as they are.
    pub secure_boot: Option<bool>,
    /// True for a hardware clock in the host's local time.
    pub local_time: bool,
    /// True for the Hyper-V enlightenments. Only KVM has them.
    pub hyperv: bool,
    /// True for a balloon with free page reporting.
    pub balloon: bool,
    /// True for memory in huge pages of 2 MiB.
    pub huge_pages: bool,
    /// True for a watchdog, whose expiry ends the run as a failure.
    pub watchdog: bool,
    /// True for a hardware clock also in a microvm under KVM. Release 0.3.0 cannot continue such a guest.
    pub rtc: bool,
    /// Processor features that the guest gets (true) or loses (false), by QEMU's names.
    pub cpu_features: std::collections::BTreeMap<String, bool>,
    /// True for a USB controller, unless the guest is a microvm. Release 0.3.0 cannot continue such a guest.
    pub usb_controller: bool,
    /// True if the guest is to get devices of its host, which a microvm cannot.
    pub has_host_devices: bool,
    /// IOMMU groups of the host that the guest gets.
    pub pci_groups: Vec<blixard_core::PciGroup>,
}

impl LaunchHardware {
    /// Returns the hardware that a definition asks for, apart from what depends on images and on the host.
    pub fn of(wanted: &Hardware) -> Self {
        Self {
            disk_bus: wanted.disk_bus,
            boot: wanted.boot,
            tpm: wanted.tpm,
            secure_boot: wanted.secure_boot,
            local_time: wanted.local_time,
            hyperv: wanted.hyperv,
            balloon: wanted.balloon == Some(true),
            huge_pages: wanted.huge_pages,
            watchdog: wanted.watchdog,
            has_host_devices: !wanted.devices.is_empty(),
            ..Self::default()
        }
    }
}

/// Limits of all disks of a guest together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct DiskLimits {
    /// Bytes that are read and written in a second.
    pub bytes_per_s: Option<u64>,
    /// Reads and writes in a second.
    pub operations_per_s: Option<u64>,
}
