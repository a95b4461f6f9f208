//! Guests that boot from a disk, and the state that is shown when they reset, suspend, panic or are paused.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;

use blixard_lab::QUICK_BOOT;
use serde_json::Value;

use crate::cluster::{Cluster, Plan};
use crate::full_disk::SmallDisk;
use crate::guests::{guest_file, is_alive, run_in_guest};
use crate::program::{Exit, GUEST_TIMEOUT, eventually_within};

/// mov dx, 0xcf9; mov al, 6; out dx, al: the chipset resets the machine.
const RESET: &[u8] = &[0xba, 0xf9, 0x0c, 0xb0, 0x06, 0xee];
/// mov dx, 0x604; mov ax, 0x2400; out dx, ax: the chipset enters the sleep state S3.
const SUSPEND: &[u8] = &[0xba, 0x04, 0x06, 0xb8, 0x00, 0x24, 0xef];
/// mov dx, 0x505; mov al, 1; out dx, al: the panic device reports a panic.
const PANIC: &[u8] = &[0xba, 0x05, 0x05, 0xb0, 0x01, 0xee];
/// cli; hlt; jmp back
const HALT: &[u8] = &[0xfa, 0xf4, 0xeb, 0xfd];

fn disk_with(code: &[u8]) -> Vec<u8> {
    let mut disk = [code, HALT].concat();
    disk.resize(1 << 20, 0);
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    disk
}

/// Returns code that runs `action` at the first boot, and writes `AGAIN` to the serial port at later ones.
fn once(action: &[u8]) -> Vec<u8> {
    let first_boot = [
        // mov ax, 0x301; mov bx, 0x7c00; mov cx, 1; mov dx, 0x80; int 0x13: write this sector, with its counter
        &[
            0xb8, 0x01, 0x03, 0xbb, 0x00, 0x7c, 0xb9, 0x01, 0x00, 0xba, 0x80, 0x00, 0xcd, 0x13,
        ],
        action,
        HALT,
    ]
    .concat();
    // xor ax, ax; mov ds, ax; mov es, ax; inc byte [0x7d00]; cmp byte [0x7d00], 1; jne past the first boot
    let count = [
        0x31, 0xc0, 0x8e, 0xd8, 0x8e, 0xc0, 0xfe, 0x06, 0x00, 0x7d, 0x80, 0x3e, 0x00, 0x7d, 0x01,
        0x75,
    ];
    // cli, because the BIOS writes its own text in a timer interrupt; mov dx, 0x3f8; mov al, letter; out dx, al; ...
    let print = [0xfa, 0xba, 0xf8, 0x03]
        .into_iter()
        .chain(b"AGAIN".iter().flat_map(|letter| [0xb0, *letter, 0xee]));
    count
        .into_iter()
        .chain([first_boot.len() as u8])
        .chain(first_boot)
        .chain(print)
        .collect()
}

impl Cluster {
    fn run_line(&self, line: &str) -> crate::program::CommandResult {
        self.run(1, &line.split(' ').collect::<Vec<_>>())
    }

    fn boot_code(&self, name: &str, code: &[u8]) {
        self.env.write(&format!("{name}.raw"), disk_with(code));
        self.run_line(&format!("image import {name}.raw"))
            .succeeds();
        self.run_line(&format!(
            "vm create {name} --image {name} --memory 64M --restart never --no-wait"
        ))
        .succeeds();
    }

    #[track_caller]
    fn wait_for_phase(&self, name: &str, phase: &str) -> Value {
        self.wait_for_vm(1, name, phase, |vm| vm["phase"] == phase)
    }
}

#[test]
fn grub_with_a_graphical_terminal_boots_and_a_panic_is_shown() {
    let cluster = Cluster::start(Plan::qemu(1));
    cluster
        .run(
            1,
            &[
                "image",
                "import",
                "--name",
                "grub",
                &guest_file("disk-gfxterm.qcow2"),
            ],
        )
        .succeeds();
    let vm = cluster
        .run_line("vm create web --image grub --restart never -o json")
        .succeeds()
        .json();
    cluster.wait_for_boots(1, "web", 1);

    let processes = cluster.processes(1, &vm);
    let has_huge_pages = |pid| {
        fs::read_to_string(format!("/proc/{pid}/status"))
            .unwrap()
            .contains("THP_enabled:\t1")
    };
    assert_eq!(
        [processes.guard, processes.hypervisor].map(has_huge_pages),
        [false, true]
    );

    let log = cluster.run_line("vm logs web --raw").stdout;
    assert!(
        ["SeaBIOS", "Booting from Hard Disk", "Loading Linux"]
            .iter()
            .all(|text| log.contains(text)),
        "{log}"
    );
    assert!(
        log.rfind("\x1b[?7h") > log.rfind("\x1b[?7l"),
        "the firmware has left line wrapping off: {log:?}"
    );

    let mut console = cluster.console(1, "web");
    let uuid = run_in_guest(&mut console, "uuid", "cat /sys/class/dmi/id/product_uuid");
    assert!(
        uuid.ends_with(&format!("-{}", &vm["id"].as_str().unwrap()[20..])),
        "{uuid}"
    );
    // Guests name their network card by this address, which it also had before there was a video card.
    let card = run_in_guest(&mut console, "card", "readlink /sys/class/net/eth0");
    assert!(card.contains("/0000:00:03.0/"), "{card}");

    // This guest has no driver for the panic device, so only its console shows the panic.
    console.press(b"echo 0 >/proc/sys/kernel/panic; echo c >/proc/sysrq-trigger\r");
    let failed = cluster.wait_for_phase("web", "failed");
    assert_eq!(
        failed["reason"],
        "the guest's kernel panicked: sysrq triggered crash"
    );
    assert!(
        is_alive(processes.hypervisor),
        "text on the console must not end a guest"
    );
}

