//! Reads an OVF descriptor, with the extensions of VMware and VirtualBox.

use std::collections::HashMap;

use blixard_core::DiskBus;

use super::xml::Element;
use super::{ForeignDisk, ForeignVm, SOUND_CARD, TOPOLOGY, number, scaled, shortened, vmx};

/// Elements that have only texts for people, or that are read as lists.
const ENVELOPE_WITHOUT_EFFECT: &str =
    "References DiskSection NetworkSection DeploymentOptionSection Strings";
const SYSTEM_WITHOUT_EFFECT: &str = "Info Name AnnotationSection EulaSection ProductSection OperatingSystemSection \
    BootOrderSection VirtualHardwareSection/Info VirtualHardwareSection/System";
const ITEM_WITHOUT_EFFECT: &str = "Address AddressOnParent AllocationUnits AutomaticAllocation Caption Config \
    Connection Description ElementName InstanceID Parent ResourceSubType";
/// Ignored elements of VirtualBox's hardware. They repeat the OVF's `Item` elements, or describe VirtualBox itself.
const VIRTUALBOX_WITHOUT_EFFECT: &str = "BIOS Boot Chipset Clipboard CPU Display DragAndDrop Firmware \
    GuestProperties HID IO Memory Paravirt Platform RemoteDisplay StorageControllers USB VideoCapture Recording";
/// Prefixes of ignored VMware settings that occur in an OVF, but not under this name in a `.vmx` file.
const VMWARE_WITHOUT_EFFECT: [&str; 6] = [
    "bootoptions.",
    "cpuhot",
    "flags.",
    "memoryhot",
    "poweropinfo.",
    "virtual",
];

/// Elements of one kind, by their ids.
type ById<'a> = HashMap<&'a str, &'a Element>;

/// Returns the VMs in an envelope or a collection.
fn systems(parent: &Element) -> Vec<&Element> {
    let collections = parent
        .all("VirtualSystemCollection")
        .flat_map(|collection| {
            collection.dismiss_all("Info Name AnnotationSection StartupSection");
            systems(collection)
        });
    parent.all("VirtualSystem").chain(collections).collect()
}

pub(super) fn read(envelope: &Element) -> Result<ForeignVm, String> {
    let system = match systems(envelope)[..] {
        [] => return Err("its OVF has no VirtualSystem".to_owned()),
        [system] => system,
        _ => return Err("it has several VMs; export each on its own".to_owned()),
    };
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
        .any(|kind| kind.starts_with("win") || kind.contains(" windows"))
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
    envelope.dismiss_all(ENVELOPE_WITHOUT_EFFECT);
    system.dismiss_all(SYSTEM_WITHOUT_EFFECT);
    Ok(vm)
}

/// Returns the items of the hardware in the default configuration.
fn items<'a>(envelope: &'a Element, section: &'a Element) -> Vec<&'a Element> {
    let options = Vec::from_iter(
        envelope
            .all("DeploymentOptionSection")
            .flat_map(|section| section.all("Configuration")),
    );
    let default = options
        .iter()
        .find(|option| option.attribute("default") == Some("true"))
        .or(options.first());
    let default = default.and_then(|option| option.attribute("id"));

    let mut chosen = Vec::new();
    for item in &section.children {
        if !item.name.ends_with("Item") {
            continue;
        }
        if applies_to(item, default) {
            chosen.push(item.read());
        } else {
            item.dismiss();
        }
    }
    chosen
}

/// Returns true if an item belongs to a configuration, and is not the limit of a range.
fn applies_to(item: &Element, configuration: Option<&str>) -> bool {
    if item
        .attribute("bound")
        .is_some_and(|bound| bound != "normal")
    {
        return false;
    }
    match item.attribute("configuration") {
        Some(ids) => ids.split_whitespace().any(|id| Some(id) == configuration),
        None => true,
    }
}

