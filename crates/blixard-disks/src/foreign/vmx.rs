//! Reads a `.vmx` file of VMware: lines such as `scsi0:0.fileName = "mail.vmdk"`.

use std::collections::BTreeMap;

use blixard_core::DiskBus;

use super::settings::Settings;
use super::{
    ForeignDisk, ForeignVm, SHARED_FOLDERS, SOUND_CARD, TOPOLOGY, host_devices, number, unescaped,
};

/// Controllers in the order in which the firmware tries their disks.
const CONTROLLERS: [&str; 4] = ["ide", "scsi", "sata", "nvme"];
/// Most network cards of a VM of VMware.
const CARDS_MAX: usize = 10;
/// First parts of the keys that describe VMware itself, the old host, or hardware that each VM has here.
const WITHOUT_EFFECT: &str = "annotation bios checkpoint cleanshutdown config ehci extendedconfigfile fileSearchPath \
    gui guestinfo guestos hpet isolation mem migrate mks monitor numa nvram pcibridge powertype remotedisplay replay \
    sched softpoweroff svga tools toolscripts toolsinstallmanager usb usb_xhci uuid vc vcpu virtualhw vm vmci \
    vmotion vmware vmxstats vtpm";
/// Ignored properties of a drive, a controller or a card: the part of a key after the name of the device.
const DEVICE_WITHOUT_EFFECT: &str = "addresstype address generatedaddress generatedaddressoffset networkname \
    connectiontype vnet displayname linkstatepropagation uptcompatibility wakeonpcktrcv pcislotnumber virtualdev \
    saswwid redo autodetect clientdevice startconnected allowguestconnectioncontrol present";

/// Returns the values by their keys in lower case.
fn settings(text: &str) -> Settings {
    let pairs = text
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'))
        .filter_map(|line| line.split_once('='));
    pairs
        .map(|(key, value)| (key.trim().to_lowercase(), unquoted(value.trim())))
        .collect()
}

impl Settings {
    fn has(&self, device: &str) -> bool {
        self.is(&format!("{device}.present"), "true")
    }
}

