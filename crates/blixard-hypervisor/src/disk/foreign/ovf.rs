//! Reads an OVF descriptor, with the extensions of VMware and VirtualBox.

use std::collections::HashMap;

use blixard_core::DiskBus;

use super::xml::Element;
use super::{ForeignDisk, ForeignVm, number, scaled, shortened, vmx};

/// Elements of one kind, by their ids.
type ById<'a> = HashMap<&'a str, &'a Element>;

pub(super) fn read(envelope: &Element) -> Result<ForeignVm, String> {
    if envelope.at("VirtualSystemCollection").is_some() || envelope.all("VirtualSystem").count() > 1
    {
        return Err("it has several VMs; export each on its own".to_owned());
    }
    let system = envelope
        .at("VirtualSystem")
        .ok_or("its OVF has no VirtualSystem")?;
    let section = system
        .at("VirtualHardwareSection")
        .ok_or("its OVF has no VirtualHardwareSection")?;
    let name = system
        .text_at("Name")
        .or(system.attribute("id"))
        .map(str::to_owned);
    let mut vm = ForeignVm {
        format: "OVF",
        name,
        ..ForeignVm::default()
    };

    let kinds = [
        system.attribute_at("OperatingSystemSection", "osType"),
        system.text_at("OperatingSystemSection/OSType"),
        system.text_at("OperatingSystemSection/Description"),
    ];
    if kinds
        .into_iter()
        .flatten()
        .map(str::to_lowercase)
        .any(|it| it.starts_with("win") || it.contains(" windows"))
    {
        vm.expect_windows();
    }
    if system
        .all("ProductSection")
        .any(|product| product.at("Property").is_some())
    {
        vm.lose("the properties of the appliance, which its guest reads from VMware: configure it on its console");
    }

    read_items(envelope, system, section, &mut vm)?;
    read_vmware(section, &mut vm);
    if let Some(machine) = system.at("Machine") {
        read_virtualbox(machine, &mut vm);
    }
    Ok(vm)
}

/// Returns the items of the hardware in the default configuration.
fn items<'a>(envelope: &'a Element, section: &'a Element) -> Vec<&'a Element> {
    let options = Vec::from_iter(
        envelope
            .all("DeploymentOptionSection")
            .flat_map(|it| it.all("Configuration")),
    );
    let default = options
        .iter()
        .find(|it| it.attribute("default") == Some("true"))
        .or(options.first());
    let default = default.and_then(|option| option.attribute("id"));
    let applies = |item: &&Element| {
        item.name.ends_with("Item")
            && item
                .attribute("bound")
                .is_none_or(|bound| bound == "normal")
            && item
                .attribute("configuration")
                .is_none_or(|ids| ids.split_whitespace().any(|id| Some(id) == default))
    };
    section.children.iter().filter(applies).collect()
}

fn read_items(
    envelope: &Element,
    system: &Element,
    section: &Element,
    vm: &mut ForeignVm,
) -> Result<(), String> {
    let by_id = |list: &'static str, id| -> ById<'_> {
        envelope
            .all(list)
            .flat_map(|it| &it.children)
            .filter_map(|it| Some((it.attribute(id)?, it)))
            .collect()
    };
    let (files, disks, items) = (
        by_id("References", "id"),
        by_id("DiskSection", "diskId"),
        items(envelope, section),
    );
    let controllers: ById = items
        .iter()
        .filter_map(|item| Some((item.text_at("InstanceID")?, *item)))
        .collect();
    let first = system
        .all("BootOrderSection")
        .find(|it| it.attribute("type") == Some("disk"));
    let first = first.and_then(|order| order.attribute("instanceId"));

    for item in items {
        let get = |name| item.text_at(name).unwrap_or_default();
        let resource = get("HostResource").rsplit('/').next().unwrap_or_default();
        // The numbers are those of CIM_ResourceAllocationSettingData.
        match get("ResourceType") {
            "3" => vm.vcpus = Some(number("number of processors", get("VirtualQuantity"))?),
            "4" => {
                let unit = item
                    .text_at("AllocationUnits")
                    .map_or(Ok(1 << 20), unit_bytes)?;
                vm.memory_mib =
                    Some(scaled("memory", get("VirtualQuantity"), unit)?.div_ceil(1 << 20));
            }
            "10" => vm.add_card(get("ResourceSubType"), item.text_at("Address")),
            "15" | "16" if !resource.is_empty() => {
                vm.lose_cd(
                    files
                        .get(resource)
                        .and_then(|file| file.attribute("href"))
                        .unwrap_or(resource),
                );
            }
            "17" | "31" => {
                let mut disk = disk(resource, &disks, &files)?;
                let controller = controllers
                    .get(get("Parent"))
                    .and_then(|it| it.text_at("ResourceSubType"));
                disk.bus = match controller.unwrap_or_default().to_lowercase() {
                    kind if kind.contains("nvme") => DiskBus::Nvme,
                    kind if kind.contains("virtio") => DiskBus::Scsi,
                    _ => DiskBus::Sata,
                };
                let boots = first.is_some() && first == item.text_at("InstanceID");
                vm.disks
                    .insert(if boots { 0 } else { vm.disks.len() }, disk);
            }
            "35" => vm.lose("the sound card"),
            _ if get("ResourceSubType") == "vmware.vtpm" => vm.hardware.tpm = true,
            _ => {}
        }
    }
    Ok(())
}

