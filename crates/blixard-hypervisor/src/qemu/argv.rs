//! Builds QEMU's command line from a spec. The function is pure, and tests compare its results with the files in
//! `testdata/`.
//!
//! QEMU gets descriptors, which its guard has opened, instead of paths: its user may lack permission to open the files.
//! Disks are passed as descriptor sets. QEMU accepts a kernel only by path, so it gets the path of the descriptor in
//! /proc.

use std::path::Path;

use serde_json::{Value, json};

use super::growth::{MEMORY_SLOTS, Room};
use crate::equipment::Equipment;
use crate::folder::{DISK_FILE, FIRST_FILE_FD, FileAccess, InheritedFile, SEED_FILE, VARIABLES_FILE};
use crate::observed::Accelerator;
use crate::qmp::Settling;
use crate::spec::{BaseDisk, Boot, LAZY_SOCKET, LaunchSpec, LazyBase, PortForward};

/// Name of the block node of the vm's own disk.
pub(super) const DISK_NODE: &str = "disk0";
/// Name of the channel to the guest agent.
pub(super) const AGENT_CHARDEV: &str = "agent0";
/// Descriptor set of the base file that a guest is switched to. Its number differs from all descriptors that a guard
/// passes on.
const SETTLED_SET: u32 = 1000;
/// Time in seconds for QEMU to connect to the server of a base at its start. The server was reachable a moment before.
const OPEN_TIMEOUT_S: u32 = 10;

/// Emulated CPU of level x86-64-v3, which the RHEL family requires since version 10. QEMU before version 7.2 lacks the
/// features that this level adds. On a model of Intel, Linux would isolate its page tables, which doubles the time of an
/// emulated boot. `check=off` silences the warnings about features that QEMU cannot emulate.
const EMULATED_CPU: &str = "EPYC-v1,svm=off,check=off";

/// Facts about the host that the command line depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Host {
    pub(super) accelerator: Accelerator,
    /// Frequency of this host's time stamp counter, if it is known.
    pub(super) tsc_khz: Option<u64>,
    /// True when QEMU has the `microvm` machine, which boots without firmware.
    pub(super) has_microvm: bool,
    /// True when QEMU has an option to wait for the server of a disk at its start.
    pub(super) has_open_timeout: bool,
    /// True when QEMU can show a screen by VNC.
    pub(super) has_vnc: bool,
    pub(super) room: Room,
}

/// Machine type of a guest, which decides how devices are attached.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Machine {
    /// No firmware and no PCI, for kernels that are started directly.
    Microvm,
    /// Standard PC, for boot loaders.
    Q35,
}

impl Machine {
    fn device(self, kind: &str) -> String {
        match self {
            Machine::Microvm => format!("virtio-{kind}-device"),
            Machine::Q35 => format!("virtio-{kind}-pci"),
        }
    }
}

/// Command line of QEMU, with the files that it inherits.
pub(super) struct CommandLine {
    pub(super) argv: Vec<String>,
    pub(super) files: Vec<InheritedFile>,
    /// Commands that switch a guest from the image server to the file, if it reads its base from a server.
    pub(super) settling: Option<Settling>,
}

/// Files that QEMU inherits, in the order of their descriptors.
#[derive(Default)]
struct Files(Vec<InheritedFile>);

impl Files {
    fn inherit(&mut self, path: &Path, handing: FileAccess) -> usize {
        self.0.push(InheritedFile { path: path.to_owned(), handing });
        FIRST_FILE_FD as usize + self.0.len() - 1
    }

    /// Adds a file and returns a path under which QEMU opens it again.
    fn reopen_path(&mut self, path: &Path) -> String {
        format!("/proc/self/fd/{}", self.inherit(path, FileAccess::Reopen))
    }

    /// Adds the file of a block device and returns the name of its descriptor set, which has the descriptor's number.
    fn fdset(&mut self, path: &Path, read_only: bool) -> String {
        let handing = if read_only { FileAccess::ReadOnly } else { FileAccess::ReadWrite };
        format!("/dev/fdset/{}", self.inherit(path, handing))
    }
}