/// Returns the children of the envelope's lists with a name, by one of their attributes.
fn by_id<'a>(envelope: &'a Element, list: &'a str, id_attribute: &str) -> ById<'a> {
    envelope
        .all(list)
        .flat_map(|list| &list.children)
        .filter_map(|child| Some((child.attribute(id_attribute)?, child)))
        .collect()
}

fn read_items(
    envelope: &Element,
    system: &Element,
    section: &Element,
    vm: &mut ForeignVm,
) -> Result<(), String> {
    let files = by_id(envelope, "References", "id");
    let disks = by_id(envelope, "DiskSection", "diskId");
    let items = items(envelope, section);
    let controllers: ById = items
        .iter()
        .filter_map(|item| Some((item.text_at("InstanceID")?, *item)))
        .collect();
    let first = system
        .all("BootOrderSection")
        .find(|order| order.attribute("type") == Some("disk"));
    let first = first.and_then(|order| order.attribute("instanceId"));

    for item in items {
        let get = |name| item.text_at(name).unwrap_or_default();
        let resource = get("HostResource").rsplit('/').next().unwrap_or_default();
        // The numbers are those of CIM_ResourceAllocationSettingData: 3 is a CPU, 4 memory, 10 a network card, 14 a
        // floppy drive, 15 and 16 a CD or DVD drive, 17 and 31 a disk.
        match get("ResourceType") {
            "3" => {
                vm.vcpus = Some(number("number of processors", get("VirtualQuantity"))?);
                if item.at("CoresPerSocket").is_some() {
                    vm.lose(TOPOLOGY);
                }
            }
            "4" => {
                let unit = match item.text_at("AllocationUnits") {
                    Some(unit) => unit_bytes(unit)?,
                    None => 1 << 20,
                };
                vm.memory_mib =
                    Some(scaled("memory", get("VirtualQuantity"), unit)?.div_ceil(1 << 20));
            }
            "10" => {
                vm.add_card(get("ResourceSubType"), item.text_at("Address"));
                if get("AutomaticAllocation") == "false" {
                    vm.lose_link_state();
                }
            }
            "15" | "16" if !resource.is_empty() => {
                vm.lose_cd(
                    files
                        .get(resource)
                        .and_then(|file| file.attribute("href"))
                        .unwrap_or(resource),
                );
            }
            "17" | "31" if resource.is_empty() => vm.lose("a disk that has no file"),
            "17" | "31" => {
                let mut disk = disk(resource, system, &disks, &files)?;
                let controller = controllers
                    .get(get("Parent"))
                    .and_then(|controller| controller.text_at("ResourceSubType"));
                disk.bus = match controller.unwrap_or_default().to_lowercase() {
                    kind if kind.contains("nvme") => DiskBus::Nvme,
                    kind if kind.contains("virtio") => DiskBus::Scsi,
                    _ => DiskBus::Sata,
                };
                let boots = first.is_some() && first == item.text_at("InstanceID");
                vm.has_boot_order |= boots;
                vm.disks
                    .insert(if boots { 0 } else { vm.disks.len() }, disk);
            }
            "35" => vm.lose(SOUND_CARD),
            _ if get("ResourceSubType") == "vmware.vtpm" => vm.hardware.tpm = true,
            // Controllers, empty drives, the screen, and VMware's channel to its tools.
            "5" | "6" | "20" | "23" | "24" => {}
            "14" | "15" | "16" if resource.is_empty() => {}
            _ if get("ResourceSubType") == "vmware.vmci" => {}
            kind => {
                let name = shortened(item.text_at("ElementName").unwrap_or(kind));
                vm.lose(format!("the device {name:?}"));
                item.dismiss();
            }
        }
        item.dismiss_all(ITEM_WITHOUT_EFFECT);
    }
    Ok(())
}

fn undescribed(id: &str) -> String {
    format!(
        "its OVF refers to the disk {:?}, which it does not describe",
        shortened(id)
    )
}

