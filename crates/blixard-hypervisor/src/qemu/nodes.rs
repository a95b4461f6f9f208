//! Finds and closes the block nodes of a running guest's disks.
//!
//! QEMU cannot rename a node. So a disk has two names, and each change of pool takes it from one to the other.

use std::io;
use std::path::Path;

use super::drives::disk_node;
use super::machine::{PluggedVolume, volume_node_name};
use crate::folder::{DISK_FILE, FIRST_FILE_FD, Folder};
use crate::qmp::Session;
use crate::qmp::commands::{NamedNode, QueryNamedBlockNodes, RemoveFd};

/// Number of the descriptor set (QEMU's fdset) for the first volume that a running guest gets. The sets of points have
/// lower numbers.
const FIRST_VOLUME_SET: u32 = 2000;

/// First descriptor set for the new files of disks that change their pool. The sets of served disks have lower numbers.
const FIRST_MOVED_SET: u32 = 5000;

/// One of the two names of a disk in its guest's QEMU.
#[derive(Clone, Copy)]
pub(super) struct DiskNode<'a> {
    /// Id of the disk.
    id: &'a str,
    /// Logical unit of a volume; `None` for the VM's own disk.
    lun: Option<u8>,
    is_second: bool,
}

impl<'a> DiskNode<'a> {
    /// Returns the name that a disk has at first.
    pub(super) fn first(id: &'a str, lun: Option<u8>) -> Self {
        Self {
            id,
            lun,
            is_second: false,
        }
    }

    pub(super) fn of_volume(volume: &'a PluggedVolume) -> Self {
        Self::first(&volume.id, Some(volume.lun))
    }

    /// Returns the other name of the disk.
    pub(super) fn other(self) -> Self {
        Self {
            is_second: !self.is_second,
            ..self
        }
    }

    pub(super) fn name(self) -> String {
        let first = match self.lun {
            Some(lun) => volume_node_name(lun),
            None => disk_node(0),
        };
        if self.is_second { first + "b" } else { first }
    }

    /// Returns the node with exactly this name.
    pub(super) fn among(self, nodes: &[NamedNode]) -> Option<&NamedNode> {
        let name = self.name();
        nodes.iter().find(|node| node.node_name == name)
    }

    /// Returns the node of the disk under either name. During a change of pool it has both.
    pub(super) fn present(self, nodes: &[NamedNode]) -> Option<&NamedNode> {
        self.among(nodes).or_else(|| self.other().among(nodes))
    }

    /// Asks QEMU for the name and the size in bytes that the disk has now.
    pub(super) fn query(self, monitor: &mut Session) -> io::Result<Option<(String, u64)>> {
        let nodes = monitor.execute(&QueryNamedBlockNodes { flat: true })?;
        Ok(self
            .present(&nodes)
            .map(|node| (node.node_name.clone(), node.image.virtual_size)))
    }

    /// Returns the descriptor set of a volume that a running guest gets.
    pub(super) fn plugged_set(lun: u8) -> u32 {
        FIRST_VOLUME_SET + u32::from(lun)
    }

    /// Returns the descriptor sets of its file in a new pool, and of the image below that.
    pub(super) fn moved_sets(self) -> [u32; 2] {
        let disk = match self.lun {
            Some(lun) => u32::from(lun) + 1,
            None => 0,
        };
        // Each disk has two names, and each name two sets.
        let first = FIRST_MOVED_SET + 4 * disk + 2 * u32::from(self.is_second);
        [first, first + 1]
    }

    /// Closes the files of a node that has been deleted or was never added, so that their space can be freed.
    pub(super) fn close_files(self, monitor: &mut Session, folder: &Folder) -> io::Result<()> {
        let mut sets = Vec::from(self.moved_sets());
        if !self.is_second {
            sets.extend(self.lun.map(Self::plugged_set));
            sets.extend(self.inherited_set(folder)?);
        }
        for fdset_id in sets {
            // QEMU refuses to remove a set that does not exist.
            let _ = monitor.execute(&RemoveFd { fdset_id });
        }
        Ok(())
    }

    /// Returns the set of a disk that the guest has had from its start, which has the number of its descriptor.
    fn inherited_set(self, folder: &Folder) -> io::Result<Option<u32>> {
        let Some(plan) = folder.plan().map_err(io::Error::other)? else {
            return Ok(None);
        };
        for (fd, file) in (FIRST_FILE_FD as u32..).zip(&plan.files) {
            if self.is_own_file(&file.path) {
                return Ok(Some(fd));
            }
        }
        Ok(None)
    }

    /// Returns true if a path from the guard's plan is the file of this disk.
    fn is_own_file(self, path: &Path) -> bool {
        match self.lun {
            // Only the end of the path is compared. If the guest has migrated here, the plan still has the path that
            // the volume had as a replica.
            Some(_) => path.ends_with(Path::new(self.id).join(DISK_FILE)),
            None => path == Path::new(DISK_FILE),
        }
    }
}
