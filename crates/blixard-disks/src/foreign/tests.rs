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
    let cards = ["e1000e 00:50:56:8a:1b:2c"];
    let disks = ["Mail%20Server-1.vmdk", "3221225472"];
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
fn a_device_of_libvirt_gets_its_command() {
    let vm = ForeignVm::parse(&example("libvirt.xml")).unwrap();
    let has_command = vm
        .not_kept
        .iter()
        .any(|note| note.contains("--pci 0000:0a:00.1`"));
    assert!(has_command, "{:?}", vm.not_kept);
}

#[test]
fn libvirt_domain() {
    let hardware = json!({ "disk_bus": "scsi", "uuid": "8f4e1c52-7a3b-4d09-9c61-2b5e0d7a4f13", "secure_boot": true });
    let disks = ["/var/lib/libvirt/images/web.qcow2", "/dev/vg/web-data"];
    let lost = ["the host's PCI device 0000", "the UEFI variables"];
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
        "its sockets and cores",
        "VLAN 30 of network card 1",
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
    let text = example("vmware.vmx");
    let disks = ["office.vmdk", "D:/VMs/other/logs.vmdk"];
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
    let domain = example("libvirt.xml");
    let proxmox = example("proxmox.conf");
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
    let folder = dir.path().join("vm");
    let secret = dir.path().join("secret.raw");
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

/// Returns what an import does not keep of a description after an edit, and keeps without it.
fn further_losses(name: &str, from: &str, to: &str) -> Vec<String> {
    let text = example(name);
    assert!(text.contains(from), "{name} lacks {from}");
    let before = ForeignVm::parse(&text).unwrap().not_kept;
    let mut after = ForeignVm::parse(&text.replacen(from, to, 1))
        .unwrap()
        .not_kept;
    after.retain(|what| !before.contains(what));
    after
}

#[test]
fn each_element_is_kept_or_listed() {
    let check = |name: &str, before: &str, added: &str, expected: &str| {
        let losses = further_losses(name, before, &format!("{added}{before}"));
        assert!(
            losses.len() == 1 && losses[0].starts_with(expected),
            "{added}: {losses:?}"
        );
    };
    for (before, added, expected) in [
        ("<os>", "<cpu><topology sockets='2'/></cpu>", "its sockets"),
        ("<os>", "<future/>", "the setting future"),
        ("<hostdev", "<watchdog/>", "the setting devices/watchdog"),
        (
            "<boot order",
            "<serial>d1</serial>",
            "the serial number \"d1\"",
        ),
        (
            "<boot order",
            "<readonly/>",
            "the setting devices/disk/readonly",
        ),
        (
            "<mac ",
            "<link state='down'/>",
            "that network card 1 is disconnected",
        ),
        (
            "<mac ",
            "<vlan><tag id='7'/></vlan>",
            "VLAN 7 of network card 1",
        ),
        (
            "<hostdev",
            "<disk><target dev='vdc'/></disk>",
            "a disk that has no file",
        ),
    ] {
        check("libvirt.xml", before, added, expected);
    }
    for (before, added, expected) in [
        ("name:", "watchdog: i6300esb\n", "the setting watchdog"),
        ("iothread", "ro=1,", "the setting scsi1/ro"),
        ("iothread", "serial=d1,", "the serial number \"d1\""),
        (
            "tag=",
            "link_down=1,",
            "that network card 1 is disconnected",
        ),
        ("tag=", "mtu=9000,", "the setting net0/mtu"),
    ] {
        check("proxmox.conf", before, added, expected);
    }
    for (added, expected) in [
        (
            "serial0.present = \"TRUE\"\nserial0.fileName = \"x\"\n",
            "the setting serial0",
        ),
        (
            "vhv.enable = \"TRUE\"\ntools.syncTime = \"FALSE\"\n",
            "the setting vhv.enable",
        ),
        (
            "scsi0:2.mode = \"independent-nonpersistent\"\n",
            "the setting scsi0:2.mode",
        ),
        (
            "ethernet1.startConnected = \"FALSE\"\n",
            "that network card 2 is disconnected",
        ),
        (
            "sound.present = \"TRUE\"\nfloppy0.present = \"FALSE\"\n",
            "the sound card",
        ),
    ] {
        check("vmware.vmx", "numvcpus", added, expected);
    }
    let port = "<Item><rasd:ElementName>COM1</rasd:ElementName><rasd:ResourceType>21</rasd:ResourceType></Item>";
    check("vmware.ovf", "<vmw:Config", port, "the device \"COM1\"");
    let nested = "<vmw:Config vmw:key=\"nestedHVEnabled\" vmw:value=\"true\"/>";
    check(
        "vmware.ovf",
        "<vmw:Config",
        nested,
        "the setting nestedHVEnabled",
    );
    let folders = "<SharedFolders><SharedFolder name=\"a\"/></SharedFolders><UART><Port enabled=\"false\"/></UART>";
    check(
        "virtualbox.ovf",
        "<RTC",
        folders,
        "the setting VirtualSystem/Machine/Hardware/SharedFolders",
    );

    let clock = further_losses("libvirt.xml", "'utc'", "'variable' adjustment='3600'");
    assert!(clock[0].starts_with("the offset of its clock"));
    let many = String::from_iter((0..1000).map(|number| format!("<e{number}/>")));
    let losses = further_losses("libvirt.xml", "<os>", &format!("{many}<os>"));
    assert_eq!(losses.last().unwrap(), FURTHER_NOTES);
    let buses = ForeignVm::parse(&example("libvirt.xml"))
        .unwrap()
        .changed_buses();
    assert!(buses[0].contains("virtio becomes scsi"), "{buses:?}");
}

#[test]
fn ordinary_forms_are_read_and_harmful_ones_refused() {
    let ovf = example("vmware.ovf");
    let collection = ovf
        .replace(
            "<VirtualSystem ",
            "<VirtualSystemCollection><VirtualSystem ",
        )
        .replace(
            "</VirtualSystem>",
            "</VirtualSystem></VirtualSystemCollection>",
        );
    // Its empty disk comes first, and has its size in a property.
    let without_order = ovf
        .replace("vmw:type=\"disk\"", "")
        .replace("ovf:capacity=\"3\"", "ovf:capacity=\"${address}\"")
        .replace("ovf:type=\"string\"", "ovf:value=\"3\"");
    for text in [collection, without_order] {
        assert_eq!(summary(&text), summary(&ovf));
    }
    let rom = example("libvirt.xml").replace("type='pflash'", "type='rom'");
    assert_eq!(summary(&rom)[3], "uefi");

    let encrypted =
        example("libvirt.xml").replace("<target dev='vda'", "<encryption format='luks'/><target");
    let namespaces = String::from_iter((0..2000).map(|number| format!(" xmlns:n{number}='u'")));
    let crowded = format!("<domain{namespaces}>{}</domain>", "<b/>".repeat(19_000));
    for (text, cause) in [(encrypted, "qemu-img convert"), (crowded, "64 namespaces")] {
        let refusal = ForeignVm::parse(&text).unwrap_err();
        assert!(refusal.contains(cause), "{refusal}");
    }
    let dir = tempfile::tempdir().unwrap();
    let refusal = open(dir.path(), "vzdump.vma", b"VMA\0\0\0\0\x01")
        .err()
        .unwrap();
    assert!(refusal.contains("vma extract"), "{refusal}");
}

#[test]
fn the_copy_of_a_block_device_is_a_qcow2_image_only_with_the_described_size() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path();
    run(
        folder,
        "head -c 1M /dev/urandom >model; truncate -s 4M model; qemu-img convert -f raw -O qcow2 model vm-1-disk-0",
    );
    let read = |size: &str| {
        let text = format!("scsi0: lvm:vm-1-disk-0,size={size}");
        content(&mut open(folder, "1.conf", text)?, 0)
    };
    assert!(read("4M").unwrap() == fs::read(folder.join("model")).unwrap());
    assert!(read("8M").unwrap_err().contains("add .qcow2 or .raw"));

    run(folder, "truncate -s 4M vm-1-disk-0");
    assert!(read("4M").unwrap().starts_with(b"QFI"));
}

