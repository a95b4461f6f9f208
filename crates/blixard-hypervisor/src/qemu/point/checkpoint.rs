//! Takes a point of which nothing is read, because a stream carries the writes to its replica. Such a checkpoint only
//! begins new bitmaps, so that the replica can catch up from it when the stream ends.

use std::io;

use super::super::QemuDriver;
use super::super::nodes::DiskNode;
use super::{Source, bitmaps, firmware_in_file, lock, plugged_volumes};
use crate::driver::GuestError;
use crate::folder::{DEPARTURE_FILE, Folder};
use crate::launch::Launch;
use crate::point::{FirmwareFile, Piece, Tracking};
use crate::qmp::commands::{QueryNamedBlockNodes, Transaction};
use crate::sessions::monitor;

/// Disk of a running guest whose writes a stream carries.
pub(in crate::qemu) struct LoggedDisk {
    pub(in crate::qemu) id: String,
    /// Serial number of a volume.
    volume: Option<String>,
    pub(in crate::qemu) node: String,
    pub(in crate::qemu) bytes: u64,
}

/// Finds all disks of a launch in its guest: the VM's own disk, and then the volumes. Fails unless the guest has each,
/// with its whole size.
pub(in crate::qemu) fn logged_disks(
    folder: &Folder,
    launch: &Launch,
) -> Result<Vec<LoggedDisk>, GuestError> {
    let plugged = plugged_volumes(folder, launch)?;
    let nodes = monitor(folder)?.execute(&QueryNamedBlockNodes { flat: true })?;
    let mut disks = Vec::new();

    if let Some(own) = launch.disks.first() {
        let node = DiskNode::first(&launch.vm, None).present(&nodes);
        let node = node.ok_or(GuestError::NeedsRestart(
            "the guest was started without its disk",
        ))?;
        check_size(node.image.virtual_size, own.bytes.unwrap_or(0))?;
        disks.push(LoggedDisk {
            id: launch.vm.clone(),
            volume: None,
            node: node.node_name.clone(),
            bytes: node.image.virtual_size,
        });
    }
    for volume in &launch.volumes {
        let found = plugged.iter().find(|plugged| plugged.id == volume.id);
        let Some(node) = found.and_then(|plugged| DiskNode::of_volume(plugged).present(&nodes))
        else {
            let text = format!("the guest does not have volume {}", volume.serial);
            return Err(io::Error::other(text).into());
        };
        check_size(node.image.virtual_size, volume.bytes)?;
        disks.push(LoggedDisk {
            id: volume.id.clone(),
            volume: Some(volume.serial.clone()),
            node: node.node_name.clone(),
            bytes: node.image.virtual_size,
        });
    }
    Ok(disks)
}

fn check_size(bytes: u64, wanted_bytes: u64) -> io::Result<()> {
    if bytes < wanted_bytes {
        return Err(io::Error::other("a disk of the guest has yet to grow"));
    }
    Ok(())
}

impl QemuDriver {
    pub(in crate::qemu) fn take_checkpoint_of(
        &self,
        launch: &Launch,
        tracking: &Tracking,
    ) -> Result<Option<Vec<u8>>, GuestError> {
        let vm_lock = self.root.vm_lock(&launch.vm);
        let _locked = lock(&vm_lock, Some(tracking))?;
        let folder = self.running(&launch.vm)?;
        // A checkpoint would lengthen the pause of the switchover, after which QEMU has closed the disks.
        if folder.path().join(DEPARTURE_FILE).exists() {
            return Err(io::Error::other("the guest is migrating").into());
        }
        let mut sources = Vec::new();
        for disk in logged_disks(&folder, launch)? {
            sources.push(Source {
                volume: disk.volume,
                node: disk.node,
                bytes: disk.bytes,
                changes: None,
            });
        }

        let variables = firmware_in_file(&folder, FirmwareFile::Variables)?;
        let mut monitor = monitor(&folder)?;
        let nodes = monitor.execute(&QueryNamedBlockNodes { flat: true })?;
        bitmaps::begin_next(&mut monitor, &nodes, &sources, tracking)?;
        // The filter logs a write after the disk has it. So a write may be missing from both the new bitmap and the log.
        // Each transaction first waits for all requests, so this one ends when the guard has such a write.
        let actions = Vec::new();
        monitor.execute(&Transaction { actions })?;

        // QEMU writes the variables in place. If they have changed meanwhile, the replica keeps its earlier ones.
        let is_steady = firmware_in_file(&folder, FirmwareFile::Variables)? == variables;
        match variables {
            Some(Piece::Firmware(_, content)) if is_steady => Ok(Some(content)),
            _ => Ok(None),
        }
    }
}
