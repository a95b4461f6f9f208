//! Reads the XML of a libvirt domain, as `virsh dumpxml` and `virt-install --print-xml` print it.

use blixard_core::DiskBus;

use super::xml::Element;
use super::{
    ForeignDisk, ForeignVm, HUGE_PAGES, SHARED_FOLDERS, SOUND_CARD, TOPOLOGY, number, scaled,
    shortened,
};

/// Elements that describe the old host, or hardware that each VM has here.
const WITHOUT_EFFECT: &str = "metadata title description currentMemory resource seclabel on_poweroff on_reboot \
    on_crash pm os/boot os/bootmenu features/acpi features/apic features/pae features/vmport features/smm \
    features/hyperv clock/timer devices/emulator devices/controller devices/input devices/graphics devices/video \
    devices/audio devices/console devices/rng devices/tpm devices/memballoon";
/// Such elements of a disk and of a network card.
const DISK_WITHOUT_EFFECT: &str = "address alias backingStore driver target boot source/seclabel";
const CARD_WITHOUT_EFFECT: &str = "address alias target source driver rom boot";
/// Channels of the guest agent, which each VM has, and of SPICE, which goes with its screen.
const USUAL_CHANNELS: [&str; 2] = ["org.qemu.guest_agent.0", "com.redhat.spice.0"];

pub(super) fn read(domain: &Element) -> Result<ForeignVm, String> {
    let mut vm = ForeignVm {
        format: "libvirt",
        name: domain.text_at("name").map(str::to_owned),
        ..Default::default()
    };
    let architecture = domain.attribute_at("os/type", "arch").unwrap_or("x86_64");
    if !["x86_64", "i686"].contains(&architecture) {
        return Err(format!(
            "its guest is for {:?}, and only x86 guests are imported from a description; `blixard image import` takes its disk",
            shortened(architecture)
        ));
    }

    if let Some(vcpu) = domain.at("vcpu") {
        vm.vcpus = Some(number(
            "number of processors",
            vcpu.attribute("current").unwrap_or(&vcpu.text),
        )?);
    }
    if let Some(memory) = domain.at("memory") {
        let unit = unit_bytes(memory.attribute("unit").unwrap_or("KiB"))
            .ok_or("its memory has an unknown unit")?;
        vm.memory_mib = Some(scaled("memory", &memory.text, unit)?.div_ceil(1 << 20));
    }
    if let Some(uuid) = domain.text_at("uuid") {
        vm.set_uuid(uuid);
    }

    read_firmware(domain, &mut vm);
    read_clock(domain, &mut vm);
    vm.hardware.hyperv = domain.at("features/hyperv").is_some();
    for (path, what) in [
        (
            "os/kernel",
            "the kernel that it boots directly: its disk needs a boot loader",
        ),
        ("cpu/topology", TOPOLOGY),
        ("cpu/model", "its CPU model: --cpu sets one"),
        ("cputune", "the pinning and limits of its processors"),
        ("memoryBacking/hugepages", HUGE_PAGES),
        ("commandline", "its extra arguments of QEMU"),
    ] {
        if let Some(element) = domain.at(path) {
            element.dismiss();
            vm.lose(what);
        }
    }

    if let Some(devices) = domain.at("devices") {
        read_devices(devices, &mut vm)?;
    }
    domain.dismiss_all(WITHOUT_EFFECT);
    Ok(vm)
}

fn read_clock(domain: &Element, vm: &mut ForeignVm) {
    let offset = domain.attribute_at("clock", "offset").unwrap_or("utc");
    let basis = domain.attribute_at("clock", "basis");
    vm.hardware.local_time =
        matches!(offset, "localtime" | "timezone") || basis == Some("localtime");
    if !matches!(offset, "utc" | "localtime") {
        vm.lose("the offset of its clock: it gets UTC or the host's local time, as --local-time chooses");
    }
}

/// Returns the bytes of a unit: `M` and `MiB` are powers of 1024, `MB` is one of 1000.
fn unit_bytes(unit: &str) -> Option<u64> {
    let unit = unit.to_lowercase();
    if ["b", "byte", "bytes"].contains(&unit.as_str()) {
        return Some(1);
    }
    let (prefix, rest) = unit.split_at_checked(1)?;
    let base: u64 = match rest {
        "" | "ib" => 1024,
        "b" => 1000,
        _ => return None,
    };
    Some(base.pow("kmgt".find(prefix)? as u32 + 1))
}

fn read_firmware(domain: &Element, vm: &mut ForeignVm) {
    // Older descriptions load OVMF as a ROM, and name only its file.
    let loader = domain
        .text_at("os/loader")
        .unwrap_or_default()
        .to_lowercase();
    let is_uefi = domain.attribute_at("os", "firmware") == Some("efi")
        || domain.attribute_at("os/loader", "type") == Some("pflash")
        || ["ovmf", "edk2"].iter().any(|name| loader.contains(name));
    vm.set_uefi(is_uefi);
    if !is_uefi && !loader.is_empty() {
        vm.lose(format!("its firmware {loader:?}: it gets a BIOS"));
    }

    // A loader with `secure` only allows Secure Boot. It is on when the variables have keys.
    let features = domain
        .at("os/firmware")
        .into_iter()
        .flat_map(|firmware| firmware.all("feature"));
    let keys = features
        .filter(|feature| feature.attribute("name") == Some("enrolled-keys"))
        .find_map(|feature| feature.attribute("enabled"));
    let has_keys = match (keys, domain.attribute_at("os/nvram", "template")) {
        (Some(enabled), _) => Some(enabled == "yes"),
        (None, Some(template)) => Some(template.contains(".ms.") || template.contains("secboot")),
        // libvirt then takes the variables that belong to the loader.
        (None, None) if loader.contains(".ms.") || loader.contains("-ms-") => Some(true),
        (None, None) => None,
    };
    if has_keys.is_none() && domain.attribute_at("os/loader", "secure") == Some("yes") {
        vm.lose("Secure Boot, if its variables had keys: --secure-boot turns it on");
    }
    vm.hardware.secure_boot = (has_keys == Some(true)).then_some(true);
    domain.dismiss_all("os/firmware os/nvram");
}