#[test]
fn a_disk_of_a_running_qemu_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path();
    run(folder, "qemu-img create -q -f qcow2 used.qcow2 1M");
    let mut writer = Command::new("qemu-io")
        .args(["-f", "qcow2", "used.qcow2"])
        .current_dir(folder)
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    // It prints its prompt once it has the disk.
    writer
        .stdout
        .as_mut()
        .unwrap()
        .read_exact(&mut [0])
        .unwrap();

    let import = || open(folder, "1.conf", "scsi0: local:used.qcow2").map(drop);
    assert!(import().unwrap_err().contains("shut that guest down"));
    let as_image = crate::unpack_disk(&folder.join("used.qcow2"), folder, &|_, _| ());
    assert!(
        as_image
            .unwrap_err()
            .to_string()
            .contains("shut that guest down")
    );
    drop(writer.stdin.take());
    writer.wait().unwrap();
    assert_eq!(import(), Ok(()));
}

#[test]
fn the_disk_with_a_system_boots_unless_a_user_or_the_description_names_another() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path();
    // Windows writes boot code to a disk for data too, but marks no partition as active.
    for (name, flag) in [("data", 0), ("system", 0x80)] {
        let mut disk = vec![0; 1 << 20];
        disk[..100].fill(0x90);
        disk[446] = flag;
        disk[510..512].copy_from_slice(&[0x55, 0xaa]);
        fs::write(folder.join("raw"), disk).unwrap();
        run(
            folder,
            &format!("qemu-img convert -f raw -O vmdk raw {name}.vmdk"),
        );
    }
    let text = "config.version = \"8\"\nide1:1.present = \"TRUE\"\nide1:1.fileName = \"data.vmdk\"\n\
                scsi0:0.present = \"TRUE\"\nscsi0:0.fileName = \"system.vmdk\"\n";
    let first = |text: &str, wanted| {
        let (mut vm, mut files) = open(folder, "a.vmx", text).unwrap();
        let chosen = files.choose_boot_disk(&mut vm, wanted, folder, &|_, _| ());
        chosen.map_err(|error| error.to_string())?;
        let name = vm.disks[0].file.clone().unwrap();
        let flag = content(&mut (vm, files), 0)?[446];
        Ok::<_, String>((name, flag))
    };
    assert_eq!(first(text, None), Ok(("system.vmdk".into(), 0x80)));
    assert_eq!(first(text, Some("data.vmdk")), Ok(("data.vmdk".into(), 0)));
    let ordered = format!("{text}bios.hddOrder = \"ide1:1\"");
    assert_eq!(first(&ordered, None), Ok(("data.vmdk".into(), 0)));
    assert!(
        first(text, Some("x"))
            .unwrap_err()
            .contains("data.vmdk, system.vmdk")
    );
}

