//! Tests of hot plugs and machine records, with a real QEMU whose guest never executes.
#![allow(clippy::unwrap_used)]

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::Child;
use std::time::Duration;

use rustix::io::fcntl_dupfd_cloexec;

use super::*;
use crate::folder::{DISK_FILE, FIRST_FILE_FD, FileAccess, read_record, write_record};
use crate::launch::tests::{image, sample};
use crate::launch::{Disk, Launch};
use crate::observed::Accelerator;
use crate::process::{self, Rights};
use crate::qemu::argv::{Backends, command_line};
use crate::qemu::features::Features;
use crate::qemu::machine::Host;
use crate::qemu::machine::tests::host;
use crate::qemu::{QemuOptions, find_qemu};
use crate::qmp::commands::CpuAddress;
use blixard_disks::{overlay, tool::search_path};

const TIMEOUT: Duration = Duration::from_secs(120);
/// Lowest descriptor of the files for QEMU in this process, above those of all other tests.
const SPARE_FD: i32 = 300;

/// QEMU that is paused before the first instruction of its guest. It is killed when this value is dropped.
struct PausedQemu {
    child: Child,
    monitor: Session,
    _serial: UnixStream,
    _folder: tempfile::TempDir,
}

impl PausedQemu {
    fn start(program: &Path, machine: &Machine, launch: &Launch) -> Self {
        let folder = tempfile::tempdir().unwrap();
        overlay::create(&folder.path().join(DISK_FILE), 1 << 20, None).unwrap();
        let line = command_line(
            machine,
            Backends {
                uses_io_uring: false,
                allows_io_thread: false,
                launch,
                firmware: None,
                has_vhost: false,
                kernel_dependent: &[],
                uncached: None,
                volumes: "".as_ref(),
                has_open_timeout: false,
                origin: Default::default(),
            },
        );

        let files = line.files.iter().map(|file| {
            let is_written = file.handing == FileAccess::ReadWrite;
            OwnedFd::from(
                File::options()
                    .read(true)
                    .write(is_written)
                    .open(folder.path().join(&file.path))
                    .unwrap(),
            )
        });
        let sockets = ["monitor", "agent", "events", "pause"]
            .map(|name| UnixListener::bind(folder.path().join(name)).unwrap().into());
        let fds: Vec<_> = files
            .chain(sockets)
            .map(|fd| fcntl_dupfd_cloexec(fd, SPARE_FD).unwrap())
            .collect();

        // Other tests may use the descriptors that QEMU expects, so a shell renumbers them.
        let moves: String = (FIRST_FILE_FD..)
            .zip(&fds)
            .map(|(to, fd)| format!(" {to}<&{}", fd.as_raw_fd()))
            .collect();
        let shell = [
            "-c".to_owned(),
            format!("exec \"$0\" -S \"$@\"{moves} 2>&1"),
            program.display().to_string(),
        ];
        let argv = [&shell[..], &line.argv].concat();
        let (monitor, their_monitor) = UnixStream::pair().unwrap();
        let (serial, their_serial) = UnixStream::pair().unwrap();
        let rights = Rights {
            account: None,
            keeps_bind: false,
        };
        let bash = Path::new("/bin/bash");
        let child = process::spawn_hypervisor(
            bash,
            &argv,
            their_monitor.into(),
            their_serial.into(),
            fds,
            &rights,
        );

        let child = child.unwrap();
        let monitor = Session::monitor(monitor, TIMEOUT).unwrap_or_else(|error| {
            serial.set_read_timeout(Some(TIMEOUT)).unwrap();
            panic!(
                "QEMU did not start: {error}: {:?}",
                io::read_to_string(&serial)
            )
        });
        Self {
            child,
            monitor,
            _serial: serial,
            _folder: folder,
        }
    }

    fn grow(&mut self, vcpus: u32, memory_mib: u64) {
        let has = Hardware::read(&mut self.monitor).unwrap();
        Missing::of(&has, vcpus, memory_mib)
            .unwrap()
            .plug(&mut self.monitor)
            .unwrap();
    }

    /// Returns QEMU's own description of its devices, without the lines that say how each was added.
    fn devices(&mut self) -> Vec<String> {
        let commands = [
            "info pci",
            "info memory-devices",
            "info hotpluggable-cpus",
            "info usb",
            "info network",
        ];
        let texts = commands.map(|command| self.monitor.execute_text(command).unwrap());
        let lines = texts
            .iter()
            .flat_map(|text| text.lines())
            .filter(|line| !line.contains("hotplugged:"));
        lines
            .map(|line| {
                if line.contains("qom_path") {
                    "has a CPU"
                } else {
                    line.trim()
                }
                .to_owned()
            })
            .collect()
    }
}

