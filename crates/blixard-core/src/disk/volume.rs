//! Volumes and replicas, from feature level 3 on.
//!
//! A volume gets its node from the first VM that has it. It moves to the node of a later VM as a replica, which that node
//! then promotes. A failover promotes replicas as well.
//!
//! ```text
//!            SetReplicas           Copied           FailOver, VolumeArrived           Promoted
//! (nothing) ------------> copying <======> whole ---------------------------> promoting ------> the disk itself
//!     ^                      |               |
//!     +------ Deleted ---- dropped <---------+ SetReplicas, or the deletion of the disk
//! ```
//!
//! The state does not know how old a replica is. That changes every few seconds, and only nodes keep it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::point::{Point, PointLogin, PointVolume, Snapshot, SnapshotName};
use crate::vm::{Placement, SnapshotPolicy, VmName, VolumeDefinition};
use crate::{DiskId, ImageId, NodeId, PointId, UnixMs, VmId, VolumeName};

/// Volumes, and the replicas of all disks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Storage {
    /// The volumes.
    pub volumes: BTreeMap<DiskId, Volume>,
    /// Volumes by the VM that has them.
    pub by_vm: BTreeMap<VmId, BTreeSet<DiskId>>,
    /// Replicas of volumes and of the own disks of VMs. An entry outlives its disk until its node has deleted the files.
    pub replicas: BTreeMap<DiskId, BTreeMap<NodeId, Replica>>,
    /// Disks whose new node still has to promote its replica.
    pub promotions: BTreeMap<DiskId, Promotion>,
    /// Files that failovers have left on old nodes, by the id of the promotion. That is also the id of their snapshot.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub salvages: BTreeMap<PointId, Salvage>,
    /// Snapshots that were found on no node, although no user has deleted them. The trash of a node may still have
    /// them. From feature level 4 on.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) lost_snapshots: BTreeMap<VmId, Vec<Snapshot>>,
    /// Containers whose root disks are being deleted for another image, at feature level 4.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) updates: BTreeMap<VmId, Update>,
    /// First image of each container that has changed its image, or is changing it. Copies of its root disk that have
    /// no stamp are based on that image.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) first_images: BTreeMap<VmId, ImageId>,
    /// For a container that has got mounts after its first start: each of these folders, with the VM's run at that time.
    /// Only a later run copies the content of the folder to its volume.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) later_mounts: BTreeMap<VmId, BTreeMap<String, u64>>,
}

/// The VM that takes the place of a container when that has been removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Update {
    pub(crate) successor: VmId,
    pub(crate) image: ImageId,
}

/// Disks of a VM on the node from which it has failed over.
///
/// That node saves them as a snapshot, and turns them into a replica. Then the VM's node collects the snapshot.
/// From feature level 4 on, each earlier snapshot that the new node may lack has such a record too, with its name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Salvage {
    /// The VM.
    pub vm: VmId,
    /// Its old placement. For an earlier snapshot, `at.node` is the node that is asked for the snapshot next.
    pub at: Placement,
    /// Instant of the point from which it has continued, by the clock of the old node.
    pub point_at: UnixMs,
    /// Volumes that it had.
    pub volumes: BTreeMap<DiskId, PointVolume>,
    /// The snapshot, once the old node has it.
    pub saved: Option<Point>,
    /// Name of a snapshot that the VM had before the failover. `None` if the record is for the disks that the old node
    /// has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<SnapshotName>,
    /// Authority for logins that the guest trusted at the failover, from feature level 4 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub login: Option<PointLogin>,
    /// Nodes that turned out to lack the snapshot with that name.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) missing_on: BTreeSet<NodeId>,
    /// Schedule that has made the snapshot with that name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) schedule: Option<SnapshotPolicy>,
}

/// A volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Volume {
    /// Its definition.
    pub definition: VolumeDefinition,
    /// Serial number that guests read: its name, or for a copy the serial number of the original.
    pub serial: VolumeName,
    /// Time of its creation.
    pub created_at: UnixMs,
    /// Node that has its file, or makes it. `None` until the volume's first VM is placed, and after the node was
    /// removed.
    pub node: Option<NodeId>,
    /// True once a node has made its file. From then on, no node creates it.
    pub is_made: bool,
    /// VM that lists the volume, or whose guest may still use it.
    pub vm: Option<VmId>,
    /// Number of times that a VM has released the volume, or that a copy has replaced it. While no VM has the volume,
    /// an unchanged number means unchanged content.
    pub releases: u64,
    /// Image that its file begins as a copy of, until the file is made.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<ImageId>,
}