fn ovf_with_disk(second_disk: &str) -> String {
    let item = |id: &str| {
        format!(
            "<Item><ResourceType>17</ResourceType><HostResource>ovf:/disk/{id}</HostResource></Item>"
        )
    };
    format!(
        "<Envelope><References><File id='f' href='a.vmdk'/></References>\
         <DiskSection><Disk diskId='a' fileRef='f' parentRef=''/>{second_disk}</DiskSection>\
         <VirtualSystem><VirtualHardwareSection>{}{}</VirtualHardwareSection></VirtualSystem></Envelope>",
        item("a"),
        item("b")
    )
}

#[test]
fn an_empty_reference_to_a_file_means_an_empty_disk() {
    let disk = "<Disk diskId='b' capacity='4' capacityAllocationUnits='byte * 2^30' fileRef=''/>";
    let vm = ForeignVm::parse(&ovf_with_disk(disk)).unwrap();
    assert_eq!(
        (&vm.disks[1].file, vm.disks[1].bytes),
        (&None, Some(4 << 30))
    );
}

#[test]
fn a_description_is_read_in_the_encoding_that_it_declares() {
    let vmx = |encoding: &str, name: &[u8]| {
        let head = format!(
            ".encoding = \"{encoding}\"\rconfig.version = \"8\"\rsata0:0.present = \"TRUE\"\r"
        );
        [
            head.as_bytes(),
            b"sata0:0.fileName = \"",
            name,
            b".vmdk\"\r",
        ]
        .concat()
    };
    let xml = |name: &[u8]| {
        let head =
            b"<?xml version='1.0' encoding='windows-1251'?><domain><devices><disk><source file='";
        [head, name, b".vmdk'/></disk></devices></domain>"].concat()
    };
    for (bytes, expected) in [
        (vmx("GBK", b"\xd3\xca\xbc\xfe"), "邮件"),
        (vmx("Shift_JIS", b"\x83\x5c"), "ソ"),
        (vmx("windows-1252", b"5\x80"), "5€"),
        (vmx("GBK", "邮件".as_bytes()), "邮件"),
        (xml(b"\xe4\xe0"), "да"),
    ] {
        let vm = ForeignVm::parse(&crate::archive::decode(&bytes)).unwrap();
        assert_eq!(vm.disks[0].file, Some(format!("{expected}.vmdk")));
    }
}

#[test]
fn secure_boot_is_kept_or_listed() {
    let read = |os: &str| {
        let disk = "<devices><disk><source file='a.img'/></disk></devices>";
        let vm = ForeignVm::parse(&format!("<domain><os>{os}</os>{disk}</domain>")).unwrap();
        let is_listed = vm
            .not_kept
            .iter()
            .any(|what| what.starts_with("Secure Boot"));
        (vm.hardware.secure_boot, is_listed)
    };
    let loader = |file: &str| format!("<loader secure='yes' type='pflash'>/{file}</loader>");
    let without_keys = loader("OVMF_CODE_4M.ms.fd") + "<nvram template='/OVMF_VARS_4M.fd'/>";

    assert_eq!(read(&loader("OVMF_CODE_4M.ms.fd")), (Some(true), false));
    assert_eq!(read(&loader("OVMF_CODE.secboot.fd")), (None, true));
    assert_eq!(read(&without_keys), (None, false));
}

#[test]
fn lines_of_a_vmx_file_that_have_no_effect_are_listed() {
    let text = "config.version = \"8\"\nmemsize = \"512\"\nnumvcpus 4\nMemSize = \"1024\"\n\
                sata0:0.present = \"TRUE\"\nsata0:0.fileName = \"a.vmdk\"\n";
    let expected = [
        "line 3, which is no setting",
        "line 2, whose value line 4 replaces",
    ];
    assert_eq!(ForeignVm::parse(text).unwrap().not_kept, expected);
}