fn disk(id: &str, disks: &ById, files: &ById) -> Result<ForeignDisk, String> {
    let unknown = |id| {
        format!(
            "its OVF refers to the disk {:?}, which it does not describe",
            shortened(id)
        )
    };
    let described = disks.get(id).ok_or_else(|| unknown(id))?;
    if described.attribute("parentRef").is_some() {
        return Err(
            "one of its disks is the difference to another; export the VM without snapshots"
                .to_owned(),
        );
    }

    let Some(id) = described.attribute("fileRef") else {
        let unit = described
            .attribute("capacityAllocationUnits")
            .map_or(Ok(1), unit_bytes)?;
        let bytes = scaled(
            "size of a disk",
            described.attribute("capacity").unwrap_or_default(),
            unit,
        )?;
        return Ok(ForeignDisk {
            bytes: Some(bytes),
            ..ForeignDisk::default()
        });
    };
    let file = files.get(id).ok_or_else(|| unknown(id))?;
    Ok(ForeignDisk {
        file: Some(
            file.attribute("href")
                .ok_or_else(|| unknown(id))?
                .to_owned(),
        ),
        chunked_bytes: file
            .attribute("chunkSize")
            .and(file.attribute("size"))
            .and_then(|size| size.parse().ok()),
        ..ForeignDisk::default()
    })
}

/// Returns the bytes of a unit such as `byte * 2^20` or `MegaBytes`.
fn unit_bytes(unit: &str) -> Result<u64, String> {
    let plain = unit.replace(' ', "").to_lowercase();
    let bytes = match plain.trim_end_matches('s') {
        "byte" => Some(1),
        "kilobyte" | "kb" => Some(1 << 10),
        "megabyte" | "mb" => Some(1 << 20),
        "gigabyte" | "gb" => Some(1 << 30),
        other => other.strip_prefix("byte*").and_then(|factor| {
            let (base, exponent) = factor.split_once('^').unwrap_or((factor, "1"));
            base.parse::<u64>()
                .ok()?
                .checked_pow(exponent.parse().ok()?)
        }),
    };
    bytes.ok_or_else(|| format!("its OVF has the unknown unit {:?}", shortened(unit)))
}

fn read_vmware(section: &Element, vm: &mut ForeignVm) {
    let kind = section
        .text_at("System/VirtualSystemType")
        .and_then(|kinds| kinds.split([' ', ',']).next());
    let version = kind.and_then(|kind| kind.strip_prefix("vmx-")?.parse().ok());
    for setting in section.all("Config").chain(section.all("ExtraConfig")) {
        let value = setting.attribute("value").unwrap_or_default();
        match setting.attribute("key").unwrap_or_default() {
            "firmware" => vm.set_uefi(value == "efi"),
            "bootOptions.efiSecureBootEnabled" | "uefi.secureBoot.enabled" => {
                vm.hardware.secure_boot = value.eq_ignore_ascii_case("true").then_some(true);
            }
            "uuid" | "uuid.bios" => vmx::set_uuid(vm, value, version),
            _ => {}
        }
    }
}

/// Reads VirtualBox's own description, which has what its items lack.
fn read_virtualbox(machine: &Element, vm: &mut ForeignVm) {
    let Some(hardware) = machine.at("Hardware") else {
        return;
    };
    hardware
        .attribute("uuid")
        .or(machine.attribute("uuid"))
        .into_iter()
        .for_each(|uuid| vm.set_uuid(uuid));
    vm.set_uefi(
        hardware
            .attribute_at("Firmware", "type")
            .is_some_and(|kind| kind.starts_with("EFI")),
    );
    vm.hardware.tpm = hardware
        .attribute_at("TrustedPlatformModule", "type")
        .is_some_and(|kind| kind != "None");
    let clock = hardware
        .attribute_at("RTC", "localOrUTC")
        .or(hardware.attribute_at("Platform/RTC", "localOrUTC"));
    vm.hardware.local_time = clock.map_or(vm.hardware.local_time, |clock| clock != "UTC");

    if let Some(network) = hardware.at("Network") {
        vm.cards.clear();
        for adapter in network
            .all("Adapter")
            .filter(|adapter| adapter.attribute("enabled") == Some("true"))
        {
            vm.add_card(
                adapter.attribute("type").unwrap_or_default(),
                adapter.attribute("MACAddress"),
            );
        }
    }
}
