//! Virtual hardware of a VM, apart from its size and its network cards.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::cpu::OnHostShutdown;
use super::property::{Applies, Property};
use super::size::Mebibytes;
use super::text::{self, Text, shortened, traits_from_text};
use super::{VmDefinition, is_default};
use crate::cluster::FeatureLevel;
use crate::limits::{self, Checked, at_most};
use crate::vm::VmRefusal;
use crate::vm::options::Firmware;
use crate::{DeviceName, ImageName};

/// Highest limit of the disks' bandwidth.
const BANDWIDTH_MIB_MAX: u64 = 1 << 20;

/// Virtual hardware of a VM. The default suits a Linux guest.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Hardware {
    /// Bus of the disk and the volumes: `virtio`, `scsi`, `sata` or `nvme`. The last two need no virtio driver.
    #[serde(skip_serializing_if = "is_default", with = "text::one")]
    #[schemars(!skip_serializing_if, with = "String", regex(pattern = "^(virtio|scsi|sata|nvme)$"))]
    pub disk_bus: DiskBus,
    /// CD drives. Without any, a VM that boots its image as a CD has one drive with that image.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if, length(max = limits::CDS_MAX))]
    pub cds: Vec<CdDrive>,
    /// Device that the firmware tries first: `disk` or `cd`. It tries the other one next.
    #[serde(skip_serializing_if = "is_default", with = "text::one")]
    #[schemars(!skip_serializing_if, with = "String", regex(pattern = "^(disk|cd)$"))]
    pub boot: BootDevice,
    /// UUID in the guest's SMBIOS tables. Without a value, one that stays as long as the VM.
    #[serde(skip_serializing_if = "is_default", with = "text::optional")]
    #[schemars(
        with = "Option<String>",
        regex(pattern = "^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$")
    )]
    pub uuid: Option<SystemUuid>,
    /// True for a TPM 2.0.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if)]
    pub tpm: bool,
    /// Turns Secure Boot on or off; both need UEFI. Without a value, a new VM has it off, and an existing VM keeps it.
    #[serde(skip_serializing_if = "is_default")]
    pub secure_boot: Option<bool>,
    /// True for a hardware clock in the host's local time, in place of UTC.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if)]
    pub local_time: bool,
    /// True for the Hyper-V enlightenments, which make Windows faster under KVM.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if)]
    pub hyperv: bool,
    /// True for a balloon, through which the guest returns free memory. Without a value, a new VM gets one, and an
    /// existing VM keeps what it has.
    #[serde(skip_serializing_if = "is_default")]
    pub balloon: Option<bool>,
    /// True to take the memory from the host's huge pages of 2 MiB. The guest then has no balloon.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if)]
    pub huge_pages: bool,
    /// Most data that the guest reads and writes in a second, on all its disks together.
    #[serde(skip_serializing_if = "is_default")]
    pub disk_bandwidth: Option<Mebibytes>,
    /// Most reads and writes of the guest in a second, on all its disks together.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(range(min = 1))]
    pub disk_iops: Option<u32>,
    /// True to let the guest run VMs of its own with KVM. Without a value it is off, except for a VM that is older than
    /// feature level 4.
    #[serde(skip_serializing_if = "is_default")]
    pub nested: Option<bool>,
    /// True for a watchdog. If the guest starts it and then hangs, the VM fails, and `restart` applies.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if)]
    pub watchdog: bool,
    /// Named USB and PCI devices of its host. With any, the VM neither moves live nor suspends.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if, with = "Vec<DeviceName>", length(max = limits::DEVICES_PER_VM_MAX))]
    pub devices: BTreeSet<DeviceName>,
}

/// CD drive of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct CdDrive {
    /// Image in the drive. Without a value, the drive is empty.
    #[serde(skip_serializing_if = "is_default")]
    pub image: Option<ImageName>,
}

/// Bus through which a guest reaches its disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DiskBus {
    /// virtio-blk for the VM's own disk, and virtio-scsi for its volumes.
    #[default]
    Virtio,
    /// virtio-scsi.
    Scsi,
    /// AHCI.
    Sata,
    /// One NVMe controller for each disk.
    Nvme,
}

/// Model of a network card.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum CardModel {
    /// virtio-net.
    #[default]
    Virtio,
    /// Intel's 82574L.
    E1000e,
}

