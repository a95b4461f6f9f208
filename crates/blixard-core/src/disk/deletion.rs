//! Describes a deleted disk until its nodes have moved its files to the trash.

use serde::{Deserialize, Serialize};

use super::volume::GroupName;
use crate::cluster::FeatureLevel;
use crate::document::ConfigFile;
use crate::point::{PointLogin, Snapshot};
use crate::vm::{VmDefinition, VolumeDefinition};
use crate::{DiskId, ImageId, State, VolumeName};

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
    /// Authority for logins that its guest trusts.
    pub login: Option<PointLogin>,
    /// First image of a container that has changed its image. Copies of the disk that have no stamp are based on this
    /// image.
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

impl State {
    /// Keeps the description of a disk that is about to be removed from the state, for the nodes that have its files.
    pub(crate) fn record_deletion(&mut self, disk: DiskId) {
        if self.level >= FeatureLevel::FOURTH
            && let Some(owner) = self.owner_of(disk)
        {
            self.deletions
                .entry(disk)
                .or_insert(Deletion::Trashed(owner));
        }
    }

    /// Forgets the deleted disks of which no node has files any more.
    pub(crate) fn finish_deletions(&mut self) {
        self.deletions.retain(|disk, _| {
            self.vms.contains_key(&disk.owning_vm()) || self.storage.replicas.contains_key(disk)
        });
    }
}