/// State of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Replica {
    /// Its node makes the first copy.
    Copying,
    /// It has a complete point.
    Whole,
    /// It has a complete point, which is much older than it should be.
    Lagging,
    /// Its first copy has stopped.
    Stalled,
    /// Its node has to delete it.
    Dropped,
    /// Its node has to delete it, and also the file of the volume itself, which has moved or was deleted.
    Retired,
    /// A state that only a newer release knows.
    #[serde(other)]
    Unknown,
}

/// Decision that a node turns its replica of a disk into the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Promotion {
    /// Random id, by which the node recognises a promotion that it has carried out.
    pub id: PointId,
    /// The node.
    pub node: NodeId,
}

/// Content of the command that gives a VM or volume to the node of one of its replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Failover {
    /// Id of the VM or volume.
    pub group: DiskId,
    /// Node that the VM or volume is expected to have. Apply rejects the command if the node has changed.
    pub from: Option<NodeId>,
    /// The promotion.
    pub to: Promotion,
    /// Instant of the replica's point.
    pub point_at: UnixMs,
}

/// Report of a node about volumes or replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum StorageReport {
    /// The file of a new volume exists.
    VolumeMade(DiskId),
    /// The guest of this VM no longer has a volume that the VM does not list.
    VolumeReleased(DiskId, VmId),
    /// The node has the last content of a volume that moves there.
    VolumeArrived {
        /// The volume.
        volume: DiskId,
        /// Its [`Volume::releases`] before that content was read.
        releases: u64,
        /// Id of the promotion that follows.
        promotion: PointId,
    },
    /// The node's replicas of these disks have a complete point, or no longer have one.
    Copied {
        /// The disks.
        disks: Vec<DiskId>,
        /// True if they have one.
        is_whole: bool,
    },
    /// The node has deleted the files of a replica. The value is the state that the node acted on: `Dropped` or
    /// `Retired`.
    Deleted(DiskId, Replica),
    /// The node has promoted its replicas.
    Promoted {
        /// Id of the promotion.
        id: PointId,
        /// Snapshots of which the replica of a VM had a copy.
        snapshots: Vec<PointId>,
        /// Authority for logins that the guest trusted at the replica's point.
        login: Option<PointLogin>,
    },
    /// A replica of one of the node's VMs or volumes has fallen behind, or has caught up.
    Lag {
        /// Id of the VM or volume.
        group: DiskId,
        /// Node of the replica.
        replica: NodeId,
        /// True if it has fallen behind.
        is_behind: bool,
    },
    /// The old node of a VM has turned its disks into a replica. The point is the snapshot of their last writes, or
    /// `None` if the failover has lost no write.
    Salvaged(PointId, Option<Point>),
    /// The old node of a VM has no snapshot of its disks, for this reason.
    NotSalvaged(PointId, String),
    /// The node of a VM has the snapshot from its old node.
    Collected(PointId),
    /// The node keeps a complete replica that it was to delete, because the disk itself is out of reach.
    Kept(DiskId),
    /// The root disk that a container is about to get lies on another image. From feature level 5 on.
    ImageOfCopy {
        /// The VM.
        vm: VmId,
        /// Id of the restore or promotion.
        work: PointId,
        /// The image.
        image: ImageId,
    },
}

/// Owner of disks that are copied together.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum GroupName {
    /// A VM, with its disk and its volumes.
    Vm(VmName),
    /// A volume that no VM on its node has.
    Volume(VolumeName),
}

/// Event of a volume or a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StorageEvent {
    /// VM or volume that it is about.
    pub of: GroupName,
    /// Node on which it happened.
    pub node: Option<NodeId>,
    /// Its kind.
    pub what: StorageEventKind,
}

