//! Reads the configuration of a Proxmox VM: lines such as `scsi0: local-lvm:vm-100-disk-0,size=32G`.

use blixard_core::DiskBus;

use super::settings::Settings;
use super::{ForeignDisk, ForeignVm, HUGE_PAGES, SHARED_FOLDERS, SOUND_CARD, TOPOLOGY, number};

/// Buses in the order in which a VM without a boot order tries them.
const BUSES: [&str; 4] = ["ide", "scsi", "virtio", "sata"];
/// Keys that describe the old host, or hardware that each VM has here.
const WITHOUT_EFFECT: &str =
    "meta digest description agent vga tablet hotplug kvm acpi machine vmgenid rng0 serial0";
/// Such options of a disk and of a network card.
const DISK_WITHOUT_EFFECT: [&str; 8] = [
    "aio",
    "backup",
    "cache",
    "discard",
    "iothread",
    "media",
    "replicate",
    "ssd",
];
const CARD_WITHOUT_EFFECT: [&str; 2] = ["bridge", "queues"];

/// Returns the keys and values of the present state. Sections with snapshots and pending changes follow it.
fn settings(text: &str) -> Settings {
    let lines = text
        .lines()
        .map(str::trim)
        .take_while(|line| !line.starts_with('['));
    let pairs = lines
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| line.split_once(':'));
    pairs
        .map(|(key, value)| (key.trim().to_owned(), value.trim().to_owned()))
        .collect()
}

pub(super) fn is_one(text: &str) -> bool {
    settings(text)
        .keys()
        .any(|key| key == "rootfs" || numbered(key).is_some_and(|(bus, _)| BUSES.contains(&bus)))
}

/// Splits a key such as `net0`.
fn numbered(key: &str) -> Option<(&str, u32)> {
    let (kind, digits) = key.split_at(key.find(|c: char| c.is_ascii_digit())?);
    Some((kind, digits.parse().ok()?))
}

/// Returns the named options of a value such as `a=1,b=2`.
fn options(value: &str) -> impl Iterator<Item = (&str, &str)> {
    value.split(',').filter_map(|part| part.split_once('='))
}

pub(super) fn option<'a>(value: &'a str, name: &str) -> Option<&'a str> {
    let (_, found) = options(value).find(|(own, _)| *own == name)?;
    Some(found)
}

/// Returns the option that may be given without its name.
fn main_option<'a>(value: &'a str, name: &str) -> &'a str {
    option(value, name)
        .or_else(|| value.split(',').find(|part| !part.contains('=')))
        .unwrap_or_default()
}

pub(super) fn read(text: &str) -> Result<ForeignVm, String> {
    let settings = settings(text);
    if settings.get("rootfs").is_some() {
        return Err("it describes a container, which has no kernel and no boot loader".to_owned());
    }
    if settings
        .get("arch")
        .is_some_and(|architecture| architecture != "x86_64")
    {
        return Err("its guest is not for x86, and only x86 guests are imported from a description; `blixard image import` takes its disk".to_owned());
    }

    let mut vm = ForeignVm {
        format: "Proxmox VE",
        name: settings.get("name").map(str::to_owned),
        ..Default::default()
    };
    let sockets = cpu_count(&settings, "sockets")?;
    vm.vcpus = Some(sockets.saturating_mul(cpu_count(&settings, "cores")?));
    if settings.get("vcpus").is_some() {
        vm.vcpus = Some(cpu_count(&settings, "vcpus")?);
    }
    if sockets > 1 {
        vm.lose(TOPOLOGY);
    }
    let memory = main_option(settings.get("memory").unwrap_or("512"), "current");
    vm.memory_mib = Some(number("memory", memory)?);

    read_machine(&settings, &mut vm);
    read_devices(&settings, &mut vm);
    for (key, what) in [
        ("parent", "its snapshots"),
        ("vmstate", "its saved memory: it boots anew"),
        ("cpu", "its CPU model: --cpu sets one"),
        ("args", "its extra arguments of QEMU"),
        ("hookscript", "its hook script"),
        ("hugepages", HUGE_PAGES),
    ] {
        if settings.get(key).is_some() {
            vm.lose(what);
        }
    }
    if text
        .lines()
        .any(|line| line.trim().eq_ignore_ascii_case("[pending]"))
    {
        vm.lose("its pending changes");
    }

    settings.dismiss_all(WITHOUT_EFFECT);
    for (key, value) in settings.unread() {
        // Both of these are off unless they are given.
        if !(value == "0" && matches!(key, "numa" | "onboot")) {
            vm.lose_setting(key);
        }
    }
    Ok(vm)
}

fn cpu_count(settings: &Settings, key: &str) -> Result<u32, String> {
    number("number of processors", settings.get(key).unwrap_or("1"))
}

/// Reads the firmware, the clock and the identity.
fn read_machine(settings: &Settings, vm: &mut ForeignVm) {
    for (name, value) in options(settings.get("smbios1").unwrap_or_default()) {
        match name {
            "uuid" => vm.set_uuid(value),
            "base64" => {}
            _ => vm.lose_setting(&format!("smbios1/{name}")),
        }
    }

    vm.set_uefi(settings.is("bios", "ovmf"));
    let variables = settings.get("efidisk0").unwrap_or_default();
    if option(variables, "pre-enrolled-keys") == Some("1") {
        vm.hardware.secure_boot = Some(true);
    }
    vm.hardware.tpm = settings.get("tpmstate0").is_some();
    if settings
        .get("ostype")
        .is_some_and(|system| system.starts_with('w'))
    {
        vm.expect_windows();
    }
    if let Some(value) = settings.get("localtime") {
        vm.hardware.local_time = value == "1";
    }
    vm.hardware.balloon = settings.is("balloon", "0").then_some(false);
}