/// Returns QEMU's arguments and the files that it inherits. Its monitor is on descriptor 0 and its serial console on
/// descriptor 1; both are sockets. The listening sockets of the second monitor and of the guest agent follow the files.
/// `uefi` is the file of the firmware.
pub(super) fn command_line(spec: &LaunchSpec, equipment: &Equipment, uefi: Option<&Path>, host: Host) -> CommandLine {
    let mut files = Files::default();
    let machine = match spec.boot {
        Boot::Kernel { .. } if host.has_microvm && !equipment.screen && uefi.is_none() => Machine::Microvm,
        Boot::Kernel { .. } | Boot::Disk(_) => Machine::Q35,
    };
    let mut argv: Vec<String> = vec![];
    let mut option = |name: &str, value: String| {
        argv.push(format!("-{name}"));
        argv.push(value);
    };
    option("name", spec.name.replace(',', ",,"));
    let flash = if uefi.is_some() { ",pflash0=firmware0,pflash1=variables0" } else { "" };
    let has_boot_loader = matches!(spec.boot, Boot::Disk(_));
    // This makes the BIOS copy its text, and that of boot loaders, to the serial console. The screen still shows it.
    let mirror = if has_boot_loader { ",graphics=off" } else { "" };
    option("machine", format!("{}{flash}{mirror}", if machine == Machine::Microvm { "microvm" } else { "q35" }));
    if let Some(uuid) = equipment.uuid {
        option("uuid", uuid_text(uuid));
    }
    match host.accelerator {
        Accelerator::Kvm => {
            option("accel", "kvm".into());
            option("cpu", "host".into());
        }
        Accelerator::Tcg | Accelerator::Fake => {
            // The buffer for translated code has 1 GiB by default. The boot of a distribution fills 80 MiB, and a small
            // system stays below 32.
            option("accel", format!("tcg,tb-size={}", if spec.boot.base().is_some() { 96 } else { 32 }));
            option("cpu", EMULATED_CPU.into());
        }
    }
    let room = if machine == Machine::Q35 { host.room.of(spec) } else { Room::default() };
    // Without KVM, Linux 6.12 ignores the room for processors.
    let more_vcpus =
        (room.vcpus > spec.vcpus && host.accelerator == Accelerator::Kvm).then(|| format!(",maxcpus={}", room.vcpus));
    option("smp", format!("{}{}", spec.vcpus, more_vcpus.unwrap_or_default()));
    let more_memory =
        (room.memory_mib > spec.memory_mib).then(|| format!(",slots={MEMORY_SLOTS},maxmem={}M", room.memory_mib));
    // With exactly 2 GiB, a microvm gets its initial ramdisk at the very end of the memory, where the firmware
    // overwrites it. With other sizes, QEMU's loader moves it.
    let memory_mib = if machine == Machine::Microvm && spec.memory_mib == 2048 { 2047 } else { spec.memory_mib };
    option("m", format!("{memory_mib}M{}", more_memory.unwrap_or_default()));
    if let Boot::Kernel { kernel, initrd, cmdline, .. } = &spec.boot {
        option("kernel", files.reopen_path(kernel));
        if let Some(initrd) = initrd {
            option("initrd", files.reopen_path(initrd));
        }
        option("append", kernel_arguments(cmdline, host));
    }
    for (name, value) in [
        ("sandbox", "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny"),
        ("display", "none"),
        ("chardev", "socket,id=monitor0,fd=0"),
        ("mon", "chardev=monitor0,mode=control"),
        ("chardev", "socket,id=serial0,fd=1"),
        ("serial", "chardev:serial0"),
    ] {
        option(name, value.into());
    }
    // The order of the drives decides their names in the guest: the vm's own disk is vda, and the seed disk follows.
    let mut drives = vec![];
    let lazy = spec.boot.base().and_then(|base| Some((base, base.lazy.as_ref()?)));
    if has_disk(spec) {
        let overlay = match lazy {
            Some(_) => lazy_overlay(&mut files),
            None => disk(&mut files, spec.boot.base().filter(|_| !equipment.cdrom)),
        };
        drives.push((DISK_NODE, overlay));
    }
    let served = lazy.map(|(base, lazy)| served_base(&mut files, base, lazy, host));
    if spec.seed.is_some() {
        drives.push(("seed0", file_node(&mut files, "raw", Path::new(SEED_FILE), true)));
    }
    let mut other_nodes = vec![];
    if let Some(firmware) = uefi {
        other_nodes.push(("firmware0", file_node(&mut files, "raw", firmware, true)));
        other_nodes.push(("variables0", file_node(&mut files, "raw", Path::new(VARIABLES_FILE), false)));
    }
    let cd = spec.boot.base().filter(|_| equipment.cdrom);
    other_nodes.extend(cd.map(|base| ("cd0", base_node(&mut files, base))));
    for (fd, file) in (FIRST_FILE_FD..).zip(&files.0) {
        if matches!(file.handing, FileAccess::ReadOnly | FileAccess::ReadWrite) {
            option("add-fd", format!("fd={fd},set={fd}"));
        }
    }
    if let Some(served) = served {
        option("blockdev", served.to_string());
    }
    for (node, mut description) in drives {
        description["node-name"] = json!(node);
        option("blockdev", description.to_string());
        let boot = if node == DISK_NODE && has_boot_loader { ",bootindex=0" } else { "" };
        option("device", format!("{},drive={node}{boot}", machine.device("blk")));
    }
    option("netdev", network(spec));
    let mac = spec.mac.map(|byte| format!("{byte:02x}")).join(":");
    // Guests never boot over the network, and the boot ROM of the card would only slow the firmware down.
    let rom = if machine == Machine::Q35 { ",romfile=" } else { "" };
    option("device", format!("{},netdev=net0,mac={mac}{rom}", machine.device("net")));
    option("device", machine.device("rng"));
    // Guests name their network card by its address, which follows from the order. So new devices go to the end.
    for (node, mut description) in other_nodes {
        description["node-name"] = json!(node);
        option("blockdev", description.to_string());
    }
    for (fd, chardev) in (FIRST_FILE_FD as usize + files.0.len()..).zip(["monitor1", AGENT_CHARDEV]) {
        option("chardev", format!("socket,id={chardev},fd={fd},server=on,wait=off"));
    }
    option("mon", "chardev=monitor1,mode=control".into());
    // Each further port costs the guest two queues at its boot.
    option("device", format!("{},max_ports=2", machine.device("serial")));
    option("device", format!("virtserialport,chardev={AGENT_CHARDEV},name=org.qemu.guest_agent.0"));
    if cd.is_some() {
        option("device", "ide-cd,bus=ide.0,drive=cd0,bootindex=1".into());
    }
    // GRUB's graphical terminal hangs or resets the machine if there is no video card.
    if has_boot_loader || equipment.screen {
        option("device", "VGA".into());
        if host.has_vnc {
            // QEMU listens nowhere for viewers, and gets their connections through the monitor.
            option("vnc", "none".into());
        }
    }
    if equipment.screen {
        ["qemu-xhci", "usb-tablet"].into_iter().for_each(|device| option("device", device.into()));
    }
    if machine == Machine::Q35 {
        // The guest reports a panic through this device, and QEMU then ends. It takes no PCI address.
        option("device", "pvpanic".into());
    }
    argv.extend(["-no-reboot", "-nodefaults", "-no-user-config"].map(str::to_owned));
    let settling = lazy.map(|(base, _)| settling(base));
    CommandLine { argv, files: files.0, settling }
}

