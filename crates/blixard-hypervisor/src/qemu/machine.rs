//! Machine record: the exact virtual hardware of one run.
//!
//! The driver chooses the hardware once, from the launch and this host, and stores it in the VM's folder. A hot plug
//! updates it. It names no file and no port of the host, so it gives the same hardware on any host that has its machine
//! type.

use std::collections::BTreeMap;
use std::io;

use blixard_core::{Architecture, BootDevice, CardModel, DiskBus, PciAddress};
use serde::{Deserialize, Serialize};

use super::cpu;
use crate::driver::GuestError;
use crate::folder::{Folder, MACHINE_FILE, read_record, write_record};
use crate::launch::{Launch, Volume};
use crate::observed::Accelerator;
use crate::passthrough::PciNeeds;
use crate::qmp::commands::{CpuAddress, ScsiDisk};

/// Machine type without firmware and PCI, for kernels that are started directly. QEMU has no versions of it.
pub(super) const MICROVM: &str = "microvm";
/// QEMU's alias of the newest version of the standard PC.
pub(super) const Q35: &str = "q35";
/// QEMU's alias of the newest machine for ARM guests. The name of each version begins with it, as in `virt-10.0`.
pub(super) const VIRT: &str = "virt";

/// Least memory of a guest that gets room to grow. Linux sets 64 MiB aside when it may get memory above 4 GiB.
const ROOM_FROM_MIB: u64 = 1024;
/// Most CPUs that there is room for. Linux sets memory aside for each.
const VCPUS_MAX: u32 = 64;
/// Most memory that there is room for, and the bits of an address that it needs together with the PCI devices.
const MEMORY_MIB_MAX: u64 = 256 << 10;
const ADDRESS_BITS_MIN: u32 = 39;
/// Number of times that memory can be added.
const MEMORY_SLOTS: u32 = 16;
/// Memory that is added to an emulated guest whose writes a migration by QEMU before 9.0 could miss. The bug needs a
/// memory size that is a multiple of 256 KiB. With any other size, QEMU checks each page by itself.
const PADDING_KIB: u64 = 64;

/// Facts about the host that the hardware depends on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Host {
    /// Architecture of its guests.
    pub(super) architecture: Architecture,
    pub(super) accelerator: Accelerator,
    /// Frequency of this host's time stamp counter, if it is known.
    pub(super) tsc_khz: Option<u64>,
    /// Newest version of the standard machine, such as `pc-q35-10.0` or `virt-10.0`.
    pub(super) pc_type: String,
    pub(super) has_microvm: bool,
    /// True when QEMU can show a screen by VNC.
    pub(super) has_vnc: bool,
    /// True when a migration by its QEMU can miss writes of an emulated guest.
    pub(super) misses_emulated_writes: bool,
    /// True when an emulated guest of its QEMU must not use BMI2.
    pub(super) has_faulty_bmi2: bool,
    pub(super) room: Room,
    /// True when its QEMU lacks the module with the video card.
    pub(super) lacks_video_card: bool,
    /// CPU model that its QEMU has for emulated ARM guests.
    pub(super) emulated_arm_cpu: Option<String>,
    /// Addresses that the PCI devices of the launch need.
    pub(super) pci_needs: PciNeeds,
    /// Versioned names of CPU models, by their plain names.
    pub(super) cpu_aliases: BTreeMap<String, String>,
}

/// Size up to which guests can grow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Room {
    pub(super) vcpus: u32,
    pub(super) memory_mib: u64,
}

impl Room {
    /// Returns the room on a host of this size, whose CPUs are described by the text of `/proc/cpuinfo`.
    pub(super) fn on_host(cores: u32, memory_mib: u64, cpuinfo: &str) -> Self {
        let memory_mib = if cpu::address_bits(cpuinfo) >= ADDRESS_BITS_MIN {
            memory_mib.min(MEMORY_MIB_MAX)
        } else {
            0
        };
        Self {
            vcpus: cores.min(VCPUS_MAX),
            memory_mib,
        }
    }
}

