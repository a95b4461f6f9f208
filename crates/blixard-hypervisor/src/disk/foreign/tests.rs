//! Descriptions of each format, and the files that they may and may not reach.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::io::Read;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::*;

fn example(name: &str) -> String {
    fs::read_to_string(
        Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("testdata/foreign")
            .join(name),
    )
    .unwrap()
}

/// Returns what a user sees of a VM. Of what is not kept, only the first words count.
fn summary(text: &str) -> Value {
    let vm = ForeignVm::parse(text).unwrap();
    let cards = vm
        .cards
        .iter()
        .map(|card| format!("{} {}", card.model, card.mac.unwrap()));
    let disks = vm.disks.iter().map(|disk| {
        disk.file
            .clone()
            .unwrap_or_else(|| disk.bytes.unwrap().to_string())
    });
    let lost = vm
        .not_kept
        .iter()
        .map(|what| what.split([':', ',']).next().unwrap());
    json!([
        vm.name,
        vm.vcpus,
        vm.memory_mib,
        vm.firmware,
        vm.hardware,
        Vec::from_iter(cards),
        Vec::from_iter(disks),
        Vec::from_iter(lost)
    ])
}

#[test]
fn ovf_of_vmware_and_virtualbox() {
    let hardware = json!({
        "disk_bus": "nvme", "tpm": true, "secure_boot": true, "local_time": true, "hyperv": true, "balloon": false,
    });
    let lost = [
        "the properties of the appliance",
        "the CD \"tools.iso\"",
        "the secrets in the TPM",
        "the UEFI variables",
    ];
    let (cards, disks) = (
        ["e1000e 00:50:56:8a:1b:2c"],
        ["Mail%20Server-1.vmdk", "3221225472"],
    );
    assert_eq!(
        summary(&example("vmware.ovf")),
        json!(["Mail Server", 4, 6144, "uefi", hardware, cards, disks, lost])
    );

    let hardware = json!({ "disk_bus": "sata", "uuid": "0c5e7a10-33b4-4f6d-8a21-9d40c7e1b5f2" });
    let cards = ["e1000e 08:00:27:a1:b2:c3", "virtio 08:00:27:d4:e5:f6"];
    let expected = json!([
        "lab",
        2,
        1536,
        "bios",
        hardware,
        cards,
        ["lab-disk001.vmdk"],
        []
    ]);
    assert_eq!(summary(&example("virtualbox.ovf")), expected);
}

#[test]
fn libvirt_domain() {
    let hardware = json!({ "disk_bus": "scsi", "uuid": "8f4e1c52-7a3b-4d09-9c61-2b5e0d7a4f13", "secure_boot": true });
    let disks = ["/var/lib/libvirt/images/web.qcow2", "/dev/vg/web-data"];
    let lost = [
        "the devices of the host that are passed through",
        "the UEFI variables",
    ];
    let text = example("libvirt.xml");
    assert_eq!(
        summary(&text),
        json!([
            "web_01",
            3,
            2048,
            "uefi",
            hardware,
            ["virtio 52:54:00:aa:bb:cc"],
            disks,
            lost
        ])
    );
    for (memory, mib) in [
        ("unit='G'>2", 2048),
        ("unit='GB'>2", 1908),
        ("unit='bytes'>1048577", 2),
    ] {
        assert_eq!(
            summary(&text.replace("<memory>2097152", &format!("<memory {memory}")))[2],
            mib
        );
    }
}

#[test]
fn proxmox_configuration() {
    let hardware = json!({
        "disk_bus": "scsi", "uuid": "5b1d9e42-6c0a-4e37-b8f5-01a2c3d4e5f6", "tpm": true, "secure_boot": true,
        "local_time": true, "hyperv": true,
    });
    let cards = [
        "virtio bc:24:11:0a:0b:0c",
        "virtio bc:24:11:00:00:02",
        "e1000e bc:24:11:00:00:10",
    ];
    let disks = ["vm-100-disk-1", "100/vm-100-disk-3.qcow2"];
    let lost = [
        "VLAN 30 of net0",
        "the CD \"local",
        "its snapshots",
        "the secrets in the TPM",
        "the UEFI variables",
    ];
    let text = example("proxmox.conf");
    assert_eq!(
        summary(&text),
        json!(["books", 6, 8192, "uefi", hardware, cards, disks, lost])
    );
    assert_eq!(
        summary(&text.replace("scsihw", "#"))[4]["disk_bus"],
        "sata",
        "the default controller is an LSI"
    );
}