fn uuid_text(uuid: [u8; 16]) -> String {
    [0..4, 4..6, 6..8, 8..10, 10..16].map(|group| data_encoding::HEXLOWER.encode(&uuid[group])).join("-")
}

/// Returns true when the vm has a disk of its own.
pub(super) fn has_disk(spec: &LaunchSpec) -> bool {
    spec.boot.base().is_some() || spec.disk_bytes.is_some()
}

fn file_node(files: &mut Files, format: &str, path: &Path, read_only: bool) -> Value {
    let name = files.fdset(path, read_only);
    json!({ "driver": format, "read-only": read_only, "file": { "driver": "file", "filename": name } })
}

/// Describes the overlay together with its base, so that QEMU follows no file name in a header.
fn disk(files: &mut Files, base: Option<&BaseDisk>) -> Value {
    let mut overlay = file_node(files, "qcow2", Path::new(DISK_FILE), false);
    overlay["discard"] = json!("unmap");
    overlay["file"]["discard"] = json!("unmap");
    if let Some(base) = base {
        overlay["backing"] = base_node(files, base);
    }
    overlay
}

fn base_node(files: &mut Files, base: &BaseDisk) -> Value {
    let mut node = file_node(files, base.format.qemu_name(), &base.path, true);
    if node["driver"] == "qcow2" {
        // A base has no backing file. If its header names one, QEMU does not open it.
        node["backing"] = Value::Null;
    }
    node
}

/// Describes a base on a server, as a separate block node. Within the overlay's description, QEMU would mix it with the
/// file name in the overlay's header.
fn served_base(files: &mut Files, base: &BaseDisk, lazy: &LazyBase, host: Host) -> Value {
    let folder = files.inherit(&lazy.server, FileAccess::Folder);
    let mut node = json!({ "driver": base.format.qemu_name(), "node-name": "served0", "read-only": true, "file": {
        "driver": "nbd", "read-only": true, "export": "",
        "server": { "type": "unix", "path": format!("/proc/self/fd/{folder}/{LAZY_SOCKET}") },
        "reconnect-delay": lazy.patience_s,
    } });
    if host.has_open_timeout {
        node["file"]["open-timeout"] = json!(OPEN_TIMEOUT_S);
    }
    if node["driver"] == "qcow2" {
        node["backing"] = Value::Null;
    }
    node
}

