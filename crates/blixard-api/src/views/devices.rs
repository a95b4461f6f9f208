//! USB and PCI devices of hosts.

use blixard_core::{DeviceDefinition, DeviceIds, DeviceName, NodeId, PciAddress, UsbPort, VmName};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A named device of one host.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DeviceView {
    /// Its name, its node, and what selects it.
    pub definition: DeviceDefinition,
    /// All PCI functions that a guest gets with it.
    pub group: Vec<PciAddress>,
    /// VM on its host that lists it, if the caller may see that VM.
    pub vm: Option<VmName>,
    /// Reason why no guest can get it now.
    pub problem: Option<String>,
}

impl DeviceView {
    /// Describes a device.
    pub fn new(device: &blixard_core::Device, vm: Option<VmName>) -> Self {
        Self {
            definition: device.definition.clone(),
            group: device.group.keys().cloned().collect(),
            vm,
            problem: device.problem.clone(),
        }
    }
}

/// Request that names a device of a host. It has either `pci`, or some of `usb`, `serial` and `port`.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct PutDevice {
    /// Ids of a USB device.
    pub usb: Option<DeviceIds>,
    /// Serial number of a USB device.
    pub serial: Option<String>,
    /// Port of a USB device.
    pub port: Option<UsbPort>,
    /// Address of a PCI device.
    pub pci: Option<PciAddress>,
    /// True to check the request, and to change nothing.
    pub dry_run: bool,
}

/// The devices that a host has now.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HostDevicesView {
    /// Node of the host.
    pub node: NodeId,
    /// Its devices, without hubs and bridges.
    pub devices: Vec<FoundDeviceView>,
}

impl HostDevicesView {
    /// Creates the view.
    pub fn new(node: NodeId, devices: Vec<FoundDeviceView>) -> Self {
        Self { node, devices }
    }
}

/// A device that a host has now.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FoundDeviceView {
    /// Address of a PCI device.
    pub pci: Option<PciAddress>,
    /// Port of a USB device.
    pub port: Option<UsbPort>,
    /// Ids of its vendor and product.
    pub ids: DeviceIds,
    /// Serial number of a USB device.
    pub serial: Option<String>,
    /// Its product or kind, for people.
    pub description: String,
    /// Name that an admin has given it.
    pub name: Option<DeviceName>,
    /// Reason why no guest can get it.
    pub obstacle: Option<String>,
}

impl FoundDeviceView {
    /// Describes a device of which only the ids are known yet.
    pub fn new(ids: DeviceIds, description: String) -> Self {
        Self {
            pci: None,
            port: None,
            ids,
            serial: None,
            description,
            name: None,
            obstacle: None,
        }
    }
}

/// Device that a VM lists.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VmDeviceView {
    /// Its name.
    pub name: DeviceName,
    /// Reason why the guest cannot get it on the VM's host.
    pub problem: Option<String>,
}

impl VmDeviceView {
    /// Creates the view.
    pub fn new(name: DeviceName, problem: Option<String>) -> Self {
        Self { name, problem }
    }
}