fn disk(id: &str, system: &Element, disks: &ById, files: &ById) -> Result<ForeignDisk, String> {
    let described = disks.get(id).ok_or_else(|| undescribed(id))?;
    if described.attribute("parentRef").is_some() {
        return Err(
            "one of its disks is the difference to another; export the VM without snapshots"
                .to_owned(),
        );
    }

    let Some(id) = described.attribute("fileRef") else {
        let unit = match described.attribute("capacityAllocationUnits") {
            Some(unit) => unit_bytes(unit)?,
            None => 1,
        };
        let capacity = described.attribute("capacity").unwrap_or_default();
        let capacity = value_of_property(system, capacity).unwrap_or(capacity);
        let bytes = scaled("size of a disk", capacity, unit)?;
        return Ok(ForeignDisk {
            bytes: Some(bytes),
            ..ForeignDisk::default()
        });
    };

    let file = files.get(id).ok_or_else(|| undescribed(id))?;
    let name = file.attribute("href").ok_or_else(|| undescribed(id))?;
    let chunked_bytes = match (file.attribute("chunkSize"), file.attribute("size")) {
        (Some(_), Some(size)) => size.parse().ok(),
        _ => None,
    };
    Ok(ForeignDisk {
        file: Some(name.to_owned()),
        chunked_bytes,
        ..ForeignDisk::default()
    })
}

/// Returns the default value of the property to which a text such as `${size}` refers.
fn value_of_property<'a>(system: &'a Element, text: &str) -> Option<&'a str> {
    let key = text.strip_prefix("${")?.strip_suffix('}')?;
    let mut properties = system
        .all("ProductSection")
        .flat_map(|product| product.all("Property"));
    let property = properties.find(|property| property.attribute("key") == Some(key))?;
    property.attribute("value")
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
            key => {
                let lower = key.to_lowercase();
                let is_usual = VMWARE_WITHOUT_EFFECT
                    .iter()
                    .any(|prefix| lower.starts_with(prefix));
                if !is_usual && !vmx::is_without_effect(key) && !value.eq_ignore_ascii_case("false")
                {
                    vm.lose_setting(key);
                }
            }
        }
    }
}

/// Reads VirtualBox's own description, which has what its items lack.
fn read_virtualbox(machine: &Element, vm: &mut ForeignVm) {
    let Some(hardware) = machine.at("Hardware") else {
        return;
    };
    if let Some(uuid) = hardware.attribute("uuid").or(machine.attribute("uuid")) {
        vm.set_uuid(uuid);
    }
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
    if let Some(clock) = clock {
        vm.hardware.local_time = clock != "UTC";
    }

    if let Some(network) = hardware.at("Network") {
        vm.cards.clear();
        for adapter in network.all("Adapter").filter(|adapter| is_enabled(adapter)) {
            vm.add_card(
                adapter.attribute("type").unwrap_or_default(),
                adapter.attribute("MACAddress"),
            );
            if adapter.attribute("cable") == Some("false") {
                vm.lose_link_state();
            }
            if adapter.at("NAT/Forwarding").is_some() {
                vm.lose("its forwarded ports: --publish adds them");
            }
        }
        network.dismiss();
    }
    // Devices that are switched off are described too.
    for device in &hardware.children {
        if !is_enabled(device) && !device.children.iter().any(is_in_use) {
            device.dismiss();
        }
    }
    // `read_items` has already listed the sound card as not kept.
    hardware.dismiss_all("AudioAdapter");
    hardware.dismiss_all(VIRTUALBOX_WITHOUT_EFFECT);
    machine
        .dismiss_all("Info ExtraData MediaRegistry StorageControllers Description Groups Platform");
}

fn is_enabled(device: &Element) -> bool {
    device.attribute("enabled") == Some("true")
}

fn is_in_use(part: &Element) -> bool {
    part.attribute("enabled") != Some("false")
}