/// Kind of a device that firmware boots from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum BootDevice {
    /// The VM's own disk.
    #[default]
    Disk,
    /// The CD drives, in their order.
    Cd,
}

/// UUID of a machine, with its bytes in the order of its text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SystemUuid(pub [u8; 16]);

impl CdDrive {
    /// Describes a drive.
    pub fn new(image: Option<ImageName>) -> Self {
        Self { image }
    }
}

impl DiskBus {
    /// Returns true if a guest needs a virtio driver for it. Only such a guest can get and lose volumes while it runs.
    pub fn is_virtio(self) -> bool {
        matches!(self, Self::Virtio | Self::Scsi)
    }
}

impl Hardware {
    /// Returns the names of the images in the CD drives.
    pub fn cd_images(&self) -> impl Iterator<Item = &ImageName> {
        self.cds.iter().filter_map(|drive| drive.image.as_ref())
    }

    /// Returns true if the VM needs UEFI firmware with Secure Boot and its keys.
    pub(crate) fn needs_secure_firmware(&self) -> bool {
        self.secure_boot == Some(true)
    }

    /// Gives values to the properties that a definition leaves open. `present` is the hardware of an existing VM.
    pub(crate) fn complete(&mut self, present: Option<&Self>, level: FeatureLevel) {
        if let Some(present) = present {
            self.balloon = self.balloon.or(present.balloon);
            self.secure_boot = self.secure_boot.or(present.secure_boot);
        } else if level >= FeatureLevel::THIRD {
            self.balloon.get_or_insert(true);
        }
    }

    /// Returns a warning if changing `property` to its value in this hardware makes an already booted guest lose data.
    pub(crate) fn loss_by(&self, property: &str) -> Option<&'static str> {
        let replaces_variables = property == "hardware.secure_boot" && self.needs_secure_firmware();
        replaces_variables
            .then_some("UEFI variables without keys are replaced, with their boot entries")
    }

    /// Lists all properties, for the comparison of two definitions.
    pub(super) fn properties(&self) -> Vec<Property> {
        use Applies::{NextStart, Now};

        let Self {
            disk_bus,
            cds,
            boot,
            uuid,
            tpm,
            secure_boot,
            local_time,
            hyperv,
            balloon,
            huge_pages,
            nested,
            disk_bandwidth,
            disk_iops,
            watchdog,
            devices,
        } = self;
        let cds = cds
            .iter()
            .map(|drive| drive.image.as_ref().map_or("empty", |image| image.as_str()));
        vec![
            Property::new("hardware.disk_bus", NextStart, [disk_bus]),
            Property::new("hardware.cds", Now, cds),
            Property::new("hardware.boot", NextStart, [boot]),
            Property::new("hardware.uuid", NextStart, uuid),
            Property::new("hardware.tpm", NextStart, [tpm]),
            Property::new("hardware.secure_boot", NextStart, secure_boot),
            Property::new("hardware.local_time", NextStart, [local_time]),
            Property::new("hardware.hyperv", NextStart, [hyperv]),
            Property::new("hardware.balloon", NextStart, balloon),
            Property::new("hardware.huge_pages", NextStart, [huge_pages]),
            Property::new("hardware.nested", NextStart, nested),
            Property::new("hardware.watchdog", NextStart, [watchdog]),
            Property::new("hardware.devices", Now, devices),
            Property::new("hardware.disk_bandwidth", Now, disk_bandwidth),
            Property::new("hardware.disk_iops", Now, disk_iops),
        ]
    }
}

impl VmDefinition {
    /// Sets what Windows 11 requires, with devices for which its installer has drivers.
    pub fn equip_for_windows(&mut self) {
        let hardware = &mut self.hardware;
        hardware.disk_bus = DiskBus::Sata;
        hardware.tpm = true;
        hardware.secure_boot = Some(true);
        hardware.local_time = true;
        hardware.hyperv = true;
        hardware.balloon = Some(false);
        self.firmware = Some(Firmware::Uefi);
        self.screen = true;
        self.first_boot.enabled = false;
        self.first_boot.login = false;
        self.network_cards
            .iter_mut()
            .for_each(|card| card.model = CardModel::E1000e);
    }

