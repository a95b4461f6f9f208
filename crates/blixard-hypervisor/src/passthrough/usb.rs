//! Finds and opens the USB devices of this host.

use std::fs::{File, OpenOptions};
use std::io;
use std::path::PathBuf;

use blixard_core::{DeviceDefinition, DeviceIds, UsbPort};
use rustix::fs::Access;

use super::sysfs::{
    ALLOW_ADVICE, FoundDevice, HostDevices, attribute, linked_name, names_in, selects,
};

const HUB_CLASS: &str = "09";

/// Driver of an interface that a program has claimed.
const PROGRAM_DRIVER: &str = "usbfs";

/// Addresses on one bus.
const ADDRESSES: u32 = 128;

/// USB device that is plugged in.
#[derive(Debug, Clone)]
pub(crate) struct UsbDevice {
    pub(super) path: PathBuf,
    port: UsbPort,
    ids: DeviceIds,
    serial: Option<String>,
    bus: u32,
    address: u32,
}

impl UsbDevice {
    fn read(path: PathBuf, port: UsbPort) -> Option<Self> {
        if attribute(&path, "bDeviceClass")? == HUB_CLASS {
            return None;
        }
        let vendor = attribute(&path, "idVendor")?;
        let product = attribute(&path, "idProduct")?;
        Some(Self {
            port,
            ids: format!("{vendor}:{product}").parse().ok()?,
            serial: attribute(&path, "serial"),
            bus: attribute(&path, "busnum")?.parse().ok()?,
            address: attribute(&path, "devnum")?.parse().ok()?,
            path,
        })
    }

    /// Returns a number that no other device of the host has, and that changes when it is plugged in again.
    pub(crate) fn number(&self) -> u32 {
        self.bus * ADDRESSES + self.address
    }

    pub(super) fn matches(&self, wanted: &DeviceDefinition) -> bool {
        selects(wanted, &self.port, &self.ids, self.serial.as_deref())
    }

    /// Returns the one device that matches a definition.
    pub(crate) fn only(mut matches: Vec<Self>) -> io::Result<Self> {
        if matches.len() > 1 {
            let ports =
                Vec::from_iter(matches.iter().map(|device| device.port.as_str())).join(", ");
            return Err(io::Error::other(format!(
                "the devices at the ports {ports} all match: add --serial or --port"
            )));
        }
        matches
            .pop()
            .ok_or_else(|| io::Error::other("it is not plugged in"))
    }

    /// Returns true if a program has claimed an interface of the device. Only the names of interfaces have a colon.
    fn is_claimed(&self) -> bool {
        names_in(&self.path)
            .iter()
            .filter(|name| name.contains(':'))
            .filter_map(|interface| linked_name(&self.path.join(interface), "driver"))
            .any(|driver| driver == PROGRAM_DRIVER)
    }
}

impl HostDevices {
    pub(super) fn usb_devices(&self) -> Vec<UsbDevice> {
        let folder = self.sys("bus/usb/devices");
        names_in(&folder)
            .iter()
            .filter_map(|name| UsbDevice::read(folder.join(name), name.parse().ok()?))
            .collect()
    }

    /// Returns numbers that change whenever a USB device is plugged in or out.
    pub fn usb_numbers(&self) -> Vec<u32> {
        self.usb_devices().iter().map(UsbDevice::number).collect()
    }

    pub(crate) fn usb_matches(&self, wanted: &DeviceDefinition) -> Vec<UsbDevice> {
        let mut all = self.usb_devices();
        all.retain(|device| device.matches(wanted));
        all
    }

    fn usb_file(&self, device: &UsbDevice) -> PathBuf {
        self.dev(&format!("bus/usb/{:03}/{:03}", device.bus, device.address))
    }

    pub(super) fn check_usb_access(&self, device: &UsbDevice) -> io::Result<()> {
        let path = self.usb_file(device);
        rustix::fs::access(&path, Access::READ_OK | Access::WRITE_OK).map_err(|error| {
            io::Error::other(format!(
                "the node cannot open {} ({error}): {ALLOW_ADVICE}",
                path.display()
            ))
        })
    }

    /// Opens a device for a guest, unless the host or another guest uses it.
    pub(crate) fn open_usb(&self, device: &UsbDevice) -> io::Result<File> {
        self.check_usb_access(device)?;
        self.check_unused(&device.path)?;
        if device.is_claimed() {
            return Err(io::Error::other(
                "another guest or program of the host has it",
            ));
        }
        OpenOptions::new()
            .read(true)
            .write(true)
            .open(self.usb_file(device))
    }

    pub(super) fn list_usb(&self) -> Vec<FoundDevice> {
        let devices = self.usb_devices().into_iter();
        devices.map(|device| self.describe_usb(device)).collect()
    }

    fn describe_usb(&self, device: UsbDevice) -> FoundDevice {
        let names = ["manufacturer", "product"].map(|name| attribute(&device.path, name));
        let checked = self
            .check_usb_access(&device)
            .and_then(|()| self.check_unused(&device.path));
        FoundDevice {
            pci: None,
            port: Some(device.port),
            ids: device.ids,
            serial: device.serial,
            description: Vec::from_iter(names.into_iter().flatten()).join(" "),
            obstacle: checked.err().map(|error| error.to_string()),
        }
    }
}
