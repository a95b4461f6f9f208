//! Says to whom a disk belongs, and whether the state has a use for a node's folder of it.

use super::deletion::{Deletion, DiskOwner, OwningVm};
use super::original::Original;
use super::volume::{GroupName, Replica};
use crate::cluster::FeatureLevel;
use crate::vm::{Placement, Vm};
use crate::{DiskId, NodeId, State, VmId};

impl State {
    /// Returns the VM that has this disk as its own.
    pub fn vm_with_disk(&self, disk: DiskId) -> Option<&Vm> {
        self.vms.get(&disk.owning_vm())
    }

    /// Returns the owner of a disk that exists, or that was deleted and is on its way to the trash.
    pub fn owner_of(&self, disk: DiskId) -> Option<DiskOwner> {
        if let Some(volume) = self.storage.volumes.get(&disk) {
            let definition = volume.definition.clone();
            return Some(DiskOwner::Volume(definition, volume.serial.clone()));
        }
        if let Some(vm) = self.vm_with_disk(disk) {
            return Some(DiskOwner::Vm(Box::new(OwningVm {
                definition: self.definition(vm).into_owned(),
                files: vm.config_files().to_vec(),
                image: vm.image(),
                snapshots: self.points_of(vm.id).snapshots.clone(),
                login: self.login_of_guest(vm.id),
                first_image: self.storage.first_images.get(&vm.id).copied(),
            })));
        }
        match self.deletions.get(&disk)? {
            Deletion::Trashed(owner) => Some(owner.clone()),
            Deletion::Purged => None,
        }
    }

    /// Returns true if a user has deleted a disk without the trash.
    pub fn is_purged(&self, disk: DiskId) -> bool {
        self.deletions.get(&disk) == Some(&Deletion::Purged)
    }

    /// Returns the node of a volume, or of the VM whose own disk this is.
    pub fn node_of_disk(&self, disk: DiskId) -> Option<NodeId> {
        match self.storage.volumes.get(&disk) {
            Some(volume) => volume.node,
            None => Some(self.vm_with_disk(disk)?.placement?.node),
        }
    }

    /// Returns true if the state accounts for the folder that a node has for a VM or volume itself. `knows_replica`
    /// does the same for the folder of a replica.
    pub fn knows_folder(&self, disk: DiskId, node: NodeId) -> bool {
        self.node_of_disk(disk) == Some(node)
            || self.replica(disk, node) == Some(Replica::Retired)
            || self.has_left_files(disk, node)
    }

    /// Returns true if the state has a use for the folder that a node has from one placement of a VM.
    pub fn knows_vm_folder(&self, vm: VmId, made_for: Placement) -> bool {
        self.knows_folder(DiskId::of_vm(vm), made_for.node) && !self.is_superseded(vm, made_for)
    }

    /// Returns true if a node's folder of a VM is from an earlier placement (`made_for`), and the VM is back on that
    /// node with its disk missing. The folder then goes to the trash, from where a user can restore it.
    pub(crate) fn is_superseded(&self, id: VmId, made_for: Placement) -> bool {
        let disk = DiskId::of_vm(id);
        // A folder without a readable record has the epoch 0, and may belong to the present placement.
        let vm = self.vms.get(&id);
        let is_earlier = vm.is_some_and(|vm| (1..vm.epoch).contains(&made_for.epoch));
        is_earlier
            && self.level >= FeatureLevel::FOURTH
            && self.is_disk_made(id)
            && self.original_of(disk) == Original::Missing(Some(made_for.node))
            && !self.points_of(id).is_restoring()
            && !self.has_left_files(disk, made_for.node)
    }

    /// Returns true if the state has a use for a node's folder of a replica.
    pub fn knows_replica(&self, disk: DiskId, node: NodeId) -> bool {
        let mut arriving = self.vms_moving_to(node);
        self.replica(disk, node).is_some()
            || arriving.any(|vm| DiskId::of_vm(vm.id) == disk)
            || self.has_left_files(disk, node)
    }

    /// Returns true if a node has work with the files that a failover or migration has left of a disk.
    pub(crate) fn has_left_files(&self, disk: DiskId, node: NodeId) -> bool {
        let is_salvaged = self.storage.salvages.values().any(|salvage| {
            // A saved snapshot keeps the files in use only while a reachable node has the disk, and so can fetch the
            // snapshot. Otherwise the files are of more use in the trash, from where a user can restore the whole disk.
            let has_work = salvage.saved.is_none() || !self.needs_its_copies(disk);
            salvage.at.node == node && has_work && salvage.has_disk(disk)
        });
        let is_vacated = self.moves.departures.values().any(|departure| {
            departure.at.node == node
                && (departure.disks.contains(&disk) || DiskId::of_vm(departure.vm) == disk)
        });
        is_salvaged || is_vacated
    }

    pub(crate) fn name_of_disk(&self, disk: DiskId) -> Option<GroupName> {
        match self.storage.volumes.get(&disk) {
            Some(volume) => Some(GroupName::Volume(volume.definition.name.clone())),
            None => Some(GroupName::Vm(self.vm_with_disk(disk)?.name.clone())),
        }
    }

    /// Returns true if a VM has had replicas or another node, whose files go to the trash.
    pub(crate) fn may_have_copy_in_trash(&self, vm: VmId) -> bool {
        let has_moved = self.vms.get(&vm).is_some_and(|vm| vm.epoch > 1);
        let record = self.disks.get(&DiskId::of_vm(vm));
        self.level >= FeatureLevel::FOURTH
            && record.is_some_and(|record| record.is_made && (has_moved || record.has_had_replica))
    }
}
