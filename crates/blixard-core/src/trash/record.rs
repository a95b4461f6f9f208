//! The cluster's part of the trash, from feature level 4 on.
//!
//! Each node keeps its own trash, and the state does not list the entries. The state only describes a deleted disk until
//! its nodes have moved the files, and orders the restore of an entry, which is a promotion.

use serde::{Deserialize, Serialize};

use crate::disk::{GroupName, Promotion};
use crate::document::ConfigFile;
use crate::point::{PointLogin, Snapshot};
use crate::vm::{VmDefinition, VolumeDefinition};
use crate::{DiskId, ImageId, NodeId, Revision, UnixMs, VmId, VolumeName};

/// Owner of a disk, with all that is needed to create it again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskOwner {
    /// A VM.
    Vm(Box<OwningVm>),
    /// A volume, with its serial number.
    Volume(VolumeDefinition, VolumeName),
}

/// A VM as the owner of its disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OwningVm {
    /// Its definition.
    pub definition: VmDefinition,
    /// Content of its first-boot files.
    pub files: Vec<ConfigFile>,
    /// Image below its disk.
    pub image: ImageId,
    /// Its snapshots.
    pub snapshots: Vec<Snapshot>,
    /// Authority that its guest trusts.
    pub login: Option<PointLogin>,
    /// Image below those of its copies that have no stamp, if the VM has had another one since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) first_image: Option<ImageId>,
}

/// A deleted VM or volume of which nodes still have files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Deletion {
    /// The files go to the trash, with this owner.
    Trashed(DiskOwner),
    /// The files are deleted at once.
    Purged,
}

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
    /// Its further disks. Those that an existing VM still has are restored with the VM's own.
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

impl OwningVm {
    /// Leaves out what belongs to the other copies of the VM, for a new VM that gets only this disk.
    #[doc(hidden)]
    pub fn forget_other_copies(&mut self) {
        self.snapshots.clear();
        self.first_image = None;
    }
}

impl DiskOwner {
    /// Returns the name of the VM or volume.
    pub fn name(&self) -> GroupName {
        match self {
            Self::Vm(vm) => GroupName::Vm(vm.definition.name.clone()),
            Self::Volume(definition, _) => GroupName::Volume(definition.name.clone()),
        }
    }
}
