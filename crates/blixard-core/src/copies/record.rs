//! The command that lets a VM continue from one of its copies.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::point::RestoreSource;
use crate::{DiskId, EntryId, NodeId, UnixMs, VmId};

/// Request to continue a VM from one copy. The VM keeps its name, addresses, ports and backups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// The VM.
    pub vm: VmId,
    /// Epoch that the VM must have.
    pub epoch: u64,
    /// Copy from which its own disk continues.
    pub source: RecoverySource,
    /// Node on which it continues.
    pub node: NodeId,
    /// Instant of the copy, for people.
    pub point_at: UnixMs,
    /// Origin of each volume that changes. The others stay as they are.
    pub volumes: BTreeMap<DiskId, VolumeSource>,
    /// True to start the VM afterwards.
    pub starts: bool,
}

/// Copy from which a VM continues.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecoverySource {
    /// The disk on its own node, even if that is outdated.
    Disk,
    /// The replica on the node.
    Replica,
    /// An entry of the node's trash.
    Trash(EntryId),
    /// A snapshot, a backup or the empty disk, which the node has to write.
    Point(RestoreSource),
}

/// Copy from which a volume continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeSource {
    /// The same copy as for the VM's own disk.
    SameCopy,
    /// Its replica on this node.
    Replica(NodeId),
    /// None. The VM continues without the volume, which keeps its name and its copies.
    Detached,
}

impl Recovery {
    /// Returns the volumes that continue from the same copy as the VM's own disk.
    pub fn volumes_of_copy(&self) -> impl Iterator<Item = DiskId> {
        self.volumes
            .iter()
            .filter(|(_, source)| **source == VolumeSource::SameCopy)
            .map(|(disk, _)| *disk)
    }
}
