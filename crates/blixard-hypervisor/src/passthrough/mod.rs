//! Finds the USB and PCI devices of this host, and says whether a guest can get one.
//!
//! ```text
//! sysfs.rs      reads the kernel's description of devices
//! host_use.rs   finds the disks, network cards and video cards that the host itself uses
//! usb.rs        finds and opens USB devices
//! pci.rs        finds IOMMU groups
//! addresses.rs  finds the addresses that a guest needs for PCI devices
//! vfio.rs       takes a group from the host's drivers, and gives it back
//! ```

mod addresses;
mod host_use;
mod pci;
mod sysfs;
mod usb;
mod vfio;

use std::io;

use blixard_core::{Device, DeviceDefinition, PciGroup};

pub(crate) use addresses::PciNeeds;
pub use sysfs::{FoundDevice, HostDevices};
pub(crate) use usb::UsbDevice;
pub(crate) use vfio::Vfio;

/// Reason why no guest can get a kind of device on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PassthroughObstacle {
    /// The kind: `USB` or `PCI`.
    pub kind: &'static str,
    /// The cause, with the next step.
    pub reason: String,
}

impl HostDevices {
    /// Lists all devices but hubs and bridges.
    pub fn list(&self) -> Vec<FoundDevice> {
        let mut all = self.list_usb();
        all.extend(self.list_pci());
        all
    }

    /// Checks that a device of this host can be registered under a name. `others` are the host's devices that have a
    /// name already. Returns the IOMMU group of a PCI device, and an empty group for a USB device, which need not be
    /// plugged in.
    pub fn check_new(
        &self,
        definition: &DeviceDefinition,
        others: &[DeviceDefinition],
    ) -> io::Result<PciGroup> {
        if let Some(address) = &definition.pci {
            let group = self.group_of(address)?;
            self.check_group_unused(&group)?;
            return Ok(group.functions);
        }

        let matches = self.usb_matches(definition);
        if matches.is_empty() {
            return Ok(PciGroup::new());
        }
        let device = UsbDevice::only(matches)?;
        if let Some(other) = others.iter().find(|other| device.matches(other)) {
            return Err(io::Error::other(format!(
                "it is named {} already: use that name",
                other.name
            )));
        }
        self.check_unused(&device.path)?;
        Ok(PciGroup::new())
    }

    /// Returns the reason why no guest could get a named device. The check does not disturb a guest or program that
    /// uses the device.
    pub fn problem_of(&self, device: &Device) -> Option<String> {
        let checked = if device.is_pci() {
            self.same_group(&device.group)
                .and_then(|group| self.check_can_take(&group))
        } else {
            UsbDevice::only(self.usb_matches(&device.definition))
                .and_then(|usb| self.check_usb_access(&usb))
        };
        checked.err().map(|error| error.to_string())
    }

    /// Returns the reasons why this host can pass no device of a kind to a guest.
    pub fn obstacles(&self) -> Vec<PassthroughObstacle> {
        let mut obstacles = Vec::new();
        if let Some(device) = self.usb_devices().first()
            && let Err(error) = self.check_usb_access(device)
        {
            obstacles.push(PassthroughObstacle {
                kind: "USB",
                reason: error.to_string(),
            });
        }
        if let Err(error) = self.check_iommu().and_then(|()| self.check_can_bind()) {
            obstacles.push(PassthroughObstacle {
                kind: "PCI",
                reason: error.to_string(),
            });
        }
        obstacles
    }
}

#[cfg(test)]
mod tests;
