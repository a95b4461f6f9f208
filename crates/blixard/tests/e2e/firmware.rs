//! Images that need UEFI or a CD drive, with real firmware.

use std::io::{Cursor, Read, Write};
use std::net::TcpStream;

use blixard_core::ErrorCode;

use crate::access::{Listening, free_tcp_port};
use crate::cluster::{Cluster, Plan};
use crate::guests::kill_guests;
use crate::program::{Exit, GUEST_TIMEOUT, TIMEOUT, eventually, eventually_within};

const CD_SECTOR: usize = 2048;

/// Returns boot code that writes a text to the serial port, and halts.
fn boot_code(text: &str) -> Vec<u8> {
    // cli; mov dx, 0x3f8; for each letter: mov al, letter; out dx, al; then: hlt; jmp back.
    let letters = text.bytes().flat_map(|letter| [0xb0, letter, 0xee]);
    [0xfa, 0xba, 0xf8, 0x03]
        .into_iter()
        .chain(letters)
        .chain([0xf4, 0xeb, 0xfd])
        .collect()
}

/// Returns a disk whose boot code writes `HD!`.
pub(crate) fn installed_disk() -> Vec<u8> {
    let mut disk = boot_code("HD!");
    disk.resize(1 << 20, 0);
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    disk
}

/// Returns a CD whose boot code writes `CD!`.
pub(crate) fn installer() -> Vec<u8> {
    let mut catalog = [0; 64];
    catalog[0] = 1;
    // The checksum and the signature of the first entry, then a bootable entry of one sector in sector 19.
    catalog[28..32].copy_from_slice(&[0xaa, 0x55, 0x55, 0xaa]);
    catalog[32] = 0x88;
    catalog[38] = 4;
    catalog[40] = 19;
    let code = boot_code("CD!");
    let mut cd = vec![0; 512 * CD_SECTOR];
    let parts: [(usize, &[u8]); 5] = [
        (16 * CD_SECTOR, b"\x01CD001\x01"),
        (17 * CD_SECTOR, b"\0CD001\x01EL TORITO SPECIFICATION"),
        (17 * CD_SECTOR + 71, &[18]),
        (18 * CD_SECTOR, &catalog),
        (19 * CD_SECTOR, &code),
    ];
    parts
        .into_iter()
        .for_each(|(at, bytes)| cd[at..at + bytes.len()].copy_from_slice(bytes));
    cd
}

/// Returns a UEFI program that halts. A kernel without a root file system would keep a processor busy in its panic.
fn uefi_program() -> Vec<u8> {
    const HEADER: usize = 0x44;
    const OPTIONAL: usize = HEADER + 20;
    const SECTION: usize = OPTIONAL + 0xf0;
    let fields: [(usize, &[u8]); 14] = [
        (0, b"MZ"),
        (0x3c, b"\x40\0\0\0PE"),
        // x86-64 with one section; the length of the optional header; executable.
        (HEADER, &[0x64, 0x86, 1]),
        (HEADER + 16, &[0xf0, 0, 0x22]),
        // PE32+; the entry point; alignments in memory and in the file; sizes of the image and the headers.
        (OPTIONAL, &[0x0b, 2]),
        (OPTIONAL + 16, &[0, 0x10]),
        (OPTIONAL + 32, &[0, 0x10, 0, 0, 0, 2]),
        (OPTIONAL + 56, &[0, 0x20, 0, 0, 0, 2]),
        // An application for UEFI, with 16 empty data directories.
        (OPTIONAL + 68, &[10]),
        (OPTIONAL + 108, &[16]),
        // Size and address in memory, then in the file; code.
        (SECTION, b".text"),
        (SECTION + 8, &[0, 2, 0, 0, 0, 0x10, 0, 0, 0, 2, 0, 0, 0, 2]),
        (SECTION + 36, &[0x20, 0, 0, 0x60]),
        // cli; hlt; jmp back
        (0x200, &[0xfa, 0xf4, 0xeb, 0xfd]),
    ];
    let mut program = vec![0; 0x400];
    for (at, bytes) in fields {
        program[at..at + bytes.len()].copy_from_slice(bytes);
    }
    program
}

/// Returns a disk without boot code, whose EFI system partition has that program as its boot loader.
fn uefi_disk() -> Vec<u8> {
    let mut partition = Cursor::new(vec![0; 4 << 20]);
    fatfs::format_volume(&mut partition, fatfs::FormatVolumeOptions::new()).unwrap();
    {
        let volume = fatfs::FileSystem::new(&mut partition, fatfs::FsOptions::new()).unwrap();
        let folder = volume
            .root_dir()
            .create_dir("EFI")
            .unwrap()
            .create_dir("BOOT")
            .unwrap();
        folder
            .create_file("BOOTX64.EFI")
            .unwrap()
            .write_all(&uefi_program())
            .unwrap();
    }
    let mut disk = vec![0; 1 << 20];
    disk[446..462].copy_from_slice(
        &[
            [0; 4],
            [0xef, 0, 0, 0],
            2048_u32.to_le_bytes(),
            (4_u32 << 11).to_le_bytes(),
        ]
        .concat(),
    );
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    [disk, partition.into_inner()].concat()
}

