//! What the state and the log have about copies: the history of each disk, reports of stamps, and recoveries.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::order::Stamp;
use crate::point::RestoreSource;
use crate::{DiskId, EntryId, NodeId, UnixMs, VmId};

/// Record of a disk's history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskHistory {
    /// The newest stamp that the disk is known to have had.
    pub(crate) head: Stamp,
    /// Condition of the disk itself.
    #[serde(default, skip_serializing_if = "OwnCopy::is_current")]
    pub(crate) own: OwnCopy,
    /// True if a pool was away between the choice of a copy and its promotion.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_promotion_interrupted: bool,
}

/// Condition of a disk on its own node, as opposed to its replicas.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OwnCopy {
    /// Its node has found it at the head.
    #[default]
    Current,
    /// It may have changed, and its node has yet to read its stamp again.
    Unread,
    /// It is older than the head, or its content is unknown.
    Outdated,
    /// It is outdated, and a user has chosen to continue from it.
    Accepted,
    /// A recovery has given the volume to a node that has yet to write it. That node has no file if the recovery fails.
    Unwritten,
}

/// Report of a node about one of its own disks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StampReport {
    /// The disk has this stamp.
    Current(Stamp),
    /// The disk has had this stamp, and no longer has that content.
    Outdated(Stamp),
}

/// Use of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskUse {
    /// A guest may write to it.
    Open,
    /// Nothing writes to it.
    AtRest,
}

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
        let volumes = self.volumes.iter();
        let same = volumes.filter(|(_, source)| **source == VolumeSource::SameCopy);
        same.map(|(disk, _)| *disk)
    }
}

impl OwnCopy {
    fn is_current(&self) -> bool {
        *self == Self::Current
    }
}

impl StampReport {
    /// Returns its stamp.
    pub fn stamp(&self) -> &Stamp {
        match self {
            Self::Current(stamp) | Self::Outdated(stamp) => stamp,
        }
    }
}
