//! Changes the CDs of a running guest, and the limits of its disks. Each call first asks QEMU for the present state, so
//! it can be repeated.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;

use super::drives::{cd_device, cd_node, image_node};
use super::live::recorded_launch;
use super::point::running::delete_node;
use crate::driver::GuestError;
use crate::folder::{FIRST_FILE_FD, Folder};
use crate::hardware::DiskLimits;
use crate::host::cgroup;
use crate::qmp::Session;
use crate::qmp::block::Storage;
use crate::qmp::commands::{AddFd, BlockdevAdd, QueryNamedBlockNodes, RemoveFd};
use crate::qmp::drives::{
    CloseTray, InsertMedium, OpenTray, QueryBlock, RemoveMedium, SetThrottle,
};
use crate::sessions::monitor;
use crate::spec::BaseDisk;

/// Number of the descriptor set (QEMU's fdset) for a CD that the first drive gets during a run. Each further drive has
/// the next number. The sets of volumes begin at 2000, and those of attachments at 4000.
const FIRST_SET: u32 = 3000;

pub(super) fn change_cds(folder: &Folder, cds: &[Option<BaseDisk>]) -> Result<(), GuestError> {
    let mut monitor = monitor(folder)?;
    let drives = monitor.execute(&QueryBlock {})?;
    for index in 0..blixard_core::limits::CDS_MAX {
        let Some(drive) = drives.iter().find(|drive| drive.qdev == cd_device(index)) else {
            break;
        };
        let image = cds.get(index).and_then(Option::as_ref);
        let inserted_node = drive.inserted.as_ref().map(|medium| &medium.node_name);
        // The name of a node has a hash of the image's file name, without its folder.
        let wanted_node = image.map(|image| cd_node(index, &image.path));
        if inserted_node != wanted_node.as_ref() {
            change_cd(folder, &mut monitor, index, image)?;
        }
    }
    Ok(())
}

fn change_cd(
    folder: &Folder,
    monitor: &mut Session,
    index: usize,
    image: Option<&BaseDisk>,
) -> io::Result<()> {
    let id = cd_device(index);
    let fdset_id = FIRST_SET + index as u32;
    // The file is opened first, so that the old CD stays in the drive if that fails.
    let opened = match image {
        Some(image) => Some((image, File::open(&image.path)?)),
        None => None,
    };

    // A guest locks the tray of a CD that it has mounted.
    monitor.execute(&OpenTray {
        id: id.clone(),
        force: true,
    })?;
    monitor.execute(&RemoveMedium { id: id.clone() })?;
    for node in monitor.execute(&QueryNamedBlockNodes { flat: true })? {
        if node.node_name.starts_with(&id) {
            delete_node(monitor, &node.node_name)?;
        }
    }

    // An open descriptor would keep the space of a deleted image in use. QEMU refuses a set that it does not have.
    if let Some(fdset_id) = inherited_set(folder, index)? {
        let _ = monitor.execute(&RemoveFd { fdset_id });
    }
    let _ = monitor.execute(&RemoveFd { fdset_id });

    if let Some((image, file)) = opened {
        let node_name = cd_node(index, &image.path);
        monitor.execute_with_fd(&AddFd { fdset_id }, file.as_fd())?;
        let node =
            image_node(image, Storage::file(format!("/dev/fdset/{fdset_id}"))).named(&node_name);
        monitor.execute(&BlockdevAdd { node })?;
        monitor.execute(&InsertMedium {
            id: id.clone(),
            node_name,
        })?;
    }
    monitor.execute(&CloseTray { id }).map(drop)
}

/// Returns the descriptor set of the CD that a drive had at the guest's start.
fn inherited_set(folder: &Folder, index: usize) -> io::Result<Option<u32>> {
    let Some(plan) = folder.plan().map_err(io::Error::other)? else {
        return Ok(None);
    };
    let position = plan.cd_files.get(index).copied().flatten();
    Ok(position.map(|position| FIRST_FILE_FD as u32 + position))
}

/// Sets the I/O limits of the disks that the guest can write to. These disks are in one throttle group, so the limits
/// apply to their sum.
///
/// Also raises the memory limit of QEMU's control group to fit the sizes of these disks, whose qcow2 tables QEMU
/// caches. The memory limit of a running guest never falls.
pub(super) fn limit_disks(folder: &Folder, limits: DiskLimits) -> Result<(), GuestError> {
    let mut monitor = monitor(folder)?;
    let bps = limits.bytes_per_s.unwrap_or(0);
    let iops = limits.operations_per_s.unwrap_or(0);
    let mut sizes = Vec::new();
    for drive in monitor.execute(&QueryBlock {})? {
        let Some(disk) = drive.inserted else {
            continue;
        };
        // The flash chips hold the UEFI firmware and its variables, and get no limit.
        if disk.ro || drive.qdev.contains("flash") {
            continue;
        }
        sizes.push(disk.image.virtual_size);
        if (disk.bps, disk.iops) != (bps, iops) {
            monitor.execute(&SetThrottle::new(drive.qdev, bps, iops))?;
        }
    }

    if let Some(guard) = folder.guard().map_err(io::Error::other)?
        && let Some(group) = guard.group
    {
        // QEMU's copy of an ARM guest's flash chips also counts against the limit.
        let memory_mib = folder.with_flash(recorded_launch(folder)?).memory_mib;
        // A group that has lost its limits needs no higher limit.
        let _ = cgroup::limit_memory(&group, memory_mib, sizes);
    }
    Ok(())
}
