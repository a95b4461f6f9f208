//! Reads VMs of other hypervisors: their hardware from a description, and their disks from the files that it names.
//!
//! No setting is dropped silently. The reader of a format does one of three things with each element or key: it keeps
//! the setting, it lists the setting in `not_kept` (`lose`), or it ignores a setting that no guest can notice
//! (`dismiss`). Every setting that the reader has never looked at is listed in `not_kept` too.

mod files;
mod host_devices;
mod libvirt;
mod ovf;
mod proxmox;
mod settings;
#[cfg(test)]
mod tests;
mod vmx;
mod xml;

use blixard_core::limits::VOLUMES_PER_VM_MAX;
use blixard_core::{CardModel, DiskBus, Firmware, Hardware, MacAddress};

pub use files::ForeignFiles;

/// Most properties that are listed as not kept, and the last line of a longer list.
const NOTES_MAX: usize = 128;
const FURTHER_NOTES: &str = "further settings, which are too many to list";
/// Losses that several formats have.
const SHARED_FOLDERS: &str = "the folders that the host shares";
const SOUND_CARD: &str = "the sound card";
const TOPOLOGY: &str = "its sockets and cores: it keeps only the number of its processors";
const HUGE_PAGES: &str = "huge pages: reserve them on the host, and add --huge-pages";

/// VM of another hypervisor, with the hardware that replaces its own.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct ForeignVm {
    /// Name of the description's format.
    pub format: &'static str,
    /// Name of the VM, which may be any text.
    pub name: Option<String>,
    /// Number of CPUs.
    pub vcpus: Option<u32>,
    /// Size of the memory.
    pub memory_mib: Option<u64>,
    /// Firmware, if the format has a way to name it.
    pub firmware: Option<Firmware>,
    /// Devices that the guest has drivers for.
    pub hardware: Hardware,
    /// Network cards in their order.
    pub cards: Vec<ForeignCard>,
    /// Disks, at least one. The first one boots.
    pub disks: Vec<ForeignDisk>,
    /// Properties that the VM loses, each with advice.
    pub not_kept: Vec<String>,
    /// True if the description says which disk boots.
    has_boot_order: bool,
}

/// Network card of a [`ForeignVm`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ForeignCard {
    /// Hardware address, if the description has one.
    pub mac: Option<MacAddress>,
    /// Model that the guest has a driver for.
    pub model: CardModel,
}

/// Disk of a [`ForeignVm`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ForeignDisk {
    /// Name of its file; `None` for a disk that begins empty.
    pub file: Option<String>,
    /// Size, if the description has it.
    pub bytes: Option<u64>,
    /// True if the file has the bytes that the guest sees. Its content then never selects a format.
    is_raw: bool,
    /// True if the description names a block device, of which the file is a copy in any format.
    is_device: bool,
    /// Length of a file that is stored in chunks.
    chunked_bytes: Option<u64>,
    /// Bus here that is closest to the disk's controller in the old hypervisor.
    bus: DiskBus,
}

impl ForeignVm {
    /// Parses a description in any of the formats.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let text = &text.replace("\r\n", "\n").replace('\r', "\n");
        let mut vm = if text.trim_start().starts_with('<') {
            let root = xml::parse(text)?;
            let mut vm = match root.name.as_str() {
                "Envelope" => ovf::read(&root)?,
                "domain" => libvirt::read(&root)?,
                "VirtualBox" => {
                    return Err(
                        "it is a .vbox file; export the VM from VirtualBox as an OVA".to_owned(),
                    );
                }
                other => {
                    return Err(format!(
                        "its XML has the root {:?}, and is no OVF and no libvirt domain",
                        shortened(other)
                    ));
                }
            };
            for path in root.unread_paths() {
                vm.lose_setting(&path);
            }
            vm
        } else if vmx::is_one(text) {
            vmx::read(text)?
        } else if proxmox::is_one(text) {
            proxmox::read(text)?
        } else {
            return Err(
                "it is no OVA, OVF, .vmx, libvirt domain or configuration of a Proxmox VM; \
                        `blixard image import` takes a single disk"
                    .to_owned(),
            );
        };

