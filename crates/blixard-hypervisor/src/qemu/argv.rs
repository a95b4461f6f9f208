//! Builds QEMU's command line from a machine record. The function is pure, and tests compare its results with the files
//! in `testdata/`.

mod cards;
mod disks;

use std::path::Path;

use blixard_core::SystemUuid;
use blixard_core::limits::DEVICES_PER_VM_MAX;

use super::drives::Drives;
use super::machine::{Device, Machine};
use crate::folder::{
    FIRST_FILE_FD, FileAccess, InheritedFile, MEMORY_FILE, Origin, SEED_FILE, VARIABLES_FILE,
};
use crate::launch::Launch;
use crate::observed::Accelerator;
use crate::qmp::Settling;
use crate::qmp::block::BlockNode;
use crate::qmp::drives::UncachedDisks;
use crate::sessions::AGENT_CHARDEV;
use crate::spec::{BaseDisk, DiskFormat, PortForward};
use crate::tpm::TPM_FD;

/// Name of the block node of the UEFI variables.
pub(super) const VARIABLES_NODE: &str = "variables0";
/// Object of the thread that serves the virtio disks.
pub(super) const IO_THREAD: &str = "iothread,id=io0";
/// Id of the controller for USB devices of the host.
pub(super) const USB_CONTROLLER: &str = "usb0";

/// Filter of system calls that denies all that it can.
pub(super) const SANDBOX: &str =
    "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny";

/// Parts of this host that a machine is connected to. They do not change the hardware that the guest sees.
#[derive(Clone, Copy)]
pub(super) struct Backends<'a> {
    /// Source of the VM's name, the paths of its images, and its published ports.
    pub(super) launch: &'a Launch,
    /// File of the UEFI firmware, for a machine that has it.
    pub(super) firmware: Option<&'a BaseDisk>,
    /// Folder with the folders of the volumes.
    pub(super) volumes: &'a Path,
    /// True when QEMU has an option to wait for the server of a disk at its start.
    pub(super) has_open_timeout: bool,
    pub(super) uses_io_uring: bool,
    /// True when disks may have an I/O thread. The guest does not see the thread, so the choice may differ between the
    /// hosts of a migration.
    pub(super) allows_io_thread: bool,
    /// True when the host has vhost-net. The guest does not see that either.
    pub(super) has_vhost: bool,
    /// Those properties of this QEMU's virtio cards that depend on the host's kernel.
    pub(super) kernel_dependent: &'a [String],
    pub(super) origin: Origin,
    /// Disks without a write cache, for a guest that continues.
    pub(super) uncached: Option<&'a UncachedDisks>,
}

/// Command line of QEMU, with the files that it inherits.
pub(super) struct CommandLine {
    pub(super) argv: Vec<String>,
    pub(super) files: Vec<InheritedFile>,
    /// Commands that switch a guest from the image server to the file, if it reads its base from a server.
    pub(super) settling: Option<Settling>,
    /// For each CD drive, the position of its image among the files.
    pub(super) cd_files: Vec<Option<u32>>,
    /// Descriptor numbers at which QEMU expects vhost-net, one for each card that uses it.
    pub(super) vhost_descriptors: Vec<i32>,
}

/// Returns QEMU's arguments and the files that it inherits. Its monitor is on descriptor 0 and its serial console on
/// descriptor 1; both are sockets. The listening sockets of the second monitor, of the guest agent and of the monitor
/// for events follow the files, and then the socket of the third monitor.
pub(super) fn command_line(machine: &Machine, backends: Backends<'_>) -> CommandLine {
    let drives = Drives {
        uses_io_uring: backends.uses_io_uring,
        ..Drives::default()
    };
    let mut builder = Builder {
        machine,
        backends,
        argv: vec![],
        drives,
        sata_disks: 0,
        cd_files: vec![],
        vhost_descriptors: vec![],
    };
    builder.board();
    builder.cpus_and_memory();
    builder.kernel();
    builder.firmware();
    builder.io_thread();
    builder.portable_cards();
    for device in &machine.devices {
        builder.device(device);
    }
    builder.plugged_hardware();
    builder.incoming();
    builder.process();

    let Builder {
        argv,
        drives: Drives {
            files, settling, ..
        },
        cd_files,
        vhost_descriptors,
        ..
    } = builder;
    CommandLine {
        argv,
        files,
        settling,
        cd_files,
        vhost_descriptors,
    }
}