#[test]
fn only_repeated_resets_panics_and_hangs_are_failures() {
    let cluster = Cluster::start(Plan::qemu(1));
    for (name, action) in [("resets", RESET), ("sleeps", SUSPEND)] {
        cluster.boot_code(name, &once(action));
        eventually_within(GUEST_TIMEOUT, "the second boot", || {
            cluster.vm_log(1, name).contains("AGAIN").then_some(())
        });
        assert_eq!(cluster.wait_for_phase(name, "running")["restarts"], 0);
    }

    cluster.boot_code("loops", RESET);
    let failed = cluster.wait_for_phase("loops", "failed");
    assert_eq!(
        failed["reason"],
        "the guest reset 5 times in a row, each within 30 s of its start"
    );
    assert_eq!(cluster.vm_log(1, "loops").matches("SeaBIOS").count(), 5);

    cluster.boot_code("panics", PANIC);
    assert_eq!(
        cluster.wait_for_phase("panics", "failed")["reason"],
        "the guest's kernel panicked"
    );

    cluster
        .env
        .write("hangs.raw", disk_with(&once(blixard_lab::START_WATCHDOG)));
    cluster.run_line("image import hangs.raw").succeeds();
    cluster
        .run_line("vm create hangs --image hangs --memory 64M --watchdog --no-wait")
        .succeeds();
    eventually_within(GUEST_TIMEOUT, "the boot after the hang", || {
        cluster.vm_log(1, "hangs").contains("AGAIN").then_some(())
    });
    assert_eq!(cluster.wait_for_phase("hangs", "running")["restarts"], 1);
    let events = cluster.run_line("events --vm hangs").stdout;
    assert!(events.contains("its watchdog has expired"), "{events}");

    // A kernel that is booted directly resets after a panic. This one finds no root file system, twice.
    let import = [
        "image",
        "import",
        "--name",
        "bare",
        "--kernel",
        &guest_file("vmlinuz"),
        "--cmdline",
        QUICK_BOOT,
    ];
    cluster.run(1, &import).succeeds();
    cluster
        .run_line("vm create bare --image bare --restart never --no-wait")
        .succeeds();
    let failed = cluster.wait_for_phase("bare", "failed");
    assert!(
        failed["reason"]
            .as_str()
            .unwrap()
            .contains("panicked: VFS: Unable to mount root fs"),
        "{failed}"
    );
    assert_eq!(cluster.vm_log(1, "bare").matches("Kernel panic").count(), 2);
}

#[test]
fn a_guest_that_qemu_has_paused_is_not_running() {
    let mut cluster = Cluster::planned(Plan::qemu(1));
    let disk = SmallDisk::mount(&cluster.data_dir(1).join("vms"));
    cluster.spawn(1);
    cluster.wait_complete();
    cluster.import_tiny(1);
    let vm = cluster
        .run_line("vm create web --image tiny --disk 64M --restart never -o json")
        .succeeds()
        .json();
    cluster.wait_for_boots(1, "web", 1);
    let mut console = cluster.console(1, "web");

    disk.fill(0);
    console.press(b"yes | dd of=/dev/vda bs=4096 count=256 conv=fsync && echo WRIT''TEN\r");
    let paused = cluster.wait_for_phase("web", "failed");
    assert!(
        paused["reason"]
            .as_str()
            .unwrap()
            .contains("disk of its host is full")
            && paused["retrying"] == true
    );
    disk.delete_filler();
    console.sees("WRITTEN");
    assert_eq!(cluster.wait_for_phase("web", "running")["restarts"], 0);

    // The path of the folder may be too long for the address of a socket.
    let folder = fs::File::open(cluster.vm_dir(1, &vm)).unwrap();
    let mut monitor =
        UnixStream::connect(format!("/proc/self/fd/{}/monitor.sock", folder.as_raw_fd())).unwrap();
    BufReader::new(&monitor)
        .read_line(&mut String::new())
        .unwrap();
    monitor
        .write_all(br#"{"execute": "qmp_capabilities"}{"execute": "stop"}"#)
        .unwrap();
    assert_eq!(
        cluster.wait_for_phase("web", "failed")["reason"],
        "QEMU has stopped the guest (state \"paused\")"
    );
    drop(monitor);
    cluster.run_line("vm delete web").succeeds();
}

#[test]
fn a_launch_that_the_host_prevents_is_repeated_under_any_restart_policy() {
    let cluster = Cluster::start(Plan::qemu(1));
    cluster.env.write("idle.raw", disk_with(&[]));
    cluster.run_line("image import idle.raw").succeeds();
    let other_program = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = other_program.local_addr().unwrap();

    let create =
        format!("vm create web --image idle --memory 64M --restart never --publish {address}:80");
    assert!(
        cluster
            .run_line(&create)
            .ends_with(Exit::WaitFailed)
            .stderr
            .contains("cannot be published")
    );
    drop(other_program);
    assert_eq!(cluster.wait_for_phase("web", "running")["restarts"], 0);
}
