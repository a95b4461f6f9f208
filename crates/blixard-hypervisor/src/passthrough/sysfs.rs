//! Reads the kernel's description of the devices of this host.

use std::fs;
use std::path::{Path, PathBuf};

use blixard_core::{Device, DeviceDefinition, DeviceIds, PciAddress, UsbPort};

/// Next step for a node that may not use devices.
pub(super) const ALLOW_ADVICE: &str = "run the node as root; for the service, copy /usr/share/blixard/passthrough.conf \
                                       to /etc/systemd/system/blixard.service.d/, and reload and restart it";

/// The devices of a host.
#[derive(Debug, Clone)]
pub struct HostDevices {
    /// Folder above `sys` and `dev`.
    pub(super) root: PathBuf,
}

/// USB or PCI device of a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundDevice {
    /// Address of a PCI device.
    pub pci: Option<PciAddress>,
    /// Port of a USB device.
    pub port: Option<UsbPort>,
    /// Ids of its vendor and product.
    pub ids: DeviceIds,
    /// Serial number of a USB device.
    pub serial: Option<String>,
    /// Its name or kind, for people.
    pub description: String,
    /// Reason why no guest can get it.
    pub obstacle: Option<String>,
}

impl FoundDevice {
    /// Returns true if a guest that gets the device `named` thereby gets this device.
    pub fn is_part_of(&self, named: &Device) -> bool {
        match (&self.pci, &self.port) {
            (Some(address), _) => named.group.contains_key(address),
            (None, Some(port)) => {
                selects(&named.definition, port, &self.ids, self.serial.as_deref())
            }
            (None, None) => false,
        }
    }
}

/// Returns true if a definition selects a USB device.
pub(super) fn selects(
    wanted: &DeviceDefinition,
    port: &UsbPort,
    ids: &DeviceIds,
    serial: Option<&str>,
) -> bool {
    wanted.pci.is_none()
        && wanted.usb.as_ref().is_none_or(|wanted| wanted == ids)
        && wanted.port.as_ref().is_none_or(|wanted| wanted == port)
        && wanted
            .serial
            .as_deref()
            .is_none_or(|wanted| Some(wanted) == serial)
}

impl Default for HostDevices {
    fn default() -> Self {
        Self { root: "/".into() }
    }
}

impl HostDevices {
    pub(super) fn sys(&self, path: &str) -> PathBuf {
        self.root.join("sys").join(path)
    }

    pub(super) fn dev(&self, path: &str) -> PathBuf {
        self.root.join("dev").join(path)
    }
}

/// Returns the names in a folder, sorted. A folder that cannot be read has none.
pub(super) fn names_in(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut names =
        Vec::from_iter(entries.map(|entry| entry.file_name().to_string_lossy().into_owned()));
    names.sort();
    names
}

/// Reads an attribute of a device; `None` if it is missing or empty. Control characters are replaced, because some of
/// these texts come from the device itself.
pub(super) fn attribute(device: &Path, name: &str) -> Option<String> {
    let content = fs::read(device.join(name)).ok()?;
    let text = String::from_utf8_lossy(&content).replace(char::is_control, " ");
    let text = text.trim();
    if text.is_empty() {
        return None;
    }
    Some(text.to_owned())
}

/// Returns the name of what a link of a device leads to, such as its driver.
pub(super) fn linked_name(device: &Path, link: &str) -> Option<String> {
    let target = fs::read_link(device.join(link)).ok()?;
    Some(target.file_name()?.to_string_lossy().into_owned())
}