fn read_devices(devices: &Element, vm: &mut ForeignVm) -> Result<(), String> {
    let has_virtio_scsi = devices.all("controller").any(is_virtio_scsi);
    let mut disks = Vec::new();
    for device in &devices.children {
        let loss = match device.name.as_str() {
            "disk" => {
                disks.extend(read_drive(device.read(), has_virtio_scsi, vm)?);
                continue;
            }
            "interface" => {
                read_card(device.read(), vm);
                continue;
            }
            "tpm" => {
                vm.hardware.tpm = true;
                continue;
            }
            "memballoon" if device.attribute("model") == Some("none") => {
                vm.hardware.balloon = Some(false);
                continue;
            }
            "serial" if device.attribute("type") == Some("pty") => None,
            "channel" if is_usual_channel(device) => None,
            "redirdev" => Some("the USB devices of a SPICE client"),
            "hostdev" => {
                vm.lose(super::host_devices::of_libvirt(device));
                None
            }
            "filesystem" => Some(SHARED_FOLDERS),
            "sound" => Some(SOUND_CARD),
            _ => continue,
        };
        device.dismiss();
        if let Some(loss) = loss {
            vm.lose(loss);
        }
    }
    vm.has_boot_order = disks.iter().any(|(order, _)| order.is_some());
    disks.sort_by_key(|(order, _)| order.unwrap_or(u32::MAX));
    vm.disks = disks.into_iter().map(|(_, disk)| disk).collect();
    Ok(())
}

fn is_virtio_scsi(controller: &Element) -> bool {
    controller.attribute("type") == Some("scsi")
        && controller
            .attribute("model")
            .is_some_and(|model| model.starts_with("virtio"))
}

fn is_usual_channel(channel: &Element) -> bool {
    let name = channel.attribute_at("target", "name");
    name.is_some_and(|name| USUAL_CHANNELS.contains(&name))
}

/// Returns a disk with its place in the boot order. Other drives have none.
fn read_drive(
    drive: &Element,
    has_virtio_scsi: bool,
    vm: &mut ForeignVm,
) -> Result<Option<(Option<u32>, ForeignDisk)>, String> {
    let source = ["file", "dev", "volume", "name"]
        .into_iter()
        .find_map(|name| drive.attribute_at("source", name));
    let kind = drive.attribute("device").unwrap_or("disk");
    let (Some(file), "disk" | "lun") = (source, kind) else {
        match (kind, source) {
            ("cdrom", Some(file)) => vm.lose_cd(file),
            ("cdrom" | "floppy", None) => {}
            (_, Some(file)) => vm.lose(format!("the {} {file:?}", shortened(kind))),
            (_, None) => vm.lose("a disk that has no file"),
        }
        drive.dismiss();
        return Ok(None);
    };
    if drive
        .at("encryption")
        .or(drive.at("source/encryption"))
        .is_some()
    {
        return Err(format!(
            "its disk {:?} is encrypted; decrypt a copy with `qemu-img convert --object secret,id=key,file=KEY_FILE \
             --image-opts driver=luks,key-secret=key,file.filename=DISK -O qcow2 COPY` (for qcow2: \
             driver=qcow2,encrypt.key-secret=key), and describe that without <encryption>",
            shortened(file)
        ));
    }

    let device_name = drive.attribute_at("target", "dev").unwrap_or_default();
    let bus = match drive.attribute_at("target", "bus") {
        Some("virtio") => DiskBus::Virtio,
        None if device_name.starts_with("vd") => DiskBus::Virtio,
        Some("scsi") if has_virtio_scsi => DiskBus::Scsi,
        Some("nvme") => DiskBus::Nvme,
        _ => DiskBus::Sata,
    };
    if let Some(serial) = drive.text_at("serial") {
        vm.lose_serial_number(serial);
    }
    let disk = ForeignDisk {
        file: Some(file.to_owned()),
        is_raw: drive.attribute_at("driver", "type") == Some("raw"),
        is_device: drive.attribute_at("source", "file").is_none(),
        bus,
        ..ForeignDisk::default()
    };
    let order = drive.attribute_at("boot", "order");
    drive.dismiss_all(DISK_WITHOUT_EFFECT);
    Ok(Some((order.and_then(|order| order.parse().ok()), disk)))
}

fn read_card(card: &Element, vm: &mut ForeignVm) {
    vm.add_card(
        card.attribute_at("model", "type").unwrap_or_default(),
        card.attribute_at("mac", "address"),
    );
    if card.attribute_at("link", "state") == Some("down") {
        vm.lose_link_state();
    }
    for tag in card.all("vlan").flat_map(|vlan| vlan.all("tag")) {
        vm.lose_vlan(tag.attribute("id").unwrap_or_default());
    }
    card.dismiss_all(CARD_WITHOUT_EFFECT);
}
