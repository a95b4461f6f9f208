//! Reads the configuration of a Proxmox VM: lines such as `scsi0: local-lvm:vm-100-disk-0,size=32G`.

use std::collections::BTreeMap;

use blixard_core::DiskBus;

use super::{ForeignDisk, ForeignVm, number};

/// Buses in the order in which a VM without a boot order tries them.
const BUSES: [&str; 4] = ["ide", "scsi", "virtio", "sata"];

/// Returns the keys and values of the present state. Sections with snapshots and pending changes follow it.
fn settings(text: &str) -> BTreeMap<&str, &str> {
    let lines = text
        .lines()
        .map(str::trim)
        .take_while(|line| !line.starts_with('['));
    let pairs = lines
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| line.split_once(':'));
    pairs
        .map(|(key, value)| (key.trim(), value.trim()))
        .collect()
}

pub(super) fn is_one(text: &str) -> bool {
    settings(text)
        .keys()
        .any(|key| *key == "rootfs" || numbered(key).is_some_and(|(bus, _)| BUSES.contains(&bus)))
}

/// Splits a key such as `net0`.
fn numbered(key: &str) -> Option<(&str, u32)> {
    let (kind, digits) = key.split_at(key.find(|c: char| c.is_ascii_digit())?);
    Some((kind, digits.parse().ok()?))
}

/// Returns an option of a value such as `a=1,b=2`.
fn option<'a>(value: &'a str, name: &str) -> Option<&'a str> {
    value
        .split(',')
        .find_map(|part| part.strip_prefix(name)?.strip_prefix('='))
}

/// Returns the option that may be given without its name.
fn main_option<'a>(value: &'a str, name: &str) -> &'a str {
    option(value, name)
        .or_else(|| value.split(',').find(|part| !part.contains('=')))
        .unwrap_or_default()
}

pub(super) fn read(text: &str) -> Result<ForeignVm, String> {
    let settings = settings(text);
    let get = |key: &str| settings.get(key).copied();
    if settings.contains_key("rootfs") {
        return Err("it describes a container, which has no kernel and no boot loader".to_owned());
    }
    if get("arch").is_some_and(|architecture| architecture != "x86_64") {
        return Err("its guest is not for x86, and only such guests run".to_owned());
    }

    let mut vm = ForeignVm {
        format: "Proxmox VE",
        name: get("name").map(str::to_owned),
        ..Default::default()
    };
    let count = |key| number::<u32>("number of processors", get(key).unwrap_or("1"));
    let all = count("sockets")?.saturating_mul(count("cores")?);
    vm.vcpus = Some(if get("vcpus").is_some() {
        count("vcpus")?
    } else {
        all
    });
    vm.memory_mib = Some(number(
        "memory",
        main_option(get("memory").unwrap_or("512"), "current"),
    )?);
    get("smbios1")
        .and_then(|value| option(value, "uuid"))
        .into_iter()
        .for_each(|uuid| vm.set_uuid(uuid));

    vm.set_uefi(get("bios") == Some("ovmf"));
    vm.hardware.secure_boot = get("efidisk0")
        .and_then(|it| option(it, "pre-enrolled-keys"))
        .filter(|it| *it == "1")
        .map(|_| true);
    vm.hardware.tpm = get("tpmstate0").is_some();
    if get("ostype").is_some_and(|system| system.starts_with('w')) {
        vm.expect_windows();
    }
    vm.hardware.local_time = get("localtime").map_or(vm.hardware.local_time, |value| value == "1");
    vm.hardware.balloon = (get("balloon") == Some("0")).then_some(false);

    let mut devices = Vec::from_iter(
        settings
            .iter()
            .filter_map(|(key, value)| Some((numbered(key)?, *key, *value))),
    );
    let order = get("boot")
        .and_then(|boot| option(boot, "order"))
        .or(get("bootdisk"))
        .unwrap_or_default();
    let first = order
        .split(';')
        .take(16)
        .find(|key| is_disk(key, get(key).unwrap_or_default()));
    devices.sort_by_key(|((kind, index), key, _)| {
        (
            first != Some(*key),
            BUSES.iter().position(|bus| bus == kind),
            *index,
        )
    });
    let has_virtio_scsi = get("scsihw").is_some_and(|model| model.starts_with("virtio"));
    for ((kind, _), key, value) in devices {
        read_device(&mut vm, (kind, key, value), has_virtio_scsi);
    }

    for (key, what) in [
        ("parent", "its snapshots"),
        ("vmstate", "its saved memory: it boots anew"),
        ("args", "its extra arguments of QEMU"),
        ("hookscript", "its hook script"),
        (
            "hugepages",
            "huge pages: reserve them on the host, and add --huge-pages",
        ),
    ] {
        get(key).into_iter().for_each(|_| vm.lose(what));
    }
    Ok(vm)
}

fn is_disk(key: &str, value: &str) -> bool {
    numbered(key).is_some_and(|(kind, _)| BUSES.contains(&kind))
        && !value.is_empty()
        && option(value, "media") != Some("cdrom")
        && !main_option(value, "file").contains("cloudinit")
}

fn read_device(vm: &mut ForeignVm, (kind, key, value): (&str, &str, &str), has_virtio_scsi: bool) {
    let volume = main_option(value, "file");
    match kind {
        _ if is_disk(key, value) => {
            let bus = match kind {
                "virtio" => DiskBus::Virtio,
                "scsi" if has_virtio_scsi => DiskBus::Scsi,
                _ => DiskBus::Sata,
            };
            let file = volume
                .split_once(':')
                .map_or(volume, |(_storage, name)| name);
            // A volume without an ending is a block device.
            let is_raw = file
                .rsplit_once('.')
                .is_none_or(|(_, ending)| ending == "raw");
            vm.disks.push(ForeignDisk {
                file: Some(file.to_owned()),
                is_raw,
                bus,
                ..ForeignDisk::default()
            });
        }
        _ if volume.contains("cloudinit") => {
            vm.lose("its settings of cloud-init: --cloud-init gives it new ones")
        }
        _ if BUSES.contains(&kind) && !["none", "cdrom", ""].contains(&volume) => {
            vm.lose_cd(volume)
        }
        "net" => {
            // The first option is `MODEL=ADDRESS`, unless both have names.
            let first = value.split(',').next().unwrap_or_default();
            let (model, address) = match option(value, "model") {
                Some(model) => (model, None),
                None => first
                    .split_once('=')
                    .map_or((first, None), |(model, address)| (model, Some(address))),
            };
            vm.add_card(model, option(value, "macaddr").or(address));
            if let Some(tag) = option(value, "tag") {
                vm.lose(format!(
                    "VLAN {tag} of {key}: `blixard net create` makes a LAN with it"
                ));
            }
            if option(value, "firewall") == Some("1") {
                vm.lose("its firewall rules, if it has any");
            }
        }
        "hostpci" | "usb" => vm.lose("the devices of the host that are passed through"),
        "virtiofs" => vm.lose("the folders that the host shares"),
        "audio" => vm.lose("the sound card"),
        "unused" => vm.lose(format!("the unused disk {volume:?}")),
        _ => {}
    }
}