struct Builder<'a> {
    machine: &'a Machine,
    backends: Backends<'a>,
    argv: Vec<String>,
    drives: Drives,
    /// Number of SATA disks so far.
    sata_disks: usize,
    cd_files: Vec<Option<u32>>,
    vhost_descriptors: Vec<i32>,
}

impl Builder<'_> {
    fn option(&mut self, name: &str, value: impl Into<String>) {
        self.argv.extend([format!("-{name}"), value.into()]);
    }

    /// Chooses between the value for a PC and that for ARM's machine.
    fn pc_or_arm(&self, pc: &'static str, arm: &'static str) -> &'static str {
        if self.machine.is_arm() { arm } else { pc }
    }

    fn blockdev(&mut self, node: &BlockNode) {
        self.option("blockdev", node.argument());
    }

    /// Adds a virtio device on the bus that the machine has. Each property begins with a comma.
    fn virtio(&mut self, kind: &str, properties: &str) {
        let bus = if self.machine.is_microvm() {
            "device"
        } else {
            "pci"
        };
        self.option("device", format!("virtio-{kind}-{bus}{properties}"));
    }

    /// Adds the machine type with its options.
    fn board(&mut self) {
        let machine = self.machine;
        let launch = self.backends.launch;
        self.option("name", launch.name.replace(',', ",,"));

        let mut board = machine.machine_type.clone();
        if machine.has_uefi {
            board += ",pflash0=firmware0,pflash1=variables0";
        }
        if machine.has_secure_boot {
            board += ",smm=on";
        }
        if machine.kernel_arguments.is_none() && !machine.is_arm() {
            // This makes the BIOS copy its text, and that of boot loaders, to the serial console. The screen still shows it.
            board += ",graphics=off";
        }
        if machine.has_huge_pages {
            board += ",memory-backend=huge0";
        }
        if machine.has_rtc {
            board += ",rtc=on";
        }
        self.option("machine", board);

        if machine.is_arm() {
            // KVM offers only the interrupt controller of its host. QEMU's default takes at most 8 CPUs.
            let has_kvm = machine.accelerator == Accelerator::Kvm;
            self.option(
                "machine",
                if has_kvm {
                    "gic-version=host"
                } else {
                    "gic-version=3"
                },
            );
        }
        // These two machine types default to the SMBIOS entry point of 64 bits, which Windows does not find with a
        // BIOS. Windows would then not see the VM's UUID.
        if !machine.has_uefi
            && ["pc-q35-8.1", "pc-q35-8.2"].contains(&machine.machine_type.as_str())
        {
            self.option("machine", "smbios-entry-point-type=32");
        }
        if machine.has_secure_boot {
            // With this property, only the firmware's code in SMM can write the variables.
            self.option("global", "driver=cfi.pflash01,property=secure,value=on");
            // Some builds of OVMF with SMM, such as Debian's of 2 MiB, hang without any output if the machine supports
            // S3 sleep.
            self.option("global", "ICH9-LPC.disable_s3=1");
        }
        if machine.has_huge_pages {
            let pages = "hugetlb=on,hugetlbsize=2M,prealloc=on";
            self.option(
                "object",
                format!(
                    "memory-backend-memfd,id=huge0,size={}M,{pages}",
                    machine.memory_mib
                ),
            );
        }
        if let Some(mib) = machine.pci_window_mib {
            self.option(
                "fw_cfg",
                format!("name=opt/ovmf/X-PciMmio64Mb,string={mib}"),
            );
        }
        if machine.has_local_time {
            self.option(
                "rtc",
                self.pc_or_arm("base=localtime,driftfix=slew", "base=localtime"),
            );
        }
        if let Some(uuid) = machine.uuid {
            self.option("uuid", SystemUuid(uuid).to_string());
        }
    }

    fn cpus_and_memory(&mut self) {
        let machine = self.machine;
        match machine.accelerator {
            Accelerator::Kvm => self.option("accel", "kvm"),
            // The buffer for translated code has 1 GiB by default. The boot of a distribution fills 80 MiB.
            Accelerator::Tcg | Accelerator::Fake => self.option("accel", "tcg,tb-size=96"),
        }
        self.option("cpu", &machine.cpu);

        let mut cpus = machine.vcpus.to_string();
        if let Some(max) = machine.vcpus_max {
            cpus += &format!(",maxcpus={max}");
        }
        self.option("smp", cpus);

        let mut memory = match machine.padding_kib {
            0 => format!("{}M", machine.memory_mib),
            padding_kib => format!(
                "{}K",
                (machine.memory_mib << 10).saturating_add(padding_kib)
            ),
        };
        if let Some(room) = machine.memory_room {
            memory += &format!(",slots={},maxmem={}M", room.slots, room.max_mib);
        }
        self.option("m", memory);
    }

    fn kernel(&mut self) {
        let (Some(arguments), Some(kernel)) =
            (&self.machine.kernel_arguments, &self.backends.launch.kernel)
        else {
            return;
        };
        let path = self.drives.reopen_path(&kernel.path);
        self.option("kernel", path);
        if let Some(initrd) = &kernel.initrd {
            let path = self.drives.reopen_path(initrd);
            self.option("initrd", path);
        }
        self.option("append", arguments);
    }

    fn firmware(&mut self) {
        let Some(firmware) = self.backends.firmware else {
            return;
        };
        let code = match firmware.format {
            DiskFormat::Raw => self.drives.raw_file(&firmware.path, true),
            DiskFormat::Qcow2 => self.drives.image(firmware),
        };
        let variables = self
            .drives
            .raw_file(Path::new(VARIABLES_FILE), false)
            .named(VARIABLES_NODE);
        self.blockdev(&code.named("firmware0"));
        self.blockdev(&variables);
    }

    fn device(&mut self, device: &Device) {
        match *device {
            Device::Disk {
                index,
                is_boot_disk,
            } => self.own_disk(index, is_boot_disk),
            Device::SeedDisk => {
                let node = self
                    .drives
                    .raw_file(Path::new(SEED_FILE), true)
                    .named("seed0");
                self.blockdev(&node);
                self.virtio("blk", ",drive=seed0");
            }
            Device::NetworkCard { index, mac, model } => self.card(index, mac, model),
            Device::RandomSource => self.virtio("rng", ""),
            Device::AgentChannel => {
                // Each further port costs the guest two queues at its boot.
                self.virtio("serial", ",max_ports=2");
                self.option(
                    "device",
                    format!("virtserialport,chardev={AGENT_CHARDEV},name=org.qemu.guest_agent.0"),
                );
            }
            Device::Cdrom { index } => self.cd_drive(index),
            Device::VideoCard { has_vnc } => {
                self.option("device", self.pc_or_arm("VGA", "virtio-gpu-pci"));
                if has_vnc {
                    // QEMU listens nowhere for viewers, and gets their connections through the monitor.
                    self.option("vnc", "none");
                }
            }
            Device::Tablet => {
                self.option("device", "qemu-xhci");
                self.option("device", "usb-tablet");
                if self.machine.is_arm() {
                    self.option("device", "usb-kbd");
                }
            }
            Device::Panic => self.option("device", self.pc_or_arm("pvpanic", "pvpanic-pci")),
            Device::ScsiController => self.scsi_controller(),
            Device::Volumes => self.volumes(),
            Device::Balloon => self.virtio("balloon", ",free-page-reporting=on"),
            Device::Watchdog => {
                self.option("device", "i6300esb");
                // The default action, a reset, would look like a regular reboot, and no user would learn of the
                // failure.
                self.option("watchdog-action", "pause");
            }
            Device::UsbController => {
                let ports = format!("p2={DEVICES_PER_VM_MAX},p3={DEVICES_PER_VM_MAX}");
                self.option("device", format!("qemu-xhci,id={USB_CONTROLLER},{ports}"));
            }
            Device::HostSlot {
                index,
                ref functions,
            } => {
                self.option(
                    "device",
                    format!("pcie-root-port,id=host{index},chassis={}", index + 1),
                );
                for (number, address) in functions.iter().enumerate() {
                    let place = format!("bus=host{index},addr=0.{number},multifunction=on");
                    self.option("device", format!("vfio-pci,host={address},{place}"));
                }
            }
            Device::Tpm => {
                self.option("chardev", format!("socket,id=swtpm0,fd={TPM_FD}"));
                self.option("tpmdev", "emulator,id=tpm0,chardev=swtpm0");
                let model = self.pc_or_arm("tpm-tis", "tpm-tis-device");
                self.option("device", format!("{model},tpmdev=tpm0"));
            }
        }
    }

    fn plugged_hardware(&mut self) {
        let machine = self.machine;
        for cpu in &machine.plugged_cpus {
            let address: String = cpu
                .address
                .0
                .iter()
                .map(|(name, number)| format!(",{name}={number}"))
                .collect();
            self.option("device", format!("{}{address}", cpu.driver));
        }
        for dimm in &machine.dimms {
            self.option(
                "object",
                format!("memory-backend-ram,id={},size={}", dimm.backend, dimm.bytes),
            );
            self.option(
                "device",
                format!(
                    "pc-dimm,memdev={},slot={},addr={}",
                    dimm.backend, dimm.slot, dimm.address
                ),
            );
        }
    }

    fn incoming(&mut self) {
        match self.backends.origin {
            Origin::Boot => {}
            Origin::Host(_) => self.option("incoming", "defer"),
            Origin::File(_) => {
                let fd = self
                    .drives
                    .inherit(Path::new(MEMORY_FILE), FileAccess::Stream);
                self.option("incoming", format!("fd:{fd}"));
            }
        }
    }

    /// Adds the options of the process: its sandbox and its descriptors. All files must have been added.
    fn process(&mut self) {
        self.option("sandbox", SANDBOX);
        self.option("display", "none");
        self.option("chardev", "socket,id=monitor0,fd=0");
        self.option("qmp", "chardev:monitor0");
        self.option("chardev", "socket,id=serial0,fd=1");
        self.option("serial", "chardev:serial0");

        let accesses: Vec<FileAccess> = self.drives.files.iter().map(|file| file.handing).collect();
        for (fd, access) in (FIRST_FILE_FD..).zip(&accesses) {
            if matches!(access, FileAccess::ReadOnly | FileAccess::ReadWrite) {
                self.option("add-fd", format!("fd={fd},set={fd}"));
            }
        }

        let first_socket_fd = FIRST_FILE_FD as usize + accesses.len();
        for (fd, chardev) in (first_socket_fd..).zip(["monitor1", AGENT_CHARDEV, "events0"]) {
            self.option(
                "chardev",
                format!("socket,id={chardev},fd={fd},server=on,wait=off"),
            );
        }
        self.option("qmp", "chardev:monitor1");
        self.option("qmp", "chardev:events0");
        let fd = first_socket_fd + 3;
        self.option("chardev", format!("socket,id=monitor2,fd={fd}"));
        self.option("qmp", "chardev:monitor2");

        // The guard lets such a guest execute later: once a permit covers it, or once its memory is loaded.
        let is_paused =
            self.backends.launch.lease.is_some() || self.backends.origin != Origin::Boot;
        if is_paused {
            self.argv.push("-S".to_owned());
        }
        self.argv
            .extend(["-no-reboot", "-nodefaults", "-no-user-config"].map(str::to_owned));
    }
}