#[test]
fn vmx_file() {
    let hardware = json!({ "disk_bus": "sata", "uuid": "02014d56-0403-0605-0708-090a0b0c0d0e" });
    let cards = ["e1000e 00:50:56:01:02:03", "e1000e 00:0c:29:bb:bb:bb"];
    let (text, disks) = (
        example("vmware.vmx"),
        ["office.vmdk", "D:/VMs/other/logs.vmdk"],
    );
    assert_eq!(
        summary(&text),
        json!(["Büro \"A\"", 2, 3072, "bios", hardware, cards, disks, []])
    );
    assert_eq!(
        summary(&text.replace("\"19\"", "\"11\""))[4]["uuid"],
        "564d0102-0304-0506-0708-090a0b0c0d0e"
    );
}

#[test]
fn unusable_descriptions_are_refused_with_their_cause() {
    let (domain, proxmox) = (example("libvirt.xml"), example("proxmox.conf"));
    for (text, cause) in [
        (
            format!("<!DOCTYPE d [<!ENTITY e SYSTEM 'file:///etc/passwd'>]>{domain}"),
            "DOCTYPE",
        ),
        (domain.replace("web_01", "&e;"), "not valid XML"),
        (domain.replace("</domain>", ""), "not valid XML"),
        ("<a>".repeat(100_000), "32 levels"),
        (
            format!("<a>{}</a>", "<b/>".repeat(100_000)),
            "20000 elements",
        ),
        (domain.replace("x86_64", "aarch64"), "only x86"),
        (domain.replace("2097152", "99999999999999999"), "too large"),
        (
            proxmox.replace("cores: 3", "cores: -3"),
            "number of processors",
        ),
        (
            String::from_iter((0..10).map(|n| format!("scsi{n}: a:{n}\n"))),
            "10 disks",
        ),
        ("ide2: none,media=cdrom".to_owned(), "no disk to boot"),
        ("rootfs: local-lvm:vm-101-disk-0".to_owned(), "container"),
        (String::new(), "it is no OVA"),
    ] {
        let refusal = ForeignVm::parse(&text).unwrap_err();
        assert!(refusal.contains(cause), "{refusal}");
    }
}

fn open(
    folder: &Path,
    name: &str,
    text: impl AsRef<[u8]>,
) -> Result<(ForeignVm, ForeignFiles), String> {
    fs::write(folder.join(name), text).unwrap();
    ForeignVm::open(&folder.join(name), None).map_err(|error| error.to_string())
}

/// Returns the bytes that a guest reads from a disk of a VM.
fn content((vm, files): &mut (ForeignVm, ForeignFiles), index: usize) -> Result<Vec<u8>, String> {
    let folder = tempfile::tempdir().unwrap();
    let disk = files
        .disk(&vm.disks[index], folder.path(), &|_, _| ())
        .map_err(|error| error.to_string())?;
    let mut bytes = Vec::new();
    let mut raw = crate::raw_image(disk, crate::DiskFormat::Qcow2, folder.path()).unwrap();
    std::io::Seek::rewind(&mut raw).unwrap();
    raw.read_to_end(&mut bytes).unwrap();
    Ok(bytes)
}

fn run(folder: &Path, script: &str) {
    assert!(
        Command::new("sh")
            .args(["-ec", script])
            .current_dir(folder)
            .status()
            .unwrap()
            .success()
    );
}

