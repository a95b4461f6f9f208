//! Reads the XML of a libvirt domain, as `virsh dumpxml` and `virt-install --print-xml` print it.

use blixard_core::DiskBus;

use super::xml::Element;
use super::{ForeignDisk, ForeignVm, number, scaled, shortened};

pub(super) fn read(domain: &Element) -> Result<ForeignVm, String> {
    let mut vm = ForeignVm {
        format: "libvirt",
        name: domain.text_at("name").map(str::to_owned),
        ..Default::default()
    };
    let architecture = domain.attribute_at("os/type", "arch").unwrap_or("x86_64");
    if !["x86_64", "i686"].contains(&architecture) {
        return Err(format!(
            "its guest is for {:?}, and only x86 guests run",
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
    domain
        .text_at("uuid")
        .into_iter()
        .for_each(|uuid| vm.set_uuid(uuid));

    read_firmware(domain, &mut vm);
    vm.hardware.local_time = domain.attribute_at("clock", "offset") == Some("localtime");
    vm.hardware.hyperv = domain.at("features/hyperv").is_some();
    for (path, what) in [
        (
            "os/kernel",
            "the kernel that it boots directly: its disk needs a boot loader",
        ),
        ("cputune", "the pinning and limits of its processors"),
        (
            "memoryBacking/hugepages",
            "huge pages: reserve them on the host, and add --huge-pages",
        ),
        ("commandline", "its extra arguments of QEMU"),
    ] {
        domain.at(path).into_iter().for_each(|_| vm.lose(what));
    }

    if let Some(devices) = domain.at("devices") {
        read_devices(devices, &mut vm)?;
    }
    Ok(vm)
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
    let is_uefi = domain.attribute_at("os", "firmware") == Some("efi")
        || domain.attribute_at("os/loader", "type") == Some("pflash");
    vm.set_uefi(is_uefi);

    // A loader with `secure` only allows Secure Boot. It is on when the variables have keys.
    let features = domain
        .at("os/firmware")
        .into_iter()
        .flat_map(|firmware| firmware.all("feature"));
    let keys = features
        .filter(|it| it.attribute("name") == Some("enrolled-keys"))
        .find_map(|it| it.attribute("enabled"));
    let template = domain
        .attribute_at("os/nvram", "template")
        .unwrap_or_default();
    let has_keys = keys.map_or(
        template.contains(".ms.") || template.contains("secboot"),
        |enabled| enabled == "yes",
    );
    vm.hardware.secure_boot = has_keys.then_some(true);
}

fn read_devices(devices: &Element, vm: &mut ForeignVm) -> Result<(), String> {
    let has_virtio_scsi = devices.all("controller").any(|it| {
        it.attribute("type") == Some("scsi")
            && it
                .attribute("model")
                .is_some_and(|model| model.starts_with("virtio"))
    });
    let mut disks = Vec::new();
    for device in &devices.children {
        let source = ["file", "dev", "volume", "name"]
            .into_iter()
            .find_map(|name| device.attribute_at("source", name));
        match (
            device.name.as_str(),
            device.attribute("device").unwrap_or("disk"),
            source,
        ) {
            ("disk", "cdrom", Some(file)) => vm.lose_cd(file),
            ("disk", "floppy", Some(file)) => vm.lose(format!("the floppy {file:?}")),
            ("disk", "disk" | "lun", Some(file)) => {
                let bus = match device.attribute_at("target", "bus") {
                    Some("virtio") => DiskBus::Virtio,
                    None if device
                        .attribute_at("target", "dev")
                        .is_some_and(|it| it.starts_with("vd")) =>
                    {
                        DiskBus::Virtio
                    }
                    Some("scsi") if has_virtio_scsi => DiskBus::Scsi,
                    Some("nvme") => DiskBus::Nvme,
                    _ => DiskBus::Sata,
                };
                let is_raw = device.attribute_at("driver", "type") == Some("raw");
                let order = device
                    .attribute_at("boot", "order")
                    .and_then(|order| order.parse().ok());
                let disk = ForeignDisk {
                    file: Some(file.to_owned()),
                    is_raw,
                    bus,
                    ..ForeignDisk::default()
                };
                disks.push((order.unwrap_or(u32::MAX), disk));
            }
            ("disk", "disk" | "lun", None) => {
                return Err("one of its disks has no file; give it one".to_owned());
            }
            ("interface", ..) => vm.add_card(
                device.attribute_at("model", "type").unwrap_or_default(),
                device.attribute_at("mac", "address"),
            ),
            ("tpm", ..) => vm.hardware.tpm = true,
            ("memballoon", ..) if device.attribute("model") == Some("none") => {
                vm.hardware.balloon = Some(false)
            }
            ("hostdev", ..) => vm.lose("the devices of the host that are passed through"),
            ("filesystem", ..) => vm.lose("the folders that the host shares"),
            ("sound", ..) => vm.lose("the sound card"),
            _ => {}
        }
    }
    disks.sort_by_key(|(order, _)| *order);
    vm.disks = disks.into_iter().map(|(_, disk)| disk).collect();
    Ok(())
}