/// Returns QEMU's notation of a published port.
pub(super) fn forward_rule(port: &PortForward) -> String {
    format!(
        "{}:{}:{}-:{}",
        port.protocol.name(),
        port.host_addr,
        port.host_port,
        port.guest_port
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::super::machine::Host;
    use super::super::machine::tests::host;
    use super::*;
    use crate::launch::tests::{image, sample};
    use crate::launch::{Disk, Volume};
    use crate::spec::{LazyBase, Protocol, Seed};

    /// Compares the command line with a file in `testdata/`: one argument with its value per line, then the inherited
    /// files. If `BLIXARD_UPDATE_TESTDATA` is set, the file is written instead.
    fn check(name: &str, launch: &Launch, host: &Host, is_recent_qemu: bool) {
        launch.validate().unwrap();
        let firmware = launch.uefi.then(|| image("/firmware.fd"));
        let line = command_line(
            &Machine::new(launch, host),
            Backends {
                launch,
                firmware: firmware.as_ref(),
                has_vhost: true,
                kernel_dependent: &["host_uso".to_owned()],
                volumes: Path::new("/volumes"),
                has_open_timeout: is_recent_qemu,
                uses_io_uring: is_recent_qemu,
                allows_io_thread: is_recent_qemu,
                origin: Origin::Boot,
                uncached: None,
            },
        );

        let words = line
            .argv
            .iter()
            .map(|word| format!("{}{word}", if word.starts_with('-') { '\n' } else { ' ' }));
        let mut text = words.collect::<String>().trim_start().to_owned() + "\n";
        for (fd, file) in (FIRST_FILE_FD..).zip(line.files) {
            text += &format!("{fd} {:?} {}\n", file.handing, file.path.display());
        }
        for step in line.settling.iter().flat_map(|settling| &settling.steps) {
            text += &format!("{}\n", serde_json::to_value(step).unwrap());
        }

        let path = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("src/qemu/testdata")
            .join(name);
        if std::env::var_os("BLIXARD_UPDATE_TESTDATA").is_some() {
            std::fs::write(&path, &text).unwrap();
        }
        assert_eq!(
            text,
            std::fs::read_to_string(&path).unwrap(),
            "{name}: set BLIXARD_UPDATE_TESTDATA to accept"
        );
    }

    fn everything(mut launch: Launch) -> Launch {
        launch.name = "web, the first".into();
        launch.disks = vec![Disk::new(
            launch.disks.pop().and_then(|disk| disk.base),
            Some(10 << 30),
        )];
        launch.volumes = vec![Volume::new("0a", "data", 1 << 30)];
        launch.seed = Some(Seed {
            hostname: "web".into(),
            instance_id: "i-1".into(),
            ..Seed::default()
        });
        let port = PortForward {
            host_addr: [127, 0, 0, 1].into(),
            host_port: 8080,
            guest_port: 80,
            protocol: Protocol::Tcp,
        };
        launch.network_cards[0].publish = vec![
            port,
            PortForward {
                host_port: 5353,
                guest_port: 53,
                protocol: Protocol::Udp,
                ..port
            },
        ];
        launch
    }

    #[test]
    fn an_old_qemu_moves_an_emulated_guest_only_with_padded_memory() {
        let start = |accelerator, misses_emulated_writes, huge_pages| {
            let mut launch = sample();
            launch.hardware.huge_pages = huge_pages;
            let host = Host {
                misses_emulated_writes,
                ..host(accelerator)
            };
            let machine = Machine::new(&launch, &host);
            let refusal = machine.check_writes_are_tracked(true).err();
            (
                machine.padding_kib,
                refusal.map(|error| error.to_string()).unwrap_or_default(),
            )
        };
        assert_eq!(start(Accelerator::Tcg, true, false), (64, String::new()));
        assert_eq!(start(Accelerator::Kvm, true, false), (0, String::new()));
        assert!(start(Accelerator::Tcg, true, true).1.contains("huge pages"));
        assert!(
            start(Accelerator::Tcg, false, false)
                .1
                .contains("earlier release")
        );

        // A new QEMU starts a guest with an old type when the cluster has such hosts.
        for (machine_type, padding_kib) in
            [("pc-q35-8.2", 64), ("pc-q35-9.0", 0), ("pc-q35-10.0", 0)]
        {
            let launch = Launch {
                machine_type: Some(machine_type.into()),
                screen: true,
                ..sample()
            };
            let machine = Machine::new(&launch, &host(Accelerator::Tcg));
            assert_eq!(machine.padding_kib, padding_kib, "{machine_type}");
        }
    }

    #[test]
    fn command_lines_match_the_test_data() {
        let tcg = &host(Accelerator::Tcg);
        let kvm = &host(Accelerator::Kvm);
        check("kernel-tcg.txt", &sample(), tcg, true);
        let mut routed = sample();
        routed.hardware.rtc = true;
        routed.network_cards[0].router = Some("/router".into());
        check("kernel-kvm.txt", &routed, kvm, true);
        check(
            "kernel-everything-tcg.txt",
            &everything(sample()),
            tcg,
            true,
        );
        check(
            "kernel-q35-kvm.txt",
            &everything(sample()),
            &Host {
                has_microvm: false,
                pc_type: "pc-q35-8.2".into(),
                ..kvm.clone()
            },
            true,
        );

        let over = |base| Launch {
            kernel: None,
            disks: vec![Disk::new(Some(base), None)],
            ..sample()
        };
        let base = BaseDisk {
            path: "/images/a, b.qcow2".into(),
            format: DiskFormat::Qcow2,
            lazy: None,
        };
        let lazy = Some(LazyBase {
            server: "/run/lazy".into(),
            virtual_bytes: 1 << 30,
            patience_s: 120,
        });
        let lazily = over(BaseDisk {
            lazy,
            ..base.clone()
        });
        check("disk-lazy-tcg.txt", &lazily, tcg, true);
        check("disk-lazy-old-tcg.txt", &lazily, tcg, false);
        check("disk-tcg.txt", &over(base.clone()), tcg, true);
        check(
            "disk-everything-kvm.txt",
            &everything(over(base)),
            kvm,
            true,
        );

        let cdrom = Some(image("/images/installer.iso"));
        let installer = Launch {
            kernel: None,
            cdrom,
            uefi: true,
            screen: true,
            uuid: Some([7; 16]),
            ..sample()
        };
        let mut installer = everything(Launch {
            memory_mib: 2048,
            ..installer
        });
        check("cdrom-uefi-kvm.txt", &installer, kvm, true);

        let arm = |host: &Host| Host {
            architecture: blixard_core::Architecture::Arm64,
            pc_type: "virt-7.2".into(),
            tsc_khz: None,
            ..host.clone()
        };
        check("arm-kernel-tcg.txt", &everything(sample()), &arm(tcg), true);
        check("arm-cdrom-kvm.txt", &installer, &arm(kvm), true);

        let hardware = &mut installer.hardware;
        hardware.disk_bus = blixard_core::DiskBus::Sata;
        hardware.secure_boot = Some(true);
        hardware.tpm = true;
        hardware.local_time = true;
        hardware.hyperv = true;
        hardware.huge_pages = true;
        hardware.cds = vec![
            installer.cdrom.clone(),
            None,
            Some(image("/images/drivers.iso")),
        ];
        installer.network_cards[0].model = blixard_core::CardModel::E1000e;
        check(
            "windows-kvm.txt",
            &Launch {
                seed: None,
                ..installer
            },
            kvm,
            true,
        );
    }
}
