//! Tests of the search for devices, in a folder like /sys. The deep check `devices` tests them with a real kernel.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use blixard_core::NodeId;

use super::*;

fn write_all(folder: &Path, attributes: &[(&str, &str)]) {
    fs::create_dir_all(folder).unwrap();
    for (name, value) in attributes {
        fs::write(folder.join(name), format!("{value}\n")).unwrap();
    }
}

fn link(target: &Path, path: &Path) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    symlink(target, path).unwrap();
}

fn add_usb(host: &HostDevices, port: &str, address: u32, serial: &str) {
    let attributes = [
        ("bDeviceClass", "00"),
        ("idVendor", "10c4"),
        ("idProduct", "ea60"),
        ("serial", serial),
        ("busnum", "1"),
        ("devnum", &address.to_string()),
    ];
    write_all(&host.sys("bus/usb/devices").join(port), &attributes);
    write_all(&host.dev("bus/usb/001"), &[(&format!("{address:03}"), "")]);
}

fn add_pci(host: &HostDevices, address: &str, class: &str, group: &str) {
    let path = host.sys("bus/pci/devices").join(address);
    write_all(
        &path,
        &[("vendor", "0x8086"), ("device", "0x10d3"), ("class", class)],
    );
    let group = host.sys("kernel/iommu_groups").join(group);
    link(&path, &group.join("devices").join(address));
    link(&group, &path.join("iommu_group"));
}

fn set_driver(host: &HostDevices, address: &str, name: &str) {
    let driver = host.sys("bus/pci/drivers").join(name);
    fs::create_dir_all(&driver).unwrap();
    link(
        &driver,
        &host.sys("bus/pci/devices").join(address).join("driver"),
    );
}

fn definition(name: &str) -> DeviceDefinition {
    DeviceDefinition::new(name.parse().unwrap(), NodeId(1))
}

#[test]
fn a_usb_device_must_be_the_only_one_that_matches() {
    let dir = tempfile::tempdir().unwrap();
    let host = HostDevices {
        root: dir.path().into(),
    };
    let mut stick = definition("stick");
    stick.usb = Some("10C4:EA60".parse().unwrap());
    let problem = |definition: &DeviceDefinition| {
        host.problem_of(&Device::new(definition.clone(), PciGroup::new()))
    };
    assert_eq!(problem(&stick).unwrap(), "it is not plugged in");

    add_usb(&host, "1-4", 5, "first");
    assert_eq!(problem(&stick), None);
    let mut by_port = definition("other");
    by_port.port = Some("1-4".parse().unwrap());
    let refusal = host
        .check_new(&by_port, std::slice::from_ref(&stick))
        .unwrap_err();
    assert!(refusal.to_string().contains("named stick"), "{refusal}");

    add_usb(&host, "1-4.2", 6, "second");
    assert!(problem(&stick).unwrap().contains("1-4, 1-4.2"));
    stick.serial = Some("second".into());
    assert_eq!(host.usb_matches(&stick)[0].number(), 134);
    assert_eq!(problem(&stick), None);
}

#[test]
fn a_pci_device_comes_with_its_whole_group_unless_the_host_needs_a_part() {
    let dir = tempfile::tempdir().unwrap();
    let host = HostDevices {
        root: dir.path().into(),
    };
    write_all(&host.sys("bus/pci"), &[("drivers_probe", "")]);
    add_pci(&host, "0000:00:01.0", "0x060400", "1");
    add_pci(&host, "0000:01:00.0", "0x030000", "1");
    add_pci(&host, "0000:01:00.1", "0x020000", "1");
    add_pci(&host, "0000:00:1f.0", "0x060100", "2");
    add_pci(&host, "0000:00:1f.2", "0x010601", "2");
    set_driver(&host, "0000:00:1f.0", "lpc_ich");
    // AMD's dummy host bridge has no driver.
    add_pci(&host, "0000:00:03.0", "0x060000", "1");
    let check = |address: &str| {
        let mut card = definition("card");
        card.pci = Some(address.parse().unwrap());
        let group = host
            .check_new(&card, &[])
            .map_err(|error| error.to_string())?;
        Ok::<_, String>(Device::new(card, group))
    };

    let card = check("01:00.0").unwrap();
    let addresses = Vec::from_iter(card.group.keys().map(|address| address.as_str()));
    assert_eq!(addresses, ["0000:01:00.0", "0000:01:00.1"]);
    assert_eq!(host.problem_of(&card), None);
    assert!(
        check("00:1f.2")
            .unwrap_err()
            .contains("also has 0000:00:1f.0")
    );
    assert!(check("00:01.0").unwrap_err().contains("is a bridge"));

    // The second function is a network card in a bridge of the host.
    let second = host.sys("bus/pci/devices/0000:01:00.1");
    write_all(&second.join("net/test7"), &[("master", "")]);
    link(&second.join("net/test7"), &host.sys("class/net/test7"));
    assert!(
        check("01:00.0")
            .unwrap_err()
            .contains("uses its network card test7")
    );

    write_all(&second, &[("device", "0x1533")]);
    assert!(host.problem_of(&card).unwrap().contains("has changed"));
}

