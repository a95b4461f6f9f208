//! USB and PCI devices of hosts that an admin has named for guests, from feature level 4 on.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::refusal::DeviceRefusal;
use crate::names::name_struct;
use crate::{DeviceName, NodeId, limits};

/// Length of a serial number. A USB descriptor has at most 126 characters.
pub(super) const SERIAL_CHARS_MAX: usize = 126;

/// Defines a text with one normal form. `$normal` returns that form, if the text is valid.
macro_rules! address_type {
    ($(#[$doc:meta])* $name:ident, $expected:literal, $pattern:literal, $normal:expr) => {
        name_struct!($(#[$doc])* $name);

        impl FromStr for $name {
            type Err = String;

            fn from_str(text: &str) -> Result<Self, String> {
                let normal = $normal(&text.trim().to_ascii_lowercase());
                let start = || String::from_iter(text.chars().take(80));
                normal.map(Self).ok_or_else(|| format!("{:?} is not {}", start(), $expected))
            }
        }

        impl JsonSchema for $name {
            fn schema_name() -> std::borrow::Cow<'static, str> {
                stringify!($name).into()
            }

            fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
                schemars::json_schema!({ "type": "string", "pattern": $pattern })
            }
        }
    };
}

address_type!(
    /// Ids of a vendor and its product, such as `10c4:ea60`.
    DeviceIds,
    "the ids of a vendor and a product, such as 10c4:ea60",
    "^[0-9a-fA-F]{4}:[0-9a-fA-F]{4}$",
    normal_ids
);

address_type!(
    /// USB port of a host as Linux names it, such as `1-4.2`.
    UsbPort,
    "a USB port such as 1-4 or 1-4.2",
    r"^[0-9]{1,3}-[0-9]{1,3}(\.[0-9]{1,3}){0,6}$",
    normal_port
);

address_type!(
    /// Address of a PCI function, such as `0000:03:00.0`. The domain `0000` may be left out.
    PciAddress,
    "a PCI address such as 0000:03:00.0",
    r"^([0-9a-fA-F]{4}:)?[0-9a-fA-F]{2}:[0-9a-fA-F]{2}\.[0-7]$",
    normal_address
);

fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn normal_ids(text: &str) -> Option<String> {
    let (vendor, product) = text.split_once(':')?;
    (is_hex(vendor, 4) && is_hex(product, 4)).then(|| text.to_owned())
}

fn normal_port(text: &str) -> Option<String> {
    let is_number = |part: &str| {
        (1..=3).contains(&part.len()) && part.bytes().all(|byte| byte.is_ascii_digit())
    };
    let (bus, ports) = text.split_once('-')?;
    let is_valid =
        is_number(bus) && ports.split('.').count() <= 7 && ports.split('.').all(is_number);
    is_valid.then(|| text.to_owned())
}

impl UsbPort {
    /// Checks that Linux can give a port this name. The state may have ports from before this check.
    ///
    /// # Errors
    /// When a number is 0, or begins with 0.
    #[doc(hidden)]
    pub fn check_can_match(&self) -> limits::Checked {
        if !self
            .0
            .split(['-', '.'])
            .any(|number| number.starts_with('0'))
        {
            return Ok(());
        }
        Err(DeviceRefusal::PortBeginsWithZero {
            port: self.to_string(),
        }
        .into())
    }
}

fn normal_address(text: &str) -> Option<String> {
    let (slot, function) = text.split_once('.')?;
    let (domain, bus, device) = match slot.splitn(4, ':').collect::<Vec<_>>()[..] {
        [domain, bus, device] => (domain, bus, device),
        [bus, device] => ("0000", bus, device),
        _ => return None,
    };
    let is_function = matches!(function.as_bytes(), [b'0'..=b'7']);
    let is_valid = is_hex(domain, 4) && is_hex(bus, 2) && is_hex(device, 2) && is_function;
    is_valid.then(|| format!("{domain}:{bus}:{device}.{function}"))
}

/// Definition of a device. It has either `pci`, or some of `usb`, `serial` and `port`, which must all match.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct DeviceDefinition {
    /// Name by which VMs use it. A VM can run on each host that has a device of this name.
    pub name: DeviceName,
    /// Node whose host has it.
    pub node: NodeId,
    /// Ids of a USB device.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usb: Option<DeviceIds>,
    /// Serial number of a USB device.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = SERIAL_CHARS_MAX))]
    pub serial: Option<String>,
    /// Port of a USB device.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<UsbPort>,
    /// Address of a PCI device. A guest gets its whole IOMMU group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pci: Option<PciAddress>,
}

/// The PCI functions of one IOMMU group, without its bridges.
pub type PciGroup = BTreeMap<PciAddress, DeviceIds>;

/// A named device of one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Device {
    /// Its definition.
    pub definition: DeviceDefinition,
    /// IOMMU group of a PCI device at the time when an admin named it. PCI addresses change with the hardware, so a
    /// guest gets the device only while its group is still the same.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub group: PciGroup,
    /// Reason why no guest can get it now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// The named devices of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Devices {
    pub(crate) by_node: BTreeMap<NodeId, BTreeMap<DeviceName, Device>>,
}

/// Change of the named devices.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DeviceChange {
    /// Names a device, or gives the name to another one of its host.
    Define(Box<Device>),
    /// Removes a name from a host.
    Remove(NodeId, DeviceName),
    /// Reports all devices of a node that have a problem.
    Report(NodeId, BTreeMap<DeviceName, String>),
}

impl DeviceDefinition {
    /// Creates a definition that selects no device yet.
    pub fn new(name: DeviceName, node: NodeId) -> Self {
        Self {
            name,
            node,
            usb: None,
            serial: None,
            port: None,
            pci: None,
        }
    }
}

impl fmt::Display for DeviceDefinition {
    /// Writes what selects the device.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(address) = &self.pci {
            return write!(f, "PCI {address}");
        }
        f.write_str("USB")?;
        if let Some(ids) = &self.usb {
            write!(f, " {ids}")?;
        }
        if let Some(serial) = &self.serial {
            write!(f, " serial {serial}")?;
        }
        if let Some(port) = &self.port {
            write!(f, " port {port}")?;
        }
        Ok(())
    }
}

impl Device {
    /// Creates the record of a device. A USB device has an empty group.
    pub fn new(definition: DeviceDefinition, group: PciGroup) -> Self {
        Self {
            definition,
            group,
            problem: None,
        }
    }

    /// Returns true for a PCI device.
    pub fn is_pci(&self) -> bool {
        self.definition.pci.is_some()
    }
}

impl Devices {
    /// Returns all devices, by their nodes.
    pub fn all(&self) -> impl Iterator<Item = &Device> {
        self.by_node.values().flat_map(BTreeMap::values)
    }

    /// Returns the devices of a node.
    pub fn of(&self, node: NodeId) -> impl Iterator<Item = &Device> {
        self.by_node
            .get(&node)
            .into_iter()
            .flat_map(BTreeMap::values)
    }

    /// Returns a device of a node.
    pub fn get(&self, node: NodeId, name: &DeviceName) -> Option<&Device> {
        self.by_node.get(&node)?.get(name)
    }

    /// Returns the devices with this name, on all hosts.
    pub(crate) fn named(&self, name: &DeviceName) -> impl Iterator<Item = &Device> {
        self.by_node.values().filter_map(move |own| own.get(name))
    }
}