#[test]
fn a_cd_and_a_disk_for_uefi_boot() {
    let cluster = Cluster::start(Plan::qemu(3));
    let run = |line: &str| cluster.run(1, &line.split(' ').collect::<Vec<_>>());
    let prints =
        |vm, text: &str| eventually(text, || cluster.vm_log(1, vm).contains(text).then_some(()));

    cluster.env.write("Installer 1.iso", installer());
    cluster
        .run(
            1,
            &[
                "vm",
                "create",
                "desktop",
                "--cdrom",
                "Installer 1.iso",
                "--disk",
                "64M",
            ],
        )
        .succeeds();
    prints("desktop", "CD!");
    assert!(
        run("vm create other --image installer-1 -o json")
            .ends_with(Exit::Conflict)
            .with_code(ErrorCode::Conflict)
            .stderr
            .contains("--disk")
    );
    let port = free_tcp_port();
    let _screen = Listening::start(&cluster, &format!("vm screen desktop --port {port}"));
    let mut viewer = TcpStream::connect(("127.0.0.1", port)).unwrap();
    viewer.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut version = [0; 12];
    viewer.read_exact(&mut version).unwrap();
    assert_eq!(&version, b"RFB 003.008\n");
    run("vm delete desktop").succeeds();

    cluster.env.write("uefi.raw", uefi_disk());
    run("image import uefi.raw").succeeds();
    let vm = run("vm create modern --image uefi --node 3 -o json")
        .succeeds()
        .json();
    prints("modern", "BdsDxe: starting Boot");
    assert!(cluster.vm_log(1, "modern").contains("UEFI Misc Device"));
    let variables = std::fs::read(cluster.vm_dir(3, &vm).join("uefi-vars.fd")).unwrap();
    let name: Vec<u8> = "BootOrder"
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    assert!(
        variables.windows(name.len()).any(|bytes| bytes == name),
        "the firmware keeps its variables in the vm's folder"
    );
    assert_eq!(
        vm["options"]["screen"], true,
        "a VM that boots from a disk has a screen"
    );

    // Microsoft has not signed this program.
    run("vm create secure --image uefi --secure-boot").succeeds();
    prints("secure", "Access Denied");
    run("vm delete secure").succeeds();

    cluster.import_tiny(1);
    run("vm create kernel --image tiny --no-wait").succeeds();
    cluster.wait_for_vm(1, "kernel", "running", |vm| vm["phase"] == "running");
    assert!(
        run("vm screen kernel")
            .ends_with(Exit::Conflict)
            .stderr
            .contains("vm set kernel --screen")
    );
    run("vm stop kernel --force").succeeds();
    run("vm set modern --ha --unset node").succeeds();
    moves_there_and_back(&cluster, &name);
    boots_after_a_failover(cluster);
}

fn moves_there_and_back(cluster: &Cluster, variable: &[u8]) {
    for to in [2, 3] {
        let vm = cluster.wait_for_vm(1, "modern", "protected", |vm| {
            vm["options"]["protection"]["is_protected"] == true
        });
        assert_eq!(
            cluster
                .line(&format!("vm migrate modern --to {to} -o json"))
                .succeeds()
                .json()["mode"],
            "live"
        );
        let variables = std::fs::read(cluster.vm_dir(to, &vm).join("uefi-vars.fd")).unwrap();
        assert!(
            variables
                .windows(variable.len())
                .any(|bytes| bytes == variable)
        );
        assert!(
            !cluster.vm_log(1, "modern").contains("BdsDxe"),
            "the firmware has started again"
        );
    }
    eventually("one replica", || {
        (cluster.vm(1, "modern")?["options"]["replicas"]
            .as_array()?
            .len()
            == 1)
            .then_some(())
    });
}

fn boots_after_a_failover(mut cluster: Cluster) {
    let vm = cluster.wait_for_vm(1, "modern", "protected", |vm| {
        vm["options"]["protection"]["is_protected"] == true
    });
    let spare = vm["options"]["replicas"][0]["node"].as_u64().unwrap() as usize;
    let replica = cluster
        .data_dir(spare)
        .join("vms/replicas")
        .join(vm["id"].as_str().unwrap());
    assert!(replica.join("uefi-vars.fd").exists());
    cluster.kill(&[3]);
    kill_guests(&cluster.data_dir(3));
    cluster.wait_for_vm(1, "modern", "running elsewhere", |vm| {
        vm["node"] == spare && vm["phase"] == "running"
    });
    eventually_within(GUEST_TIMEOUT, "the boot", || {
        cluster
            .vm_log(1, "modern")
            .contains("BdsDxe: starting Boot")
            .then_some(())
    });
}
