//! Reads a `.vmx` file of VMware: lines such as `scsi0:0.fileName = "mail.vmdk"`.

use std::collections::BTreeMap;

use blixard_core::DiskBus;

use super::{ForeignDisk, ForeignVm, number, unescaped};

/// Controllers in the order in which the firmware tries their disks.
const CONTROLLERS: [&str; 4] = ["ide", "scsi", "sata", "nvme"];
/// Most network cards of a VM of VMware.
const CARDS_MAX: usize = 10;

/// Values by their keys in lower case.
struct Settings(BTreeMap<String, String>);

impl Settings {
    fn of(text: &str) -> Self {
        let pairs = text
            .lines()
            .filter(|line| !line.trim_start().starts_with('#'))
            .filter_map(|it| it.split_once('='));
        Self(
            pairs
                .map(|(key, value)| (key.trim().to_lowercase(), unquoted(value.trim())))
                .collect(),
        )
    }

    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    fn is(&self, key: &str, value: &str) -> bool {
        self.get(key)
            .is_some_and(|own| own.eq_ignore_ascii_case(value))
    }

    fn has(&self, device: &str) -> bool {
        self.is(&format!("{device}.present"), "true")
    }
}

/// Removes the quotes around a value, and decodes escapes such as `|22`.
fn unquoted(value: &str) -> String {
    unescaped(
        value
            .strip_prefix('"')
            .and_then(|rest| rest.split('"').next())
            .unwrap_or(value),
        '|',
    )
}

pub(super) fn is_one(text: &str) -> bool {
    let settings = Settings::of(text);
    settings
        .get("virtualhw.version")
        .or(settings.get("config.version"))
        .is_some()
}

pub(super) fn read(text: &str) -> Result<ForeignVm, String> {
    let settings = Settings::of(text);
    let system = settings.get("guestos").unwrap_or_default().to_lowercase();
    if system.starts_with("arm-") {
        return Err("its guest is for ARM, and only x86 guests run".to_owned());
    }
    if settings.get("encryption.data").is_some() && settings.get("memsize").is_none() {
        return Err("it is encrypted; decrypt it in VMware".to_owned());
    }

    let name = settings.get("displayname").map(str::to_owned);
    let mut vm = ForeignVm {
        format: "VMware",
        name,
        ..ForeignVm::default()
    };
    vm.vcpus = Some(number(
        "number of processors",
        settings.get("numvcpus").unwrap_or("1"),
    )?);
    vm.memory_mib = settings
        .get("memsize")
        .map(|mib| number("memory", mib))
        .transpose()?;
    vm.set_uefi(settings.is("firmware", "efi"));
    vm.hardware.secure_boot = settings
        .is("uefi.secureboot.enabled", "true")
        .then_some(true);
    vm.hardware.tpm = settings.has("vtpm");
    if system.starts_with("win") {
        vm.expect_windows();
    }
    if let Some(uuid) = settings.get("uuid.bios") {
        set_uuid(
            &mut vm,
            uuid,
            settings
                .get("virtualhw.version")
                .and_then(|version| version.parse().ok()),
        );
    }

    read_drives(&settings, &mut vm)?;
    for card in (0..CARDS_MAX)
        .map(|index| format!("ethernet{index}"))
        .filter(|card| settings.has(card))
    {
        let get = |key: &str| settings.get(&format!("{card}.{key}"));
        let is_static = settings.is(&format!("{card}.addresstype"), "static");
        let address = if is_static {
            get("address")
        } else {
            get("generatedaddress").or(get("address"))
        };
        vm.add_card(get("virtualdev").unwrap_or_default(), address);
    }
    for (device, what) in [
        ("sound", "the sound card"),
        (
            "pcipassthru0",
            "the devices of the host that are passed through",
        ),
        ("sharedfolder0", "the folders that the host shares"),
    ] {
        if settings.has(device) {
            vm.lose(what);
        }
    }
    if settings
        .get("checkpoint.vmstate")
        .is_some_and(|file| !file.is_empty())
    {
        vm.lose("its saved memory: resume it in VMware and shut it down, or its disks are as after a power loss");
    }
    Ok(vm)
}

/// Sets the UUID that a guest sees for the bytes of `uuid.bios`. From version 13 of the hardware, it reads the first
/// three fields as little-endian.
pub(super) fn set_uuid(vm: &mut ForeignVm, bytes: &str, version: Option<u32>) {
    vm.set_uuid(bytes);
    if let Some(uuid) = vm
        .hardware
        .uuid
        .as_mut()
        .filter(|_| version.is_some_and(|version| version >= 13))
    {
        for field in [0..4, 4..6, 6..8] {
            uuid.0[field].reverse();
        }
    }
}

fn read_drives(settings: &Settings, vm: &mut ForeignVm) -> Result<(), String> {
    let first = settings
        .get("bios.hddorder")
        .and_then(|order| order.split(',').next())
        .map(str::trim);
    let place = |drive: &str| {
        let kind = CONTROLLERS
            .iter()
            .position(|kind| drive.starts_with(kind))?;
        let (controller, unit) = drive[CONTROLLERS[kind].len()..].split_once(':')?;
        Some((
            first != Some(drive),
            kind,
            controller.parse::<u8>().ok()?,
            unit.parse::<u8>().ok()?,
        ))
    };
    let drives = settings
        .0
        .keys()
        .filter_map(|key| key.strip_suffix(".present"))
        .filter(|drive| settings.has(drive));

    for drive in
        BTreeMap::from_iter(drives.filter_map(|drive| Some((place(drive)?, drive)))).into_values()
    {
        let file = settings
            .get(&format!("{drive}.filename"))
            .unwrap_or_default();
        let kind = settings
            .get(&format!("{drive}.devicetype"))
            .unwrap_or_default()
            .to_lowercase();
        if kind == "cdrom-image" {
            vm.lose_cd(file);
        } else if kind.contains("passthru") {
            vm.lose("the devices of the host that are passed through");
        } else if !kind.contains("cdrom") {
            if file.is_empty() {
                return Err(format!("its disk {drive} has no file"));
            }
            let bus = if drive.starts_with("nvme") {
                DiskBus::Nvme
            } else {
                DiskBus::Sata
            };
            vm.disks.push(ForeignDisk {
                file: Some(file.replace('\\', "/")),
                bus,
                ..ForeignDisk::default()
            });
        }
    }
    Ok(())
}