/// Returns true if a key, such as `tools.syncTime`, changes nothing that a guest could tell here.
pub(super) fn is_without_effect(key: &str) -> bool {
    let first = key.split(['.', ':']).next().unwrap_or_default();
    let kind = first.trim_end_matches(|c: char| c.is_ascii_digit());
    let mut known = WITHOUT_EFFECT.split_whitespace();
    first.is_empty() || known.any(|known| known.eq_ignore_ascii_case(kind))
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

/// Returns true if the text is a `.vmx` file.
pub(super) fn is_one(text: &str) -> bool {
    let settings = settings(text);
    settings
        .get("virtualhw.version")
        .or(settings.get("config.version"))
        .is_some()
}

pub(super) fn read(text: &str) -> Result<ForeignVm, String> {
    let settings = settings(text);
    let system = settings.get("guestos").unwrap_or_default().to_lowercase();
    if system.starts_with("arm-") {
        return Err("its guest is for ARM, and only x86 guests are imported from a description; `blixard image import` takes its disk".to_owned());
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
    if settings.get("cpuid.corespersocket").is_some() {
        vm.lose(TOPOLOGY);
    }
    if let Some(mib) = settings.get("memsize") {
        vm.memory_mib = Some(number("memory", mib)?);
    }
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

    read_drives(&settings, &mut vm);
    for index in 0..CARDS_MAX {
        let card = format!("ethernet{index}");
        if settings.has(&card) {
            read_card(&settings, &card, &mut vm);
        }
    }
    if settings
        .get("checkpoint.vmstate")
        .is_some_and(|file| !file.is_empty())
    {
        vm.lose("its saved memory: resume it in VMware and shut it down, or its disks are as after a power loss");
    }
    report_the_rest(&settings, &mut vm);
    report_ignored_lines(text, &mut vm);
    Ok(vm)
}

fn read_card(settings: &Settings, card: &str, vm: &mut ForeignVm) {
    let mut address = settings.get(&format!("{card}.address"));
    if !settings.is(&format!("{card}.addresstype"), "static") {
        address = settings
            .get(&format!("{card}.generatedaddress"))
            .or(address);
    }
    let model = settings.get(&format!("{card}.virtualdev"));
    vm.add_card(model.unwrap_or_default(), address);
    if settings.is(&format!("{card}.startconnected"), "false") {
        vm.lose_link_state();
    }
}

/// Lists the lines that are no settings, and those whose value a later line replaces.
fn report_ignored_lines(text: &str, vm: &mut ForeignVm) {
    let mut seen = BTreeMap::new();
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let Some((key, value)) = line.split_once('=') else {
            vm.lose(format!("line {number}, which is no setting"));
            continue;
        };
        let value = unquoted(value.trim());
        if let Some((earlier, first)) =
            seen.insert(key.trim().to_lowercase(), (number, value.clone()))
            && first != value
        {
            vm.lose(format!(
                "line {earlier}, whose value line {number} replaces"
            ));
        }
    }
}

fn report_the_rest(settings: &Settings, vm: &mut ForeignVm) {
    // `is` and `has` mark keys as read, so the unread keys are collected before the loop calls them.
    for (key, _) in Vec::from_iter(settings.unread()) {
        let (device, property) = key.split_once('.').unwrap_or((key, ""));
        let kind = device.trim_end_matches(|c: char| c.is_ascii_digit() || c == ':');
        let is_kept_device = kind == "ethernet" || CONTROLLERS.contains(&kind);
        let is_absent = settings.is(&format!("{device}.present"), "false");
        let first_part = property.split('.').next().unwrap_or_default();
        let mut usual = DEVICE_WITHOUT_EFFECT.split_whitespace();
        if is_absent
            || is_without_effect(key)
            || (is_kept_device && usual.any(|part| part == first_part))
        {
            continue;
        }
        match kind {
            "sound" => vm.lose(SOUND_CARD),
            "pcipassthru" => vm.lose(host_devices::UNKNOWN),
            "sharedfolder" | "hgfs" => vm.lose(SHARED_FOLDERS),
            _ if !is_kept_device && settings.has(device) => vm.lose_setting(device),
            _ => vm.lose_setting(key),
        }
    }
}

/// Sets the UUID that a guest sees for the bytes of `uuid.bios`. From version 13 of VMware's virtual hardware on, the
/// guest reads the first three fields as little-endian.
pub(super) fn set_uuid(vm: &mut ForeignVm, bytes: &str, version: Option<u32>) {
    vm.set_uuid(bytes);
    if version.is_some_and(|version| version >= 13)
        && let Some(uuid) = &mut vm.hardware.uuid
    {
        for field in [0..4, 4..6, 6..8] {
            uuid.0[field].reverse();
        }
    }
}

/// Returns the kind of controller, the controller and the unit of a drive such as `scsi0:1`.
fn place_of(drive: &str) -> Option<(usize, u8, u8)> {
    let kind = CONTROLLERS
        .iter()
        .position(|kind| drive.starts_with(kind))?;
    let (controller, unit) = drive[CONTROLLERS[kind].len()..].split_once(':')?;
    Some((kind, controller.parse().ok()?, unit.parse().ok()?))
}

fn read_drives(settings: &Settings, vm: &mut ForeignVm) {
    let order = settings.get("bios.hddorder").map(str::to_lowercase);
    let first = order.as_deref().and_then(|order| order.split(',').next());
    let first = first.map(str::trim);

    // The drive that boots comes first, and the others follow by their places.
    let mut drives = BTreeMap::new();
    for key in settings.keys() {
        if let Some(drive) = key.strip_suffix(".present")
            && let Some(place) = place_of(drive)
            && settings.has(drive)
        {
            drives.insert((first != Some(drive), place), drive);
        }
    }

    for drive in drives.into_values() {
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
            vm.lose(host_devices::UNKNOWN);
        } else if !kind.contains("cdrom") {
            if file.is_empty() {
                vm.lose(format!("the disk {drive}, which has no file"));
                continue;
            }
            vm.has_boot_order |= first == Some(drive);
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
}