    /// Checks the hardware. The texts must stay as they were released, because the state stores them.
    pub(crate) fn check_hardware(&self) -> Checked {
        let hardware = &self.hardware;
        at_most("CD drives", hardware.cds.len(), limits::CDS_MAX)?;
        at_most(
            "devices",
            hardware.devices.len(),
            limits::DEVICES_PER_VM_MAX,
        )?;
        let suspends = self.on_host_shutdown == OnHostShutdown::Suspend;

        if hardware.needs_secure_firmware() && self.firmware == Some(Firmware::Bios) {
            return Err(VmRefusal::SecureBootNeedsUefi.into());
        }
        if hardware.tpm && self.disks.is_empty() {
            return Err(VmRefusal::TpmNeedsDisk.into());
        }
        if hardware.huge_pages && !self.memory.0.is_multiple_of(2) {
            return Err(VmRefusal::HugePagesNeedEvenMemory.into());
        }
        if suspends && hardware.disk_bus == DiskBus::Nvme {
            return Err(VmRefusal::NvmeCannotSuspend.into());
        }
        if suspends && !hardware.devices.is_empty() {
            return Err(VmRefusal::DeviceCannotSuspend.into());
        }
        if hardware.disk_iops == Some(0) {
            return Err(VmRefusal::IopsAreZero.into());
        }
        if let Some(bandwidth) = hardware.disk_bandwidth
            && !(1..=BANDWIDTH_MIB_MAX).contains(&bandwidth.0)
        {
            return Err(VmRefusal::BandwidthOutOfRange.into());
        }
        Ok(())
    }

    /// Returns true if a property has a value that only a VM with firmware can have.
    pub(crate) fn chooses_firmware(&self) -> bool {
        self.firmware.is_some() || self.hardware.secure_boot.is_some()
    }

    /// Returns true if the VM has hardware that only the standard PC can have.
    pub(crate) fn needs_pc(&self) -> bool {
        let Hardware {
            disk_bus,
            cds,
            tpm,
            huge_pages,
            watchdog,
            devices,
            ..
        } = &self.hardware;
        let has_pci_card = self
            .network_cards
            .iter()
            .any(|card| card.model != CardModel::Virtio);
        self.screen
            || !disk_bus.is_virtio()
            || !cds.is_empty()
            || *tpm
            || *huge_pages
            || *watchdog
            || !devices.is_empty()
            || has_pci_card
    }
}

impl Text for DiskBus {
    const EXPECTED: &str = "virtio, scsi, sata or nvme";

    fn parse(text: &str) -> Result<Self, String> {
        text::one_of([Self::Virtio, Self::Scsi, Self::Sata, Self::Nvme], text)
    }

    fn text(&self) -> String {
        match self {
            Self::Virtio => "virtio",
            Self::Scsi => "scsi",
            Self::Sata => "sata",
            Self::Nvme => "nvme",
        }
        .to_owned()
    }
}

impl Text for CardModel {
    const EXPECTED: &str = "virtio or e1000e";

    fn parse(text: &str) -> Result<Self, String> {
        text::one_of([Self::Virtio, Self::E1000e], text)
    }

    fn text(&self) -> String {
        if *self == Self::Virtio {
            "virtio"
        } else {
            "e1000e"
        }
        .to_owned()
    }
}

impl Text for BootDevice {
    const EXPECTED: &str = "disk or cd";

    fn parse(text: &str) -> Result<Self, String> {
        text::one_of([Self::Disk, Self::Cd], text)
    }

    fn text(&self) -> String {
        if *self == Self::Disk { "disk" } else { "cd" }.to_owned()
    }
}

impl Text for SystemUuid {
    const EXPECTED: &str = "a UUID such as 8f4e1c52-7a3b-4d09-9c61-2b5e0d7a4f13";

    fn parse(text: &str) -> Result<Self, String> {
        let digits = text.trim_matches(['{', '}']).replace(['-', ' '], "");
        let bytes = HEXLOWER_PERMISSIVE
            .decode(digits.as_bytes())
            .ok()
            .and_then(|bytes| bytes.try_into().ok());
        bytes
            .map(Self)
            .ok_or_else(|| format!("{:?} is not {}", shortened(text), Self::EXPECTED))
    }

    fn text(&self) -> String {
        [0..4, 4..6, 6..8, 8..10, 10..16]
            .map(|group| HEXLOWER.encode(&self.0[group]))
            .join("-")
    }
}

traits_from_text!(DiskBus, CardModel, BootDevice, SystemUuid);