/// Virtual hardware of one run. A new field needs `#[serde(default)]`, because guests outlive an upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Machine {
    /// QEMU's name of the machine type, with its version.
    pub(super) machine_type: String,
    pub(super) accelerator: Accelerator,
    /// QEMU's name of the CPU model, with its features.
    pub(super) cpu: String,
    /// CPUs at the start of the run.
    pub(super) vcpus: u32,
    /// Number up to which CPUs can be added, if they can.
    pub(super) vcpus_max: Option<u32>,
    /// Memory at the start of the run.
    pub(super) memory_mib: u64,
    pub(super) memory_room: Option<MemoryRoom>,
    pub(super) uuid: Option<[u8; 16]>,
    pub(super) has_uefi: bool,
    /// Complete arguments of a kernel that is started directly. Without them, the firmware starts a boot loader.
    pub(super) kernel_arguments: Option<String>,
    /// Devices in the order of their addresses.
    pub(super) devices: Vec<Device>,
    /// CPUs that were added during the run.
    pub(super) plugged_cpus: Vec<PluggedCpu>,
    /// Memory that was added during the run.
    pub(super) dimms: Vec<Dimm>,
    #[serde(default)]
    pub(super) volumes: Vec<PluggedVolume>,
    #[serde(default)]
    pub(super) disk_bus: DiskBus,
    /// Queues of each virtio disk and controller. Without a value, QEMU's default.
    #[serde(default)]
    pub(super) disk_queues: Option<u32>,
    #[serde(default)]
    pub(super) boots_cd_first: bool,
    #[serde(default)]
    pub(super) has_secure_boot: bool,
    #[serde(default)]
    pub(super) has_local_time: bool,
    #[serde(default)]
    pub(super) has_huge_pages: bool,
    /// True for a microvm with a hardware clock under KVM. QEMU leaves it out by default, and Linux waits for one.
    #[serde(default)]
    pub(super) has_rtc: bool,
    /// True if virtio cards lack the features that depend on the host's kernel, so that any host can continue the guest.
    #[serde(default)]
    pub(super) has_portable_cards: bool,
    /// Read-only disks that the guest has got from servers during the run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) served_disks: Vec<PluggedVolume>,
    /// Memory beyond `memory_mib`: `PADDING_KIB` or 0.
    #[serde(default)]
    pub(super) padding_kib: u64,
    /// Addresses above 4 GiB that UEFI has to leave for PCI devices of the host, if its default is too small.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) pci_window_mib: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PluggedVolume {
    pub(super) id: String,
    pub(super) serial: String,
    /// Logical unit on the SCSI controller's first target, or the position on another bus.
    pub(super) lun: u8,
}

impl PluggedVolume {
    pub(super) fn new(volume: &Volume, lun: u8) -> Self {
        Self {
            id: volume.id.clone(),
            serial: volume.serial.clone(),
            lun,
        }
    }

    /// Returns the id of the volume's device in QEMU. Its block node has the same name until a change of pool: see
    /// `nodes.rs`.
    pub(super) fn node(&self) -> String {
        volume_node_name(self.lun)
    }

    pub(super) fn device(&self) -> ScsiDisk {
        let id = self.node();
        let serial = self.serial.clone();
        let lun = self.lun;
        ScsiDisk {
            driver: "scsi-hd",
            drive: id.clone(),
            id,
            target: 0,
            lun,
            device_id: serial.clone(),
            serial,
        }
    }
}

pub(super) fn volume_node_name(lun: u8) -> String {
    format!("volume{lun}")
}

/// Room for DIMMs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MemoryRoom {
    pub(super) slots: u32,
    /// Limit of all memory of the guest.
    pub(super) max_mib: u64,
}

