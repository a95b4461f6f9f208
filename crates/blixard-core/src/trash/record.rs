//! The commands about the trash, from feature level 4 on.
//!
//! Each node keeps its own trash, and the state does not list the entries. The restore of an entry is a promotion.

use serde::{Deserialize, Serialize};

use crate::disk::{DiskOwner, Promotion};
use crate::{DiskId, NodeId, Revision, UnixMs, VmId};

/// Request of a user that concerns the trash.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TrashChange {
    /// Deletes a VM without the trash, if it has this revision.
    PurgeVm(VmId, Option<Revision>),
    /// Deletes a volume without the trash.
    PurgeVolume(DiskId),
    /// Restores an entry.
    Restore(Box<Restoration>),
    /// Records in the audit trail that a user empties the trash, or deletes the entries with this name.
    Empty(Option<String>),
}

/// Content of the command that restores an entry of a node's trash.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Restoration {
    /// Id of the VM or volume.
    pub disk: DiskId,
    /// Id and node of the entry.
    pub entry: Promotion,
    /// Instant of its content.
    pub point_at: UnixMs,
    /// The entry's volumes. Those that an existing VM still has are restored together with the VM's own disk.
    pub volumes: Vec<DiskId>,
    /// Node that an existing VM or volume must have now.
    pub from: Option<NodeId>,
    /// The VM or volume to create, if it no longer exists.
    pub owner: Option<DiskOwner>,
}

impl Restoration {
    /// Creates the content of a command that replaces the one disk of an existing VM or volume without a node.
    pub fn new(disk: DiskId, entry: Promotion, point_at: UnixMs) -> Self {
        Self {
            disk,
            entry,
            point_at,
            volumes: Vec::new(),
            from: None,
            owner: None,
        }
    }
}
