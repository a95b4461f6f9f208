//! Describes the host devices that were passed through to an imported VM. The import cannot keep them: only an admin
//! can register a device, and the new host may have it at another address.

use blixard_core::{DeviceIds, PciAddress, UsbPort};

use super::proxmox::option;
use super::xml::Element;

pub(super) const UNKNOWN: &str = "a device of the host that is passed through";

fn loss(kind: &str, flag: &str, value: impl std::fmt::Display) -> String {
    format!(
        "the host's {kind} device {value}: name it with `blixard device add NAME --host HOST --{flag} {value}`, and \
         add --device NAME"
    )
}

/// Describes the value of `usbN` or `hostpciN` in a configuration of Proxmox VE.
pub(super) fn of_proxmox(kind: &str, value: &str) -> String {
    if let Some(mapping) = option(value, "mapping") {
        return format!(
            "the host's device with the mapping {mapping:?}: name it with `blixard device add`"
        );
    }
    let host = option(value, "host")
        .or(value.split(',').next())
        .unwrap_or_default();
    let first = host.split(';').next().unwrap_or_default().replace("0x", "");
    if kind == "hostpci" {
        // An address without a function stands for all functions of its slot.
        let address = first
            .parse::<PciAddress>()
            .or_else(|_| format!("{first}.0").parse());
        return match address {
            Ok(address) => loss("PCI", "pci", address),
            Err(_) => UNKNOWN.to_owned(),
        };
    }
    match (first.parse::<DeviceIds>(), first.parse::<UsbPort>()) {
        (Ok(ids), _) => loss("USB", "usb", ids),
        (_, Ok(port)) => loss("USB", "port", port),
        _ => UNKNOWN.to_owned(),
    }
}

/// Describes a `hostdev` of libvirt.
pub(super) fn of_libvirt(device: &Element) -> String {
    if let Some(ids) = usb_ids(device) {
        return loss("USB", "usb", ids);
    }
    match pci_address(device) {
        Some(address) => loss("PCI", "pci", address),
        None => UNKNOWN.to_owned(),
    }
}

fn usb_ids(device: &Element) -> Option<String> {
    let [vendor, product] =
        ["source/vendor", "source/product"].map(|path| number_at(device, path, "id"));
    Some(format!("{:04x}:{:04x}", vendor?, product?))
}

fn pci_address(device: &Element) -> Option<String> {
    let [domain, bus, slot, function] =
        ["domain", "bus", "slot", "function"].map(|name| number_at(device, "source/address", name));
    Some(format!(
        "{:04x}:{:02x}:{:02x}.{}",
        domain.unwrap_or(0),
        bus?,
        slot?,
        function?
    ))
}

/// Reads an attribute that is a decimal or hexadecimal number.
fn number_at(device: &Element, path: &str, name: &str) -> Option<u16> {
    let text = device.attribute_at(path, name)?;
    match text.strip_prefix("0x") {
        Some(digits) => u16::from_str_radix(digits, 16).ok(),
        None => text.parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_device_of_proxmox_gets_its_flag() {
        for (kind, value, expected) in [
            ("usb", "host=10C4:EA60,usb3=1", "--usb 10c4:ea60`"),
            ("usb", "host=1-4.2", "--port 1-4.2`"),
            ("hostpci", "0000:01:00,pcie=1", "--pci 0000:01:00.0`"),
            (
                "hostpci",
                "pcie=1,host=02:00.1;02:00.2",
                "--pci 0000:02:00.1`",
            ),
            ("hostpci", "mapping=gpu", "mapping \"gpu\""),
            ("usb", "spice", UNKNOWN),
        ] {
            let text = of_proxmox(kind, value);
            assert!(text.contains(expected), "{text}");
        }
    }
}