/// Kind of a [`StorageEvent`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum StorageEventKind {
    /// A volume was created.
    VolumeCreated,
    /// A volume got another size or number of replicas.
    VolumeChanged,
    /// A volume was deleted.
    VolumeDeleted,
    /// A volume has moved to the node of its VM.
    VolumeMoved,
    /// A replica has got its first complete point.
    ReplicaWhole,
    /// A replica has fallen behind.
    ReplicaBehind,
    /// A replica has caught up.
    ReplicaCaughtUp,
    /// An operator has failed over to a replica, whose point has this instant.
    FailedOver(UnixMs),
    /// An entry of the trash, whose content has this instant, was restored.
    LeftTrash(UnixMs),
    /// The pool of a disk has become unavailable.
    PoolFailed,
    /// That pool works again.
    PoolReturned,
}

impl Replica {
    /// Returns true if it has a complete point.
    pub fn is_whole(self) -> bool {
        matches!(self, Self::Whole | Self::Lagging)
    }

    /// Returns true if it has fallen behind.
    pub fn is_behind(self) -> bool {
        matches!(self, Self::Lagging | Self::Stalled)
    }

    /// Returns true unless its node has to delete it.
    pub fn is_wanted(self) -> bool {
        !matches!(self, Self::Dropped | Self::Retired)
    }

    pub(crate) fn wanted(is_whole: bool, is_behind: bool) -> Self {
        match (is_whole, is_behind) {
            (true, false) => Self::Whole,
            (true, true) => Self::Lagging,
            (false, false) => Self::Copying,
            (false, true) => Self::Stalled,
        }
    }
}

impl Salvage {
    /// Returns the VM's own disk, and then its volumes.
    pub fn disks(&self) -> impl Iterator<Item = DiskId> {
        std::iter::once(DiskId::of_vm(self.vm)).chain(self.volumes.keys().copied())
    }

    pub(crate) fn has_disk(&self, disk: DiskId) -> bool {
        self.disks().any(|own| own == disk)
    }

    /// Returns true if the old node has this disk, and has yet to save it as a snapshot.
    pub(crate) fn has_unsaved_disk(&self, disk: DiskId) -> bool {
        self.saved.is_none() && self.has_disk(disk)
    }
}

impl Promotion {
    /// Creates the decision.
    pub fn new(id: PointId, node: NodeId) -> Self {
        Self { id, node }
    }
}

impl Failover {
    /// Creates the content of the command.
    pub fn new(group: DiskId, from: Option<NodeId>, to: Promotion, point_at: UnixMs) -> Self {
        Self {
            group,
            from,
            to,
            point_at,
        }
    }
}

impl GroupName {
    /// Returns the name, without its kind.
    pub fn as_str(&self) -> &str {
        match self {
            Self::Vm(name) => name.as_str(),
            Self::Volume(name) => name.as_str(),
        }
    }

    /// Returns the name of the VM, if it is one.
    pub fn vm(&self) -> Option<&VmName> {
        if let Self::Vm(name) = self {
            Some(name)
        } else {
            None
        }
    }
}

impl StorageEvent {
    pub(crate) fn name(&self) -> &'static str {
        match self.what {
            StorageEventKind::VolumeCreated => "volume created",
            StorageEventKind::VolumeChanged => "volume changed",
            StorageEventKind::VolumeDeleted => "volume deleted",
            StorageEventKind::VolumeMoved => "volume moved",
            StorageEventKind::ReplicaWhole => "replica whole",
            StorageEventKind::ReplicaBehind => "replica behind",
            StorageEventKind::ReplicaCaughtUp => "replica caught up",
            StorageEventKind::FailedOver(_) => "failed over",
            StorageEventKind::LeftTrash(_) => "trash restored",
            StorageEventKind::PoolFailed => "pool failed",
            StorageEventKind::PoolReturned => "pool back",
        }
    }
}

impl fmt::Display for Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Copying => "copying",
            Self::Whole => "whole",
            Self::Lagging => "lagging",
            Self::Stalled => "stalled",
            Self::Dropped | Self::Retired => "dropped",
            Self::Unknown => "unknown",
        })
    }
}

impl fmt::Display for GroupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Vm(name) => write!(f, "VM {name}"),
            Self::Volume(name) => write!(f, "volume {name}"),
        }
    }
}