#[test]
fn no_file_outside_the_folder_is_opened() {
    let dir = tempfile::tempdir().unwrap();
    let (folder, secret) = (dir.path().join("vm"), dir.path().join("secret.raw"));
    run(
        dir.path(),
        "mkdir vm; truncate -s 1M secret.raw vm/own.raw; ln -s ../secret.raw vm/link.raw; ln -s .. vm/up",
    );
    let descriptor = "# Disk DescriptorFile\nRW 2048 FLAT \"../secret.raw\" 0\n";
    fs::write(folder.join("flat.vmdk"), descriptor).unwrap();

    for (volume, cause) in [
        (secret.to_str().unwrap(), "\"secret.raw\" is not in"),
        ("local:../secret.raw", "\"secret.raw\" is not in"),
        ("local:%2e%2e/secret.raw", "leads out of"),
        ("local:link.raw", "leads out of"),
        ("local:up/secret.raw", "leads out of"),
        ("local:flat.vmdk", "leads out of"),
        (
            "local:own.raw\nscsi1: /elsewhere/own.raw",
            "two of its disks",
        ),
    ] {
        let refusal = open(&folder, "100.conf", format!("scsi0: {volume}\n"))
            .err()
            .unwrap();
        assert!(refusal.contains(cause), "{volume}: {refusal}");
    }

    run(
        &folder,
        "qemu-img create -q -f qcow2 -b ../secret.raw -F raw linked.qcow2",
    );
    let refusal = content(
        &mut open(&folder, "100.conf", "scsi0: local:linked.qcow2").unwrap(),
        0,
    )
    .unwrap_err();
    assert!(refusal.contains("backing file"), "{refusal}");
    // A guest can write any header to its raw disk.
    run(
        &folder,
        "cp linked.qcow2 vm-100-disk-0.img; truncate -s 1M vm-100-disk-0.img",
    );
    let bytes = content(
        &mut open(&folder, "100.conf", "scsi0: lvm:vm-100-disk-0").unwrap(),
        0,
    )
    .unwrap();
    assert!(bytes == fs::read(folder.join("vm-100-disk-0.img")).unwrap());
}

#[test]
fn disks_are_read_in_the_forms_that_vmware_writes() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path();
    run(
        folder,
        "head -c 2M /dev/urandom >model; convert() { qemu-img convert -f raw -O vmdk -o subformat=$1 model \"$2\"; }
         convert monolithicFlat office.vmdk; convert twoGbMaxExtentSparse logs.vmdk; convert streamOptimized whole
         split -b 1M -d -a 9 whole 'Mail Server-1.vmdk.'",
    );
    let model = fs::read(folder.join("model")).unwrap();

    // As Notepad saves it.
    let text = format!("\u{feff}{}", example("vmware.vmx").replace('\n', "\r\n"));
    let mut vm = open(
        folder,
        "a.vmx",
        Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes)),
    )
    .unwrap();
    assert!(content(&mut vm, 0).unwrap() == model && content(&mut vm, 1).unwrap() == model);

    let size = folder.join("whole").metadata().unwrap().len();
    let chunked = format!("ovf:id=\"file1\" ovf:chunkSize=\"1048576\" ovf:size=\"{size}\"");
    let text = example("vmware.ovf").replace("ovf:id=\"file1\"", &chunked);
    assert!(content(&mut open(folder, "a.ovf", &text).unwrap(), 0).unwrap() == model);
    run(folder, "tar -cf a.ova a.ovf Mail*; rm Mail*2");
    assert!(
        content(
            &mut ForeignVm::open(&folder.join("a.ova"), None).unwrap(),
            0
        )
        .unwrap()
            == model
    );
    assert!(
        content(&mut open(folder, "a.ovf", &text).unwrap(), 0)
            .unwrap_err()
            .contains("chunk 2 is missing")
    );

    run(
        folder,
        &format!(
            "mv whole lab-disk001.vmdk; echo 'SHA1 (lab-disk001.vmdk) = {:040}' >b.mf",
            0
        ),
    );
    let refusal = content(
        &mut open(folder, "b.ovf", example("virtualbox.ovf")).unwrap(),
        0,
    )
    .unwrap_err();
    assert!(refusal.contains("the manifest lists"), "{refusal}");
}
