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
    let problem =
        |it: &DeviceDefinition| host.problem_of(&Device::new(it.clone(), PciGroup::new()));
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
    let check = |address: &str| {
        let mut card = definition("card");
        card.pci = Some(address.parse().unwrap());
        let group = host
            .check_new(&card, &[])
            .map_err(|error| error.to_string())?;
        Ok::<_, String>(Device::new(card, group))
    };

    let card = check("01:00.0").unwrap();
    let addresses = Vec::from_iter(card.group.keys().map(|it| it.as_str()));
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