fn read_devices(settings: &Settings, vm: &mut ForeignVm) {
    let boot_disk = settings.get("bootdisk");
    let order = settings.get("boot").and_then(|boot| option(boot, "order"));
    let mut order = order.or(boot_disk).unwrap_or_default().split(';').take(16);
    let first = order.find(|key| is_disk(key, settings.get(key).unwrap_or_default()));
    vm.has_boot_order = first.is_some();

    let keys = settings.keys();
    let mut devices = Vec::from_iter(keys.filter_map(|key| Some((numbered(key)?, key))));
    devices.sort_by_key(|((kind, index), key)| {
        let bus = BUSES.iter().position(|bus| bus == kind);
        (first != Some(*key), bus, *index)
    });
    let has_virtio_scsi = settings
        .get("scsihw")
        .is_some_and(|model| model.starts_with("virtio"));
    for ((kind, _), key) in devices {
        // This is read only for known kinds, so that all other keys are reported as unread.
        let value = || settings.get(key).unwrap_or_default();
        let loss = match kind {
            "virtio" => read_drive(vm, key, value(), DiskBus::Virtio),
            "scsi" if has_virtio_scsi => read_drive(vm, key, value(), DiskBus::Scsi),
            "scsi" | "sata" | "ide" => read_drive(vm, key, value(), DiskBus::Sata),
            "net" => read_card(vm, key, value()),
            "hostpci" | "usb" => Some(super::host_devices::of_proxmox(kind, value())),
            "virtiofs" => Some(SHARED_FOLDERS.to_owned()),
            "audio" => Some(SOUND_CARD.to_owned()),
            "unused" => Some(format!(
                "the unused disk {:?}",
                main_option(value(), "file")
            )),
            _ => continue,
        };
        settings.dismiss_all(key);
        if let Some(loss) = loss {
            vm.lose(loss);
        }
    }
}

fn is_disk(key: &str, value: &str) -> bool {
    numbered(key).is_some_and(|(kind, _)| BUSES.contains(&kind))
        && !value.is_empty()
        && option(value, "media") != Some("cdrom")
        && !main_option(value, "file").contains("cloudinit")
}

/// Adds a disk. Returns the loss of another drive.
fn read_drive(vm: &mut ForeignVm, key: &str, value: &str, bus: DiskBus) -> Option<String> {
    let volume = main_option(value, "file");
    if volume.contains("cloudinit") {
        return Some("its settings of cloud-init: --cloud-init gives it new ones".to_owned());
    }
    if !is_disk(key, value) {
        if !["none", "cdrom", ""].contains(&volume) {
            vm.lose_cd(volume);
        }
        return None;
    }

    let file = match volume.split_once(':') {
        Some((_storage, name)) => name,
        None => volume,
    };
    // A volume without an ending is a block device.
    let ending = file.rsplit_once('.').map(|(_, ending)| ending);
    let mut disk = ForeignDisk {
        file: Some(file.to_owned()),
        is_raw: ending.is_none_or(|ending| ending == "raw"),
        is_device: ending.is_none(),
        bus,
        ..ForeignDisk::default()
    };
    for (name, value) in options(value) {
        match name {
            "file" => {}
            "format" if disk.is_device => disk.is_raw = value == "raw",
            "format" => {}
            "size" => disk.bytes = bytes_of(value),
            "serial" => vm.lose_serial_number(value),
            _ if DISK_WITHOUT_EFFECT.contains(&name) => {}
            _ => vm.lose_setting(&format!("{key}/{name}")),
        }
    }
    vm.disks.push(disk);
    None
}

/// Parses a size such as `32G`.
fn bytes_of(size: &str) -> Option<u64> {
    let digits = size.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let units = ["", "K", "M", "G", "T"];
    let power = units
        .iter()
        .position(|unit| *unit == &size[digits.len()..])?;
    digits.parse::<u64>().ok()?.checked_mul(1 << (10 * power))
}

/// Adds a card. Returns the loss of its firewall.
fn read_card(vm: &mut ForeignVm, key: &str, value: &str) -> Option<String> {
    // The first option is `MODEL=ADDRESS`, unless both have names.
    let first = value.split(',').next().unwrap_or_default();
    let (model, address) = match (option(value, "model"), first.split_once('=')) {
        (Some(model), _) => (model, None),
        (None, Some((model, address))) => (model, Some(address)),
        (None, None) => (first, None),
    };
    vm.add_card(model, option(value, "macaddr").or(address));

    for (name, value) in options(value) {
        match name {
            "model" | "macaddr" | "firewall" => {}
            "tag" => vm.lose_vlan(value),
            "link_down" if value == "1" => vm.lose_link_state(),
            "link_down" => {}
            _ if name == model || CARD_WITHOUT_EFFECT.contains(&name) => {}
            _ => vm.lose_setting(&format!("{key}/{name}")),
        }
    }
    if option(value, "firewall") == Some("1") {
        return Some("its firewall rules, if it has any".to_owned());
    }
    None
}