impl Drop for PausedQemu {
    fn drop(&mut self) {
        // The signal fails if the process has already ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn the_stored_record_of_a_grown_machine_gives_the_same_devices() {
    let program =
        find_qemu(&QemuOptions::default().qemu, search_path).expect("run `cargo xtask setup`");
    let features = Features::of(&program, None).unwrap();
    assert!(
        features.pc_type.starts_with("pc-q35-"),
        "{} has no version",
        features.pc_type
    );

    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("cd"), [0; 4096]).unwrap();
    let disks = vec![Disk::new(None, Some(1 << 20))];
    let cdrom = Some(image(dir.path().join("cd")));
    let launch = Launch {
        vcpus: 1,
        memory_mib: 1024,
        kernel: None,
        disks,
        cdrom,
        screen: true,
        ..sample()
    };
    let host = Host {
        pc_type: features.pc_type,
        has_vnc: features.has_vnc,
        misses_emulated_writes: features.misses_emulated_writes,
        ..host(Accelerator::Tcg)
    };
    // The driver gives room for CPUs only with KVM, but QEMU's translator plugs them in the same way.
    let machine = Machine {
        vcpus_max: Some(4),
        ..Machine::new(&launch, &host)
    };

    let mut first = PausedQemu::start(&program, &machine, &launch);
    let at_start = first.devices();
    first.grow(2, 1280);
    // This DIMM is not in the next slot and not at the next address, where QEMU would put it by itself.
    first
        .monitor
        .execute_text("object_add memory-backend-ram,id=apart,size=128M")
        .unwrap();
    first
        .monitor
        .execute_text("device_add pc-dimm,memdev=apart,slot=5,addr=0x200000000")
        .unwrap();
    first.grow(3, 1536);
    assert_ne!(first.devices(), at_start);

    let path = dir.path().join("machine.json");
    write_record(
        &path,
        &with_plugged_hardware(machine, &mut first.monitor).unwrap(),
    )
    .unwrap();
    let stored: Machine = read_record(&path).unwrap().unwrap();
    assert_eq!((stored.plugged_cpus.len(), stored.dimms.len()), (2, 3));

    let mut second = PausedQemu::start(&program, &stored, &launch);
    assert_eq!(second.devices(), first.devices());
    assert_eq!(
        with_plugged_hardware(stored.clone(), &mut second.monitor).unwrap(),
        stored
    );
}

#[test]
fn names_with_options_are_not_recorded() {
    let record = |memdev: &str| {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let dimm =
            format!(r#"{{"data": {{"memdev": "{memdev}", "slot": 0, "addr": 0, "size": 1}}}}"#);
        let qemu = std::thread::spawn(move || {
            writeln!(theirs, r#"{{"QMP": {{}}}}"#).unwrap();
            let first = BufReader::new(&theirs).lines().next().unwrap().unwrap();
            let id = &serde_json::from_str::<serde_json::Value>(&first).unwrap()["id"];
            writeln!(theirs, r#"{{"return": {{}}, "id": {id}}}"#).unwrap();
            writeln!(theirs, r#"{{"return": [{dimm}]}}"#).unwrap();
            theirs
        });
        let mut monitor = Session::monitor(ours, TIMEOUT).unwrap();
        let _open = qemu.join().unwrap();
        let machine = Machine::new(&sample(), &host(Accelerator::Tcg));
        with_plugged_hardware(machine, &mut monitor)
    };
    assert_eq!(
        record("/objects/memory2048").unwrap().dimms[0].backend,
        "memory2048"
    );
    assert_eq!(
        record("/objects/a,share=on").unwrap_err().kind(),
        io::ErrorKind::InvalidData
    );
}

#[test]
fn a_guest_grows_only_if_all_of_the_change_is_possible() {
    let slot = |driver: &str| CpuSlot {
        driver: driver.into(),
        address: CpuAddress::default(),
        qom_path: None,
    };
    let has = Hardware {
        vcpus: 2,
        free_cpu_slots: vec![slot("third"), slot("fourth")],
        memory_mib: 1024,
        memory_mib_max: 4096,
        has_free_memory_slot: true,
    };
    let full = Hardware {
        has_free_memory_slot: false,
        ..has.clone()
    };
    let missing = |has, vcpus, mib| {
        Missing::of(has, vcpus, mib).map(|missing| (missing.cpus, missing.memory_mib))
    };

    assert_eq!(missing(&has, 3, 4096), Ok((vec![slot("third")], 3072)));
    assert_eq!(missing(&full, 2, 1024), Ok((vec![], 0)));
    for (has, vcpus, memory_mib, reason) in [
        (&has, 1, 2048, "shrink"),
        (&has, 3, 512, "shrink"),
        (&has, 5, 2048, "room"),
        (&has, 3, 4224, "room"),
        (&full, 3, 2048, "room"),
        (&has, 3, 1100, "steps"),
    ] {
        assert!(
            missing(has, vcpus, memory_mib).is_err_and(|text| text.contains(reason)),
            "{vcpus} {memory_mib}"
        );
    }
}
