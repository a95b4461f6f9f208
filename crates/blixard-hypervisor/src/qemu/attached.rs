//! Gives a running guest read-only disks from servers, and takes them away.
//!
//! The machine record lists a disk before QEMU gets it, and until QEMU has closed it. So each call can be repeated. No
//! other QEMU gets these disks, so a guest that has one can neither move nor be saved.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;

use super::drives::served_node;
use super::machine::{Device, Machine, PluggedVolume};
use super::point::running::delete_node;
use crate::attached::{ServedDisk, ServedDisks};
use crate::driver::GuestError;
use crate::folder::{DEPARTURE_FILE, Folder};
use crate::qmp::commands::{
    AddFolderFd, AddScsiDisk, BlockdevAdd, DeviceDel, QomList, QueryNamedBlockNodes, RemoveFd,
};
use crate::sessions::monitor;

/// Logical unit of the first served disk. Volumes have lower logical units.
const FIRST_LUN: u8 = 32;
/// Number of the descriptor set (QEMU's fdset) for logical unit 0. The sets of CDs have lower numbers.
const FIRST_SET: u32 = 4000;

fn set_of(disk: &PluggedVolume) -> u32 {
    FIRST_SET + u32::from(disk.lun)
}

/// Refuses to save or send a guest that has served disks.
pub(super) fn check_none(machine: &Machine) -> Result<(), GuestError> {
    if machine.served_disks.is_empty() {
        return Ok(());
    }
    let text =
        "the guest still has a snapshot or backup attached: see `blixard backup attachments`";
    Err(io::Error::other(text).into())
}

pub(super) fn attach(folder: &Folder, served: &ServedDisks) -> Result<(), GuestError> {
    let guard = folder.guard().map_err(io::Error::other)?;
    if guard.is_none_or(|guard| guard.since_ms != served.since_ms) {
        return Err(GuestError::NotRunning);
    }
    let mut machine = match Machine::read(folder)? {
        Some(machine) if machine.devices.contains(&Device::ScsiController) => machine,
        _ => {
            return Err(GuestError::NeedsRestart(
                "the guest was started without a SCSI controller",
            ));
        }
    };
    let plan = folder.plan().map_err(io::Error::other)?;
    if plan.is_some_and(|plan| plan.suspends_with_host) {
        return Err(GuestError::NeedsRestart(
            "the guest was started with --on-host-shutdown suspend",
        ));
    }
    if folder.path().join(DEPARTURE_FILE).exists() {
        return Err(io::Error::other("the guest is being moved").into());
    }

    for disk in &served.disks {
        let known = machine
            .served_disks
            .iter()
            .find(|plugged| plugged.serial == disk.serial);
        let plugged = match known {
            Some(plugged) => plugged.clone(),
            None => record(folder, &mut machine, disk)?,
        };
        plug(folder, served, disk, &plugged)?;
    }
    Ok(())
}

/// Adds a disk to the machine record, with the first free logical unit.
fn record(folder: &Folder, machine: &mut Machine, disk: &ServedDisk) -> io::Result<PluggedVolume> {
    let lun = (FIRST_LUN..=u8::MAX)
        .find(|lun| machine.served_disks.iter().all(|other| other.lun != *lun))
        .ok_or_else(|| io::Error::other("the guest has too many disks"))?;
    let plugged = PluggedVolume {
        id: disk.serial.clone(),
        serial: disk.serial.clone(),
        lun,
    };
    machine.served_disks.push(plugged.clone());
    machine.write(folder)?;
    Ok(plugged)
}

fn plug(
    folder: &Folder,
    served: &ServedDisks,
    disk: &ServedDisk,
    plugged: &PluggedVolume,
) -> Result<(), GuestError> {
    let name = plugged.node();
    let mut monitor = monitor(folder)?;
    let nodes = monitor.execute(&QueryNamedBlockNodes { flat: true })?;
    if nodes.iter().all(|node| node.node_name != name) {
        // QEMU connects by a path, so that it finds the server again after a restart of the node.
        let fdset_id = set_of(plugged);
        let sockets = File::open(&served.folder)?;
        // An earlier call may have left the set behind. Otherwise QEMU refuses the removal, which is harmless.
        let _ = monitor.execute(&RemoveFd { fdset_id });
        let added = monitor.execute_with_fd(&AddFolderFd { fdset_id }, sockets.as_fd())?;
        let node = served_node(disk, added.fd).named(&name);
        monitor.execute(&BlockdevAdd { node })?;
    }

    let path = "/machine/peripheral";
    let devices = monitor.execute(&QomList { path })?;
    if devices.iter().all(|device| device.name != name) {
        let disk = plugged.device();
        monitor.execute(&AddScsiDisk { disk })?;
    }
    Ok(())
}

pub(super) fn detach_others(folder: &Folder, kept_serials: &[String]) -> Result<(), GuestError> {
    let Some(mut machine) = Machine::read(folder)? else {
        return Ok(());
    };
    for disk in machine.served_disks.clone() {
        if kept_serials.contains(&disk.serial) {
            continue;
        }
        // An error of `device_del` is ignored, because an earlier call may have removed the device. If the device
        // stays, it keeps its block node in use, and `delete_node` fails.
        let mut monitor = monitor(folder)?;
        let _ = monitor.execute(&DeviceDel { id: disk.node() });
        delete_node(&mut monitor, &disk.node())?;
        let fdset_id = set_of(&disk);
        let _ = monitor.execute(&RemoveFd { fdset_id });

        machine.served_disks.retain(|other| *other != disk);
        machine.write(folder)?;
    }
    Ok(())
}