        let Some(first) = vm.disks.iter().position(|disk| disk.file.is_some()) else {
            return Err(
                "it has no disk to boot from; `blixard vm create --cdrom` installs a system"
                    .to_owned(),
            );
        };
        if vm.disks.len() > VOLUMES_PER_VM_MAX + 1 {
            return Err(format!(
                "it has {} disks, and a VM can have {}",
                vm.disks.len(),
                VOLUMES_PER_VM_MAX + 1
            ));
        }
        vm.boot_from(first);
        if vm.hardware.tpm {
            vm.lose("the secrets in the TPM: suspend BitLocker before the move, or have its recovery key at hand");
        }
        if vm.firmware == Some(Firmware::Uefi) {
            vm.lose(
                "the UEFI variables: boot entries, and keys that were enrolled for Secure Boot",
            );
        } else {
            vm.hardware.secure_boot = None;
        }
        Ok(vm)
    }

    /// Makes a disk the first one. Its bus becomes that of all disks.
    fn boot_from(&mut self, index: usize) {
        self.disks[..=index].rotate_right(1);
        self.hardware.disk_bus = self.disks[0].bus;
    }

    /// Returns a note for each disk after the first that does not get the bus closest to its old controller. Those
    /// disks become volumes, whose bus follows from that of the boot disk.
    pub fn changed_buses(&self) -> Vec<String> {
        let new_bus = match self.hardware.disk_bus {
            DiskBus::Virtio => DiskBus::Scsi,
            bus => bus,
        };
        let mut changes = Vec::new();
        for (number, disk) in self.disks.iter().enumerate().skip(1) {
            let old_bus = disk.bus;
            if old_bus != new_bus {
                changes.push(format!(
                    "the bus of further disk {number}: {old_bus} becomes {new_bus}, so mount it by its UUID or label"
                ));
            }
        }
        changes
    }

    /// Adds a property that the imported VM loses to `not_kept`, unless it is already listed.
    fn lose(&mut self, what: impl Into<String>) {
        let mut what: String = what.into().chars().take(300).collect();
        if self.not_kept.len() >= NOTES_MAX {
            what = FURTHER_NOTES.to_owned();
        }
        if !self.not_kept.contains(&what) {
            self.not_kept.push(what);
        }
    }

    /// Lists a setting for which no reader has a better description.
    fn lose_setting(&mut self, name: &str) {
        self.lose(format!("the setting {}", shortened(name)));
    }

    /// Lists that the last card was without a link.
    fn lose_link_state(&mut self) {
        let number = self.cards.len();
        self.lose(format!(
            "that network card {number} is disconnected: it gets a link"
        ));
    }

    /// Lists the VLAN of the last card.
    fn lose_vlan(&mut self, tag: &str) {
        let number = self.cards.len();
        self.lose(format!(
            "VLAN {} of network card {number}: `blixard net create` makes a LAN with it",
            shortened(tag)
        ));
    }

    fn lose_serial_number(&mut self, serial: &str) {
        self.lose(format!(
            "the serial number {:?} of a disk: use the UUID of its file system in place of /dev/disk/by-id",
            shortened(serial)
        ));
    }

    fn lose_cd(&mut self, file: &str) {
        self.lose(format!("the CD {file:?}: `blixard vm cd insert` adds one"));
    }

    /// Adds a card of this model, with an address that may lack its colons.
    fn add_card(&mut self, model: &str, address: Option<&str>) {
        let address = address.filter(|address| !address.is_empty());
        let mac = address.and_then(|text| {
            let digits = text.replace([':', '-'], "");
            let pairs: Vec<_> = digits
                .as_bytes()
                .chunks(2)
                .map(String::from_utf8_lossy)
                .collect();
            pairs.join(":").parse().ok()
        });
        if let (Some(address), None) = (address, mac) {
            self.lose(format!(
                "the MAC address {address:?}, which is not valid for one card"
            ));
        }
        let is_virtio = model.to_lowercase().starts_with("virtio");
        self.cards.push(ForeignCard {
            mac,
            model: if is_virtio {
                CardModel::Virtio
            } else {
                CardModel::E1000e
            },
        });
    }

    fn set_uuid(&mut self, text: &str) {
        self.hardware.uuid = text.trim().parse().ok();
        if self.hardware.uuid.is_none() {
            self.lose(format!("the UUID {text:?}, which is not valid"));
        }
    }

    fn set_uefi(&mut self, is_uefi: bool) {
        self.firmware = Some(if is_uefi {
            Firmware::Uefi
        } else {
            Firmware::Bios
        });
    }

    /// Sets the hardware that Windows expects. A reader calls this when the description names Windows as the guest's
    /// system.
    fn expect_windows(&mut self) {
        self.hardware.local_time = true;
        self.hardware.hyperv = true;
        self.hardware.balloon = Some(false);
    }
}

/// Parses the number of a property.
fn number<T: std::str::FromStr>(what: &str, text: &str) -> Result<T, String> {
    text.trim().parse().map_err(|_| {
        format!(
            "its {what} is {:?}, which is no number that fits",
            shortened(text)
        )
    })
}

fn shortened(text: &str) -> String {
    text.chars().take(60).collect()
}

/// Returns an amount in bytes.
fn scaled(what: &str, amount: &str, unit_bytes: u64) -> Result<u64, String> {
    number::<u64>(what, amount)?
        .checked_mul(unit_bytes)
        .ok_or_else(|| format!("its {what} is too large"))
}

/// Decodes escapes of two hexadecimal digits after a mark, such as `%20`.
fn unescaped(text: &str, mark: char) -> String {
    let mut parts = text.split(mark);
    let mut bytes = Vec::from(parts.next().unwrap_or_default());
    for part in parts {
        let escape = part
            .split_at_checked(2)
            .and_then(|(hex, rest)| Some((u8::from_str_radix(hex, 16).ok()?, rest)));
        let (byte, rest) = escape.unwrap_or((mark as u8, part));
        bytes.push(byte);
        bytes.extend(rest.bytes());
    }
    String::from_utf8_lossy(&bytes).into_owned()
}