/// Describes the overlay of a guest whose base is on a server. Its nodes have names, which the later switch to the file
/// needs.
fn lazy_overlay(files: &mut Files) -> Value {
    let mut overlay = disk(files, None);
    overlay["file"]["node-name"] = json!("overlay0");
    overlay["backing"] = json!("served0");
    overlay
}

/// Returns the commands that switch the overlay from the server to the file, in order. Only the third one affects the
/// guest, for some milliseconds.
fn settling(base: &BaseDisk) -> Settling {
    let command = |name: &str, arguments: Value| json!({ "execute": name, "arguments": arguments });
    let file = json!({ "driver": "file", "read-only": true, "filename": format!("/dev/fdset/{SETTLED_SET}") });
    let mut node =
        json!({ "driver": base.format.qemu_name(), "node-name": "settled0", "read-only": true, "file": file });
    if node["driver"] == "qcow2" {
        node["backing"] = Value::Null;
    }
    let overlay = json!({ "driver": "qcow2", "node-name": DISK_NODE, "read-only": false, "discard": "unmap",
        "file": "overlay0", "backing": "settled0" });
    let steps = vec![
        command("add-fd", json!({ "fdset-id": SETTLED_SET })),
        command("blockdev-add", node),
        command("blockdev-reopen", json!({ "options": [overlay] })),
        command("blockdev-del", json!({ "node-name": "served0" })),
    ];
    let undo = vec![
        command("blockdev-del", json!({ "node-name": "settled0" })),
        command("remove-fd", json!({ "fdset-id": SETTLED_SET })),
    ];
    Settling { base: base.path.clone(), steps, undo }
}

fn network(spec: &LaunchSpec) -> String {
    let rules = spec.publish.iter().map(|port| format!(",hostfwd={}", forward_rule(port)));
    format!("user,id=net0{}", rules.collect::<String>())
}

/// Returns QEMU's notation of a published port.
pub(super) fn forward_rule(port: &PortForward) -> String {
    format!("{}:{}:{}-:{}", port.protocol.name(), port.host_addr, port.host_port, port.guest_port)
}

