//! Gives a running guest USB devices of its host, and takes them away.
//!
//! A device gets a new number each time that it is plugged into the host, and the id of QEMU's device has that number.
//! So a comparison of QEMU's ids with the host's numbers finds a device that was unplugged and plugged in again.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;

use blixard_core::{DeviceDefinition, DeviceName};

use super::argv::USB_CONTROLLER;
use super::machine::{Device, Machine};
use crate::driver::GuestError;
use crate::folder::{DEPARTURE_FILE, Folder, USB_FILE, remove_file};
use crate::passthrough::{HostDevices, UsbDevice};
use crate::qmp::Session;
use crate::qmp::commands::{AddFd, AddUsbHost, DeviceDel, QomList, RemoveFd};
use crate::sessions::monitor;

const ID_PREFIX: &str = "usb-host";

/// Number of the descriptor set (QEMU's fdset) for the device with the number 0. The sets of disks have lower numbers.
const FIRST_SET: u32 = 10_000;

pub(super) fn may_have_devices(folder: &Folder) -> bool {
    folder.path().join(USB_FILE).exists()
}

/// Refuses to save or send a guest that has devices of its host.
pub(super) fn check_no_host_devices(folder: &Folder, machine: &Machine) -> Result<(), GuestError> {
    if machine
        .devices
        .iter()
        .any(|device| matches!(device, Device::HostSlot { .. }))
    {
        return Err(GuestError::NeedsRestart(
            "the guest still has a PCI device of its host",
        ));
    }
    if may_have_devices(folder) {
        return Err(io::Error::other("the guest still has a USB device of its host").into());
    }
    Ok(())
}

/// Gives the guest the `wanted` devices, and removes all others. Returns the devices that the guest cannot get, with
/// the reason. The caller holds the VM's lock.
pub(super) fn set_devices(
    folder: &Folder,
    wanted: &[DeviceDefinition],
) -> Result<BTreeMap<DeviceName, String>, GuestError> {
    if !wanted.is_empty() {
        check_can_get_devices(folder)?;
    }
    let host = HostDevices::default();
    let mut monitor = monitor(folder)?;
    let children = monitor.execute(&QomList {
        path: "/machine/peripheral",
    })?;
    let mut unwanted =
        BTreeSet::from_iter(children.iter().filter_map(|child| number_of(&child.name)));

    let mut missing = Vec::new();
    for definition in wanted {
        let matches = host.usb_matches(definition);
        // The guest keeps a matching device that it has, even if a second device with the same ids has been plugged
        // into the host.
        let is_plugged = matches
            .iter()
            .any(|device| unwanted.remove(&device.number()));
        if !is_plugged {
            missing.push((definition, matches));
        }
    }

    for number in unwanted {
        monitor.execute(&DeviceDel {
            id: format!("{ID_PREFIX}{number}"),
        })?;
        close(&mut monitor, number);
    }

    let mut failures = BTreeMap::new();
    for (definition, matches) in missing {
        let plugged = UsbDevice::only(matches).and_then(|device| {
            let file = host.open_usb(&device)?;
            File::create(folder.path().join(USB_FILE))?;
            plug(&mut monitor, device.number(), &file)
        });
        if let Err(error) = plugged {
            failures.insert(definition.name.clone(), error.to_string());
        }
    }
    if wanted.is_empty() {
        remove_file(&folder.path().join(USB_FILE))?;
    }
    Ok(failures)
}

/// Returns the number of a host's USB device from the id of its device in QEMU.
fn number_of(id: &str) -> Option<u32> {
    id.strip_prefix(ID_PREFIX)?.parse().ok()
}

fn check_can_get_devices(folder: &Folder) -> Result<(), GuestError> {
    let machine = Machine::read(folder)?;
    if !machine.is_some_and(|machine| machine.devices.contains(&Device::UsbController)) {
        return Err(GuestError::NeedsRestart(
            "the guest was started without a USB controller",
        ));
    }
    let plan = folder.plan().map_err(io::Error::other)?;
    if plan.is_some_and(|plan| plan.suspends_with_host) {
        return Err(GuestError::NeedsRestart(
            "the guest was started with --on-host-shutdown suspend",
        ));
    }
    if folder.path().join(DEPARTURE_FILE).exists() {
        return Err(io::Error::other("the guest is being moved").into());
    }
    Ok(())
}

fn plug(monitor: &mut Session, number: u32, file: &File) -> io::Result<()> {
    // An earlier call may have left the set behind.
    close(monitor, number);
    let fdset_id = FIRST_SET + number;
    monitor.execute_with_fd(&AddFd { fdset_id }, file.as_fd())?;
    let added = monitor.execute(&AddUsbHost {
        driver: "usb-host",
        id: format!("{ID_PREFIX}{number}"),
        bus: format!("{USB_CONTROLLER}.0"),
        hostdevice: format!("/dev/fdset/{fdset_id}"),
    });
    if let Err(error) = added {
        close(monitor, number);
        return Err(error);
    }
    Ok(())
}

fn close(monitor: &mut Session, number: u32) {
    let fdset_id = FIRST_SET.saturating_add(number);
    // QEMU refuses to remove a set that does not exist.
    let _ = monitor.execute(&RemoveFd { fdset_id });
}