#[test]
fn a_hidden_path_to_an_nvme_disk_stands_for_the_disk() {
    let names = ["nvme2c10n1", "nvme0n1p2", "sdc"].map(host_use::shared_name);
    assert_eq!(names, ["nvme2n1", "nvme0n1p2", "sdc"]);
}

const CARD: &str = "0000:01:00.0";

/// Returns a host with one video card, and the group of that card.
fn host_with_video_card(root: &Path) -> (HostDevices, PciGroup) {
    let host = HostDevices { root: root.into() };
    write_all(&host.sys("bus/pci"), &[("drivers_probe", "")]);
    add_pci(&host, CARD, "0x030000", "1");
    let group = host.group_of(&CARD.parse().unwrap()).unwrap().functions;
    (host, group)
}

#[test]
fn a_video_card_that_a_program_has_open_is_refused() {
    for file in ["dri/renderD128", "nvidia3"] {
        let dir = tempfile::tempdir().unwrap();
        let (host, _) = host_with_video_card(dir.path());
        let card = host.sys("bus/pci/devices").join(CARD);
        write_all(&card, &[("boot_vga", "1")]);
        write_all(&card.join("drm/renderD128"), &[]);
        link(
            &card.join("drm/renderD128"),
            &host.sys("class/drm/renderD128"),
        );
        let nvidia = dir.path().join("proc/driver/nvidia/gpus").join(CARD);
        write_all(&nvidia, &[("information", "Model: A\nDevice Minor: \t 3")]);
        let [unused] = &host.list()[..] else {
            panic!("one device")
        };
        assert!(
            unused.obstacle.is_none() && unused.description.contains("boot display"),
            "{unused:?}"
        );

        write_all(&dir.path().join("proc/812"), &[("comm", "Xorg")]);
        link(&host.dev(file), &dir.path().join("proc/812/fd/9"));
        let obstacle = host.list()[0].obstacle.clone().unwrap();
        assert!(obstacle.contains("Xorg (process 812)"), "{obstacle}");
    }
}

#[test]
fn a_driver_that_does_not_let_go_fails_the_start_with_its_reason() {
    let dir = tempfile::tempdir().unwrap();
    let (host, group) = host_with_video_card(dir.path());
    set_driver(&host, CARD, "nvidia");
    write_all(&host.sys("bus/pci/drivers/vfio-pci"), &[]);
    // A write to a pipe without a reader waits, as the unbind does.
    let unbind = host.sys("bus/pci/drivers/nvidia/unbind");
    nix::unistd::mkfifo(&unbind, nix::sys::stat::Mode::S_IRWXU).unwrap();

    let mut vfio =
        Vfio::new(host, dir.path()).with_time_limit(std::time::Duration::from_millis(50));
    for _ in 0..2 {
        let error = vfio.take(&group).unwrap_err().to_string();
        assert!(error.contains("does not let go of 0000:01:00.0"), "{error}");
    }
    // The second start has not begun a second write.
    assert_eq!(fs::read_to_string(unbind).unwrap(), CARD);
}

#[test]
fn the_needs_of_a_card_follow_from_its_regions_and_its_iommu() {
    let dir = tempfile::tempdir().unwrap();
    let (host, group) = host_with_video_card(dir.path());
    let groups = [group];
    let card = host.sys("bus/pci/devices").join(CARD);
    let small = "0x00000000a0000000 0x00000000a0ffffff 0x0000000000040200\n0x0 0x0 0x0";
    write_all(&card, &[("resource", small)]);
    assert_eq!(host.needs_of(&groups), PciNeeds::default());

    // A card of 24 GB has a region of 32 GiB. The capabilities are those of an Intel desktop.
    let large = format!("{small}\n0x0000006000000000 0x00000067ffffffff 0x000000000014220c");
    write_all(&card, &[("resource", &large)]);
    write_all(
        &card.join("iommu/intel-iommu"),
        &[("cap", "d2008c40660462")],
    );
    let expected = PciNeeds {
        window_mib: Some(128 << 10),
        address_bits: Some(39),
    };
    assert_eq!(host.needs_of(&groups), expected);
}

#[test]
fn a_drive_behind_intel_vmd_is_listed_with_its_obstacle() {
    let dir = tempfile::tempdir().unwrap();
    let host = HostDevices {
        root: dir.path().into(),
    };
    add_pci(&host, "10000:e0:06.0", "0x060400", "9");
    add_pci(&host, "10000:e1:00.0", "0x010802", "9");

    let [drive] = &host.list()[..] else {
        panic!("one device")
    };
    assert!(drive.description.contains("10000:e1:00.0"));
    assert!(drive.obstacle.as_ref().unwrap().contains("turn VMD off"));
}