/// Device of a machine. An `index` is a position in a list of the [`Launch`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "device", rename_all = "snake_case")]
pub(super) enum Device {
    Disk {
        index: usize,
        is_boot_disk: bool,
    },
    SeedDisk,
    NetworkCard {
        index: usize,
        mac: [u8; 6],
        #[serde(default)]
        model: CardModel,
    },
    RandomSource,
    /// Serial controller with the port of the guest agent.
    AgentChannel,
    Cdrom {
        #[serde(default)]
        index: usize,
    },
    VideoCard {
        has_vnc: bool,
    },
    /// USB controller with a tablet, and on ARM with a keyboard.
    Tablet,
    /// Device through which the guest reports a panic. QEMU then ends.
    Panic,
    /// Controller of the volumes. The root bus of a PC and a microvm cannot get other disks while they run.
    ScsiController,
    /// The volumes on SATA or NVMe.
    Volumes,
    /// Balloon with free page reporting.
    Balloon,
    Tpm,
    /// Watchdog of Intel's 6300ESB. When it expires, QEMU stops the guest.
    Watchdog,
    /// Controller for USB devices of the host. The root bus cannot get one while the guest runs.
    UsbController,
    /// Root port with the functions of one slot of the host.
    HostSlot {
        index: usize,
        functions: Vec<PciAddress>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PluggedCpu {
    /// QEMU's device type.
    pub(super) driver: String,
    pub(super) address: CpuAddress,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Dimm {
    /// Id of the memory backend. A migration finds the memory by it.
    pub(super) backend: String,
    pub(super) bytes: u64,
    pub(super) slot: u32,
    /// Physical address in the guest.
    pub(super) address: u64,
}

impl Machine {
    /// Chooses the hardware for a launch on a host.
    pub(super) fn new(launch: &Launch, host: &Host) -> Self {
        let hardware = &launch.hardware;
        let is_arm = host.architecture.is_arm();
        let is_microvm =
            !is_arm && launch.kernel.is_some() && host.has_microvm && !needs_pc(launch);
        let has_kvm = host.accelerator == Accelerator::Kvm;

        // ARM's machine cannot get more CPUs while it runs.
        let mut room = if !is_microvm && !is_arm && launch.memory_mib >= ROOM_FROM_MIB {
            host.room
        } else {
            Room::default()
        };
        if hardware.huge_pages {
            room.memory_mib = 0;
        }
        let luns = first_lun(hardware.disk_bus)..;

        // A guest with a machine type that QEMU before 9.0 has may migrate to such a QEMU, and from there again.
        let may_reach_old_qemu =
            !is_microvm && launch.machine_type.as_deref().is_some_and(is_before_9_0);
        let needs_padding =
            (host.misses_emulated_writes || may_reach_old_qemu) && !has_kvm && !hardware.huge_pages;
        let machine_type = if is_microvm {
            MICROVM
        } else {
            launch.machine_type.as_ref().unwrap_or(&host.pc_type)
        };
        let pci_window_mib = if launch.uefi && !is_arm {
            host.pci_needs.window_mib
        } else {
            None
        };

        Self {
            machine_type: machine_type.to_owned(),
            accelerator: host.accelerator,
            cpu: cpu_argument(launch, host),
            vcpus: launch.vcpus,
            // Without KVM, Linux 6.12 ignores the room for CPUs.
            vcpus_max: (room.vcpus > launch.vcpus && has_kvm).then_some(room.vcpus),
            // With exactly 2 GiB, a microvm gets its initial ramdisk at the very end of the memory, where the firmware
            // overwrites it. With other sizes, QEMU's loader moves it.
            memory_mib: if is_microvm && launch.memory_mib == 2048 {
                2047
            } else {
                launch.memory_mib
            },
            memory_room: (room.memory_mib > launch.memory_mib).then_some(MemoryRoom {
                slots: MEMORY_SLOTS,
                max_mib: room.memory_mib,
            }),
            uuid: launch.uuid,
            has_uefi: launch.uefi,
            kernel_arguments: launch
                .kernel
                .as_ref()
                .map(|kernel| kernel_arguments(&kernel.cmdline, host)),
            devices: devices(launch, host, is_microvm),
            plugged_cpus: vec![],
            dimms: vec![],
            volumes: launch
                .volumes
                .iter()
                .zip(luns)
                .map(|(volume, lun)| PluggedVolume::new(volume, lun))
                .collect(),
            disk_bus: hardware.disk_bus,
            disk_queues: Some(launch.vcpus),
            boots_cd_first: hardware.boot == BootDevice::Cd,
            has_secure_boot: launch.uefi && hardware.secure_boot == Some(true),
            has_local_time: hardware.local_time,
            has_huge_pages: hardware.huge_pages,
            has_rtc: is_microvm && has_kvm && hardware.rtc,
            has_portable_cards: true,
            served_disks: Vec::new(),
            padding_kib: if needs_padding { PADDING_KIB } else { 0 },
            pci_window_mib,
        }
    }

    /// Refuses a live migration in which a QEMU would miss writes to the memory.
    pub(super) fn check_writes_are_tracked(
        &self,
        misses_emulated_writes: bool,
    ) -> Result<(), GuestError> {
        if self.accelerator != Accelerator::Tcg {
            return Ok(());
        }
        // With DIMMs, QEMU 10.0 resets the dirty bits of the wrong memory. It may miss writes, or abort.
        if !self.dimms.is_empty() {
            return Err(GuestError::NeedsRestart(
                "without KVM, QEMU cannot move memory that was added to the guest",
            ));
        }
        if !misses_emulated_writes || self.padding_kib > 0 {
            return Ok(());
        }
        if self.has_huge_pages {
            let reason = "without KVM, QEMU before 9.0 cannot move huge pages: add --cold";
            return Err(io::Error::other(reason).into());
        }
        Err(GuestError::NeedsRestart(
            "without KVM, QEMU before 9.0 cannot move a guest that an earlier release of Blixard has started",
        ))
    }

    pub(super) fn is_microvm(&self) -> bool {
        self.machine_type == MICROVM
    }

    pub(super) fn is_arm(&self) -> bool {
        self.machine_type.starts_with(VIRT)
    }

    /// Reads the record of the last run. Returns `None` if a release without machine records has launched that run.
    pub(super) fn read(folder: &Folder) -> io::Result<Option<Self>> {
        // Such a release leaves the record of an earlier run in the folder.
        let plan = folder.plan().map_err(io::Error::other)?;
        if !plan.is_some_and(|plan| plan.has_machine_record) {
            return Ok(None);
        }
        read_record(&folder.path().join(MACHINE_FILE))
    }

    pub(super) fn write(&self, folder: &Folder) -> io::Result<()> {
        write_record(&folder.path().join(MACHINE_FILE), self)
    }
}

/// Returns QEMU's alias of the newest standard machine of an architecture.
pub(super) fn family(architecture: Architecture) -> &'static str {
    if architecture.is_arm() { VIRT } else { Q35 }
}

/// Returns true if a name is that of a machine type which guests of an architecture get.
pub(super) fn is_type_for(architecture: Architecture, name: &str) -> bool {
    if architecture.is_arm() {
        name.starts_with("virt-")
    } else {
        name == MICROVM || name.starts_with("pc-q35-")
    }
}

/// Returns true for a machine type that a QEMU before 9.0 has, such as `pc-q35-7.2`.
fn is_before_9_0(machine_type: &str) -> bool {
    let Some(major) = machine_type.rsplit(['-', '.']).nth(1) else {
        return false;
    };
    major.parse::<u32>().is_ok_and(|major| major < 9)
}

/// Returns the logical unit of the first volume. On the bus `scsi`, the VM's own disk comes before it.
pub(super) fn first_lun(bus: DiskBus) -> u8 {
    (bus == DiskBus::Scsi).into()
}

/// Returns the value of `-cpu`. A model that a user has chosen keeps all its features.
fn cpu_argument(launch: &Launch, host: &Host) -> String {
    if host.architecture.is_arm() {
        return cpu::argument_for_arm(launch, host.accelerator, host.emulated_arm_cpu.as_deref());
    }
    let mut argument = cpu::argument(launch, host.accelerator, &host.cpu_aliases);
    let is_emulated = host.accelerator != Accelerator::Kvm;
    if host.has_faulty_bmi2 && is_emulated && launch.cpu_model.is_none() {
        argument += ",bmi2=off";
    }
    // Without this limit, the guest would place devices at addresses that the IOMMU cannot map.
    if !is_emulated
        && let Some(bits) = host.pci_needs.address_bits
        && !argument.contains("host-phys-bits")
    {
        argument += &format!(",host-phys-bits=on,host-phys-bits-limit={bits}");
    }
    argument
}

/// Returns true if a launch has hardware that a microvm cannot have.
fn needs_pc(launch: &Launch) -> bool {
    let hardware = &launch.hardware;
    let has_pci_card = launch
        .network_cards
        .iter()
        .any(|card| card.model != CardModel::Virtio);
    let has_pc_device =
        !hardware.disk_bus.is_virtio() || !hardware.cds.is_empty() || hardware.tpm || has_pci_card;
    launch.screen
        || launch.uefi
        || hardware.huge_pages
        || hardware.watchdog
        || hardware.has_host_devices
        || has_pc_device
}

/// Lists the devices of a launch. Guests name their disks and network cards by addresses, which follow from this order.
/// So new devices go to the end.
fn devices(launch: &Launch, host: &Host, is_microvm: bool) -> Vec<Device> {
    let hardware = &launch.hardware;
    let has_boot_loader = launch.kernel.is_none();
    // ARM's machine has no controller for CD drives and no keyboard of its own.
    let is_arm = host.architecture.is_arm();
    let has_scsi_first = hardware.disk_bus == DiskBus::Scsi || is_arm;
    // GRUB's graphical terminal hangs or resets the machine if there is no video card.
    let has_video = (has_boot_loader || launch.screen) && !host.lacks_video_card;
    // A balloon cannot free huge pages, nor the memory of a guest with a PCI device of the host, which is locked.
    let can_return_memory = !hardware.huge_pages && hardware.pci_groups.is_empty();

    let mut devices = Vec::new();
    if has_scsi_first {
        devices.push(Device::ScsiController);
    }
    for index in 0..launch.disks.len() {
        devices.push(Device::Disk {
            index,
            is_boot_disk: has_boot_loader && index == 0,
        });
    }
    if launch.seed.is_some() {
        devices.push(Device::SeedDisk);
    }
    for (index, card) in launch.network_cards.iter().enumerate() {
        devices.push(Device::NetworkCard {
            index,
            mac: card.mac,
            model: card.model,
        });
    }
    devices.extend([Device::RandomSource, Device::AgentChannel]);
    devices.extend((0..launch.cd_drives().len()).map(|index| Device::Cdrom { index }));

    if has_video {
        devices.push(Device::VideoCard {
            has_vnc: host.has_vnc,
        });
    }
    if launch.screen || (is_arm && has_video) {
        devices.push(Device::Tablet);
    }
    if !is_microvm {
        devices.push(Device::Panic);
    }
    if hardware.disk_bus == DiskBus::Virtio && !has_scsi_first {
        devices.push(Device::ScsiController);
    }
    if hardware.balloon && can_return_memory {
        devices.push(Device::Balloon);
    }
    if !hardware.disk_bus.is_virtio() {
        devices.push(Device::Volumes);
    }
    if hardware.tpm {
        devices.push(Device::Tpm);
    }
    if hardware.watchdog {
        devices.push(Device::Watchdog);
    }
    if hardware.usb_controller && !is_microvm {
        devices.push(Device::UsbController);
    }

    // Functions that share a slot on the host share one in the guest. The driver of a video card expects the card's
    // sound function in the same slot.
    let addresses = Vec::from_iter(
        hardware
            .pci_groups
            .iter()
            .flat_map(|group| group.keys().cloned()),
    );
    let slots = addresses.chunk_by(|one, next| slot_of(one) == slot_of(next));
    for (index, functions) in slots.enumerate() {
        devices.push(Device::HostSlot {
            index,
            functions: functions.to_vec(),
        });
    }
    devices
}

/// Returns a PCI address without its function.
fn slot_of(address: &PciAddress) -> Option<&str> {
    address.as_str().split('.').next()
}

/// Adds the kernel arguments that the machine needs to the user's, unless the user has set them.
fn kernel_arguments(cmdline: &str, host: &Host) -> String {
    let mut arguments: Vec<String> = cmdline.split_whitespace().map(str::to_owned).collect();
    // Arguments after a double dash are for the init program instead of the kernel.
    let kernel_end = arguments
        .iter()
        .position(|argument| argument == "--")
        .unwrap_or(arguments.len());
    let for_init = arguments.split_off(kernel_end);

    let is_arm = host.architecture.is_arm();
    let console = if is_arm { "ttyAMA0" } else { "ttyS0" };
    let mut wanted = vec![
        ("console=", format!("console={console}")),
        ("panic=", "panic=-1".into()),
    ];
    if !is_arm {
        // A microvm has no reset line, so the kernel resets it with a triple fault.
        wanted.push(("reboot=", "reboot=t".into()));
    }
    if let (Accelerator::Tcg, Some(khz)) = (host.accelerator, host.tsc_khz) {
        // The machine has one slow timer. On a busy host, a kernel that calibrates the time stamp counter (TSC) against
        // that timer never finishes. Without `tsc=reliable`, the guest distrusts the TSC, and its clock falls behind.
        wanted.push(("tsc_early_khz=", format!("tsc_early_khz={khz}")));
        wanted.push(("tsc=", "tsc=reliable".into()));
    }

    for (key, argument) in wanted {
        if !arguments.iter().any(|named| named.starts_with(key)) {
            arguments.push(argument);
        }
    }
    arguments.extend(for_init);
    arguments.join(" ")
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::launch::tests::sample;

    pub(in crate::qemu) fn host(accelerator: Accelerator) -> Host {
        Host {
            architecture: Architecture::Amd64,
            accelerator,
            tsc_khz: Some(2_596_134),
            pc_type: "pc-q35-7.2".into(),
            has_microvm: true,
            has_vnc: true,
            misses_emulated_writes: false,
            has_faulty_bmi2: false,
            cpu_aliases: BTreeMap::new(),
            lacks_video_card: false,
            emulated_arm_cpu: None,
            pci_needs: PciNeeds::default(),
            room: Room {
                vcpus: 8,
                memory_mib: 16_000,
            },
        }
    }

    #[test]
    fn only_larger_guests_on_a_pc_get_room_to_grow() {
        let size = |vcpus, memory_mib, accelerator, has_microvm| {
            let host = Host {
                has_microvm,
                ..host(accelerator)
            };
            let machine = Machine::new(
                &Launch {
                    vcpus,
                    memory_mib,
                    ..sample()
                },
                &host,
            );
            (
                machine.vcpus_max,
                machine.memory_mib,
                machine.memory_room.map(|room| room.max_mib),
            )
        };
        assert_eq!(
            size(1, 1024, Accelerator::Kvm, false),
            (Some(8), 1024, Some(16_000))
        );
        assert_eq!(
            size(1, 1024, Accelerator::Tcg, false),
            (None, 1024, Some(16_000))
        );
        assert_eq!(
            size(12, 16_000, Accelerator::Kvm, false),
            (None, 16_000, None)
        );
        assert_eq!(size(1, 1023, Accelerator::Kvm, false), (None, 1023, None));
        assert_eq!(size(1, 1024, Accelerator::Kvm, true), (None, 1024, None));
        assert_eq!(
            size(1, 2048, Accelerator::Kvm, true).1,
            2047,
            "the firmware would overwrite the initial ramdisk"
        );
    }

    #[test]
    fn room_for_memory_needs_long_addresses() {
        let room = |bits: &str| {
            Room::on_host(
                96,
                1 << 20,
                &format!("fpu\t: yes\naddress sizes\t: {bits}\n"),
            )
        };
        assert_eq!(
            room("39 bits physical, 48 bits virtual"),
            Room {
                vcpus: 64,
                memory_mib: 256 << 10
            }
        );
        assert_eq!(
            [
                room("36 bits physical, 48 bits virtual").memory_mib,
                room("").memory_mib
            ],
            [0, 0]
        );
    }

    #[test]
    fn kernel_arguments_of_the_user_take_precedence() {
        let kvm = &host(Accelerator::Kvm);
        let tcg = host(Accelerator::Tcg);
        assert_eq!(kernel_arguments("", kvm), "console=ttyS0 panic=-1 reboot=t");
        assert_eq!(
            kernel_arguments("console=ttyS0 panic=0", kvm),
            "console=ttyS0 panic=0 reboot=t"
        );
        assert_eq!(
            kernel_arguments("reboot=k -- panic=5", kvm),
            "reboot=k console=ttyS0 panic=-1 -- panic=5"
        );
        let ours = "console=ttyS0 panic=-1 reboot=t tsc_early_khz=2596134 tsc=reliable";
        assert_eq!(kernel_arguments(" quiet  ", &tcg), format!("quiet {ours}"));
        assert_eq!(
            kernel_arguments(
                "",
                &Host {
                    tsc_khz: None,
                    ..tcg
                }
            ),
            "console=ttyS0 panic=-1 reboot=t"
        );
    }

    #[test]
    fn an_arm_guest_gets_what_the_qemu_of_its_host_has() {
        let mut launch = sample();
        launch.kernel = None;
        let mut host = host(Accelerator::Tcg);
        host.architecture = Architecture::Arm64;
        let has_video = |machine: &Machine| {
            machine
                .devices
                .iter()
                .any(|device| matches!(device, Device::VideoCard { .. }))
        };
        assert!(has_video(&Machine::new(&launch, &host)));

        host.lacks_video_card = true;
        host.emulated_arm_cpu = Some("cortex-a57".to_owned());
        let machine = Machine::new(&launch, &host);
        assert!(!has_video(&machine));
        assert_eq!(machine.cpu, "cortex-a57");
    }

    #[test]
    fn a_large_pci_device_gets_its_window_within_the_reach_of_the_iommu() {
        let mut launch = sample();
        launch.uefi = true;
        let mut host = host(Accelerator::Kvm);
        host.pci_needs = PciNeeds {
            window_mib: Some(65_536),
            address_bits: Some(39),
        };

        let machine = Machine::new(&launch, &host);
        assert_eq!(machine.pci_window_mib, Some(65_536));
        assert_eq!(
            machine.cpu,
            "host,host-phys-bits=on,host-phys-bits-limit=39"
        );
    }
}
