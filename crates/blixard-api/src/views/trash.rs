//! The trash of the nodes.

use blixard_core::{DiskId, EntryId, NodeId, UnixMs};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Entries of the trash of all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TrashView {
    /// The entries, oldest first.
    pub entries: Vec<TrashEntry>,
    /// Nodes that have not answered. They may have further entries.
    pub silent_nodes: Vec<NodeId>,
}

/// Disks that went to the trash of a node together.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TrashEntry {
    /// Its id.
    pub id: EntryId,
    /// Its node.
    pub node: NodeId,
    /// Its disks. The own disk of a VM comes first.
    pub disks: Vec<TrashedDisk>,
    /// Reason why it is in the trash.
    pub reason: TrashReason,
    /// Time at which it went there.
    pub trashed_at: UnixMs,
    /// Instant of its content.
    pub content_at: UnixMs,
    /// Space that it takes.
    pub bytes: u64,
    /// Time at which it is deleted at the latest; `null` if it may be a last copy, which only a user deletes.
    pub expires_at: Option<UnixMs>,
}

/// Disk in an entry of the trash.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TrashedDisk {
    /// Id of its VM or volume.
    pub id: DiskId,
    /// Name that the VM or volume had; `null` if the cluster did not know it.
    pub name: Option<String>,
    /// True if it is known to be a volume.
    pub is_volume: bool,
    /// Its place in the history of the disk; absent for a copy of release 0.4.0, and while its pool is unavailable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stamp: Option<blixard_core::Stamp>,
}

/// Reason why disks are in the trash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TrashReason {
    /// A user has deleted the VM or volume.
    Deleted,
    /// A restore has replaced them.
    Replaced,
    /// They are a replica that was no longer needed, or the old file of a volume that has moved.
    Dropped,
    /// The cluster has no record of them on this node.
    Forgotten,
    /// A reason that only a newer release knows.
    #[serde(other)]
    Unknown,
}

/// Request to restore a VM or volume from the trash.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RestoreFromTrash {
    /// Name or id of the VM or volume, whose newest entry is restored, or the id of an entry.
    pub entry: String,
    /// Other name for a VM or volume that no longer exists.
    #[serde(default)]
    pub name: Option<String>,
    /// True to carry the restore out. Without it, the request changes nothing, and returns what it would do.
    #[serde(default)]
    pub is_confirmed: bool,
}

/// A restore from the trash.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RestoredView {
    /// Node of the entry, which gets the VM or volume.
    pub node: NodeId,
    /// The VM or volume, with its name after the restore.
    pub disk: TrashedDisk,
    /// Instant of the restored content.
    pub content_at: UnixMs,
    /// True if the VM or volume exists, so that its present disks are replaced.
    pub replaces: bool,
    /// Its present node, if that does not answer. A guest may still run there.
    pub silent_node: Option<NodeId>,
    /// Sentences on the pools and devices that it has to do without.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// Request to delete entries of the trash.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct EmptyTrash {
    /// Name or id of a VM or volume, or the id of an entry. Without a value, all entries.
    pub entry: Option<String>,
    /// True to delete them. Without it, the request changes nothing, and returns what it would delete.
    pub is_confirmed: bool,
}

impl TrashEntry {
    /// Describes an entry without disks, which does not expire.
    pub fn new(id: EntryId, node: NodeId, reason: TrashReason, trashed_at: UnixMs) -> Self {
        Self {
            id,
            node,
            disks: Vec::new(),
            reason,
            trashed_at,
            content_at: trashed_at,
            bytes: 0,
            expires_at: None,
        }
    }
}

impl TrashedDisk {
    /// Describes a disk by the name of its VM or volume, if that is known.
    pub fn new(id: DiskId, owner: Option<&blixard_core::GroupName>) -> Self {
        Self {
            id,
            name: owner.map(|name| name.as_str().to_owned()),
            is_volume: owner.is_some_and(|name| name.vm().is_none()),
            stamp: None,
        }
    }
}

impl RestoredView {
    /// Describes the restore of a VM or volume that no longer exists.
    pub fn new(disk: TrashedDisk, node: NodeId, content_at: UnixMs) -> Self {
        Self {
            node,
            disk,
            content_at,
            replaces: false,
            silent_node: None,
            notes: Vec::new(),
        }
    }
}

impl std::fmt::Display for TrashedDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (&self.name, self.is_volume) {
            (Some(name), true) => write!(f, "volume {name}"),
            (Some(name), false) => write!(f, "VM {name}"),
            (None, _) => write!(f, "disk {}", self.id),
        }
    }
}

impl std::fmt::Display for TrashReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(match self {
            Self::Deleted => "deleted",
            Self::Replaced => "replaced",
            Self::Dropped => "dropped",
            Self::Forgotten => "forgotten",
            Self::Unknown => "unknown",
        })
    }
}