/// Adds the kernel arguments that the machine needs to the user's, unless the user has set them.
fn kernel_arguments(cmdline: &str, host: Host) -> String {
    let mut arguments: Vec<String> = cmdline.split_whitespace().map(str::to_owned).collect();
    // Arguments after a double dash are for the init program instead of the kernel.
    let kernel_end = arguments.iter().position(|argument| argument == "--").unwrap_or(arguments.len());
    let for_init = arguments.split_off(kernel_end);
    let mut wanted = vec![("console=", "console=ttyS0".to_owned()), ("panic=", "panic=-1".into())];
    // The machine has no reset line, so the kernel resets it with a triple fault.
    wanted.push(("reboot=", "reboot=t".into()));
    if let (Accelerator::Tcg, Some(khz)) = (host.accelerator, host.tsc_khz) {
        // The machine has one slow timer. On a busy host, a kernel that calibrates the counter against it never
        // finishes. Without the second argument the guest distrusts the counter, and its clock falls behind.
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
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::spec::tests::sample;
    use crate::spec::{DiskFormat, Protocol, Seed};

    const TCG: Host = Host {
        accelerator: Accelerator::Tcg,
        tsc_khz: Some(2_596_134),
        has_microvm: true,
        has_open_timeout: true,
        has_vnc: true,
        room: Room { vcpus: 8, memory_mib: 16_000 },
    };
    const KVM: Host = Host { accelerator: Accelerator::Kvm, ..TCG };

    /// Compares the command line with a file in `testdata/`: one argument with its value per line, then the inherited
    /// files. If `BLIXARD_UPDATE_TESTDATA` is set, the file is written instead.
    fn check(name: &str, spec: &LaunchSpec, host: Host) {
        spec.validate().unwrap();
        let mut text = String::new();
        let line = command_line(spec, &Equipment::default(), None, host);
        for argument in line.argv {
            let begins = argument.starts_with('-') && !text.is_empty();
            text += if begins {
                "\n"
            } else if text.is_empty() {
                ""
            } else {
                " "
            };
            text += &argument;
        }
        text += "\n";
        for (fd, file) in (FIRST_FILE_FD..).zip(line.files) {
            text += &format!("{fd} {:?} {}\n", file.handing, file.path.display());
        }
        for step in line.settling.iter().flat_map(|settling| &settling.steps) {
            text += &format!("{step}\n");
        }
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/qemu/testdata").join(name);
        if std::env::var_os("BLIXARD_UPDATE_TESTDATA").is_some() {
            std::fs::write(&path, &text).unwrap();
        }
        assert_eq!(text, std::fs::read_to_string(&path).unwrap(), "{name}: set BLIXARD_UPDATE_TESTDATA to accept");
    }

    fn everything(mut spec: LaunchSpec) -> LaunchSpec {
        spec.name = "web, the first".into();
        spec.disk_bytes = Some(10 << 30);
        spec.seed = Some(Seed {
            hostname: "web".into(),
            user_data: None,
            ssh_keys: vec![],
            instance_id: "i-1".into(),
            files: vec![],
        });
        let port =
            PortForward { host_addr: [127, 0, 0, 1].into(), host_port: 8080, guest_port: 80, protocol: Protocol::Tcp };
        spec.publish = vec![port, PortForward { host_port: 5353, guest_port: 53, protocol: Protocol::Udp, ..port }];
        spec
    }

    #[test]
    fn command_lines_match_the_test_data() {
        let kernel = sample();
        check("kernel-tcg.txt", &kernel, TCG);
        check("kernel-kvm.txt", &kernel, KVM);
        check("kernel-everything-tcg.txt", &everything(kernel.clone()), TCG);
        check("kernel-q35-kvm.txt", &everything(kernel), Host { has_microvm: false, ..KVM });
        let base = BaseDisk { path: "/images/a, b.qcow2".into(), format: DiskFormat::Qcow2, lazy: None };
        let lazy = LazyBase { server: "/run/lazy".into(), virtual_bytes: 1 << 30, patience_s: 120 };
        let lazily = BaseDisk { lazy: Some(lazy), ..base.clone() };
        let lazily = LaunchSpec { boot: Boot::Disk(lazily), ..sample() };
        check("disk-lazy-tcg.txt", &lazily, TCG);
        check("disk-lazy-old-tcg.txt", &lazily, Host { has_open_timeout: false, ..TCG });
        let disk = LaunchSpec { boot: Boot::Disk(base), ..sample() };
        check("disk-tcg.txt", &disk, TCG);
        check("disk-everything-kvm.txt", &everything(disk), KVM);
    }

    #[test]
    fn only_larger_guests_on_a_pc_get_room_to_grow() {
        let size = |vcpus, memory_mib, host| {
            let argv =
                command_line(&LaunchSpec { vcpus, memory_mib, ..sample() }, &Equipment::default(), None, host).argv;
            argv.into_iter().skip_while(|word| word != "-smp").take(4).collect::<Vec<_>>().join(" ")
        };
        let pc = Host { has_microvm: false, ..KVM };
        assert_eq!(size(1, 1024, pc), "-smp 1,maxcpus=8 -m 1024M,slots=16,maxmem=16000M");
        assert_eq!(size(1, 1024, Host { has_microvm: false, ..TCG }), "-smp 1 -m 1024M,slots=16,maxmem=16000M");
        assert_eq!(size(12, 16_000, pc), "-smp 12 -m 16000M");
        assert_eq!([size(1, 1023, pc), size(1, 1024, KVM)], ["-smp 1 -m 1023M", "-smp 1 -m 1024M"]);
        assert_eq!(size(1, 2048, KVM), "-smp 1 -m 2047M", "the firmware would overwrite the initial ramdisk");
    }

    #[test]
    fn kernel_arguments_of_the_user_take_precedence() {
        assert_eq!(kernel_arguments("", KVM), "console=ttyS0 panic=-1 reboot=t");
        assert_eq!(kernel_arguments("console=ttyS0 panic=0", KVM), "console=ttyS0 panic=0 reboot=t");
        assert_eq!(kernel_arguments("reboot=k -- panic=5", KVM), "reboot=k console=ttyS0 panic=-1 -- panic=5");
        let ours = "console=ttyS0 panic=-1 reboot=t tsc_early_khz=2596134 tsc=reliable";
        assert_eq!(kernel_arguments(" quiet  ", TCG), format!("quiet {ours}"));
        assert_eq!(kernel_arguments("", Host { tsc_khz: None, ..TCG }), "console=ttyS0 panic=-1 reboot=t");
    }
}
