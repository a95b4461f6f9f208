//! Changes the CDs of a running guest, and the limits of its disks. QEMU is asked for both, so each call can be repeated.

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

/// Descriptor set of the CD that the first drive gets during a run. Those of volumes are below it.
const FIRST_SET: u32 = 3000;

pub(super) fn change_cds(folder: &Folder, cds: &[Option<BaseDisk>]) -> Result<(), GuestError> {
    let mut monitor = monitor(folder)?;
    let drives = monitor.execute(&QueryBlock {})?;
    for index in 0..blixard_core::limits::CDS_MAX {
        let Some(drive) = drives.iter().find(|drive| drive.qdev == cd_device(index)) else {
            break;
        };
        let image = cds.get(index).and_then(Option::as_ref);
        if drive.inserted.as_ref().map(|it| it.node_name.clone())
            != image.map(|it| cd_node(index, &it.path))
        {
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
    let id = || cd_device(index);
    let fdset_id = FIRST_SET + index as u32;
    let opened = image
        .map(|image| File::open(&image.path).map(|file| (image, file)))
        .transpose()?;

    // A guest locks the tray of a CD that it has mounted.
    monitor.execute(&OpenTray {
        id: id(),
        force: true,
    })?;
    monitor.execute(&RemoveMedium { id: id() })?;
    for node in monitor.execute(&QueryNamedBlockNodes { flat: true })? {
        if node.node_name.starts_with(&id()) {
            delete_node(monitor, &node.node_name)?;
        }
    }

    // An open descriptor would keep the space of a deleted image in use. QEMU refuses a set that it does not have.
    let files = folder
        .plan()
        .map_err(io::Error::other)?
        .map(|plan| plan.cd_files)
        .unwrap_or_default();
    let inherited = files
        .get(index)
        .copied()
        .flatten()
        .map(|position| FIRST_FILE_FD as u32 + position);
    for fdset_id in inherited.into_iter().chain([fdset_id]) {
        let _ = monitor.execute(&RemoveFd { fdset_id });
    }

    if let Some((image, file)) = opened {
        let node_name = cd_node(index, &image.path);
        monitor.execute_with_fd(&AddFd { fdset_id }, file.as_fd())?;
        let node =
            image_node(image, Storage::file(format!("/dev/fdset/{fdset_id}"))).named(&node_name);
        monitor.execute(&BlockdevAdd { node })?;
        monitor.execute(&InsertMedium {
            id: id(),
            node_name,
        })?;
    }
    monitor.execute(&CloseTray { id: id() }).map(drop)
}

/// Sets the limits of all disks that the guest can write to, and gives QEMU the memory for their tables.
pub(super) fn limit_disks(folder: &Folder, limits: DiskLimits) -> Result<(), GuestError> {
    let mut monitor = monitor(folder)?;
    let bps = limits.bytes_per_s.unwrap_or(0);
    let iops = limits.operations_per_s.unwrap_or(0);
    let mut sizes = Vec::new();
    for drive in monitor.execute(&QueryBlock {})? {
        let Some(disk) = drive
            .inserted
            .filter(|it| !it.ro && !drive.qdev.contains("flash"))
        else {
            continue;
        };
        sizes.push(disk.image.virtual_size);
        if (disk.bps, disk.iops) != (bps, iops) {
            monitor.execute(&SetThrottle::new(drive.qdev, bps, iops))?;
        }
    }

    if let Some(group) = folder
        .guard()
        .map_err(io::Error::other)?
        .and_then(|guard| guard.group)
    {
        // A group that has lost its limits needs no higher one.
        let _ = cgroup::limit_memory(
            &group,
            folder.with_flash(recorded_launch(folder)?).memory_mib,
            sizes,
        );
    }
    Ok(())
}
