//! Checks that a VM can continue from an entry of the trash.

use super::refusal::CopiesRefusal;
use crate::limits::Checked;
use crate::pool::Space;
use crate::vm::{Vm, VmDefinition, VmRefusal};
use crate::{DiskId, NodeId, State, VmId};

impl State {
    /// Checks that a node has no work left that would delete or move the files of a disk.
    pub(crate) fn check_no_work_on(&self, disk: DiskId, node: NodeId) -> Checked {
        let is_dropped = self.is_replica_dropped(disk, node);
        let mut salvages = self.storage.salvages.values();
        let is_salvaged =
            salvages.any(|salvage| salvage.at.node == node && salvage.has_unsaved_disk(disk));
        let mut departures = self.moves.departures.values();
        let is_vacated = departures
            .any(|departure| departure.at.node == node && departure.disks.contains(&disk));
        let promotion = self.storage.promotions.get(&disk);
        let is_promoted = promotion.is_some_and(|promotion| promotion.node == node);

        if is_dropped || is_salvaged || is_vacated || is_promoted {
            return Err(CopiesRefusal::FilesAreMoving { node }.into());
        }
        Ok(())
    }

    /// Checks that a node can take a VM with a disk for which it has reserved no space.
    pub(crate) fn check_room(&self, vm: &Vm, definition: &VmDefinition, node: NodeId) -> Checked {
        self.check_can_run(vm, definition, node)?;
        if self.replica(DiskId::of_vm(vm.id), node).is_some() {
            return Ok(());
        }
        self.check_space(node, &Space::of_vm(definition))
    }

    /// Returns the own disk of a VM, and those `volumes` of an entry that the VM still has.
    pub(crate) fn disks_of_entry(&self, vm: VmId, volumes: &[DiskId]) -> Vec<DiskId> {
        let mut disks = vec![DiskId::of_vm(vm)];
        for (disk, volume) in self.volumes_of(vm) {
            if volumes.contains(&disk) && volume.is_made && !self.is_detaching(volume) {
                disks.push(disk);
            }
        }
        disks
    }

    /// Checks that an existing VM can continue from an entry of a node's trash, once its guest has ended.
    pub(crate) fn check_entry_fits(&self, vm: &Vm, node: NodeId, volumes: &[DiskId]) -> Checked {
        let name = &vm.name;
        let is_here = vm.placement.is_some_and(|at| at.node == node);
        if self.definition(vm).disks.is_empty() {
            return Err(VmRefusal::Diskless { vm: name.clone() }.into());
        }
        if !is_here {
            self.check_room(vm, &self.definition(vm), node)?;
        }
        for disk in self.disks_of_entry(vm.id, volumes) {
            self.check_no_work_on(disk, node)?;
        }

        // The node's replica has snapshots that the VM has yet to get back. The entry would push that replica into the
        // trash, which would delete the snapshots after a day.
        let group = self.disk_group(DiskId::of_vm(vm.id));
        if !is_here && group.is_some_and(|group| self.is_collected_from(&group, node)) {
            return Err(CopiesRefusal::ReplicaHasSnapshots {
                node,
                vm: name.clone(),
            }
            .into());
        }
        Ok(())
    }
}
