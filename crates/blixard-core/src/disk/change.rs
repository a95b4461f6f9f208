//! Records of disks: their creation, the reports of nodes, and their removal.

use std::collections::BTreeSet;

use super::record::Disk;
use crate::cluster::FeatureLevel;
use crate::vm::{Phase, Placement};
use crate::{Answer, DiskId, NodeId, Outcome, Rejection, State, VmId};

impl State {
    /// Adds the record of a placed VM's own disk, if the feature level has such records.
    pub(crate) fn add_disk_of(&mut self, vm: VmId) {
        if self.level >= FeatureLevel::THIRD {
            self.disks
                .entry(DiskId::of_vm(vm))
                .or_insert(Disk::new(vm, BTreeSet::new(), false));
        }
    }

    /// Adds the records for the VMs that were placed before the level rose.
    ///
    /// A guest that runs from a disk image certainly has its disk. For all other VMs only their node knows that, and
    /// reports it. A wrong guess would keep a VM from its first start.
    pub(crate) fn add_disks_of_placed_vms(&mut self) {
        for vm in self.vms.values() {
            let Some(placement) = vm.placement else {
                continue;
            };
            let is_running = vm
                .observed
                .as_ref()
                .is_some_and(|observed| observed.phase == Phase::Running);
            let has_base = self
                .images
                .get(&vm.image())
                .is_some_and(|image| image.manifest.disk().is_some());

            let is_made = is_running && has_base;
            let holders = is_made.then_some(placement.node).into_iter().collect();
            self.disks
                .insert(DiskId::of_vm(vm.id), Disk::new(vm.id, holders, is_made));
        }
    }

    /// Removes the record of a VM's own disk, which a user has deleted or given up.
    pub(crate) fn forget_disk_of(&mut self, vm: VmId) {
        self.disks.remove(&DiskId::of_vm(vm));
        self.histories.remove(&DiskId::of_vm(vm));
        self.storage.first_images.remove(&vm);
    }

    pub(crate) fn report_vm_disk(
        &mut self,
        id: DiskId,
        node: NodeId,
        epoch: u64,
        present: bool,
    ) -> Outcome {
        let disk = self.disks.get_mut(&id).ok_or(Rejection::UnknownVm)?;
        let vm = self.vms.get(&disk.vm).ok_or(Rejection::UnknownVm)?;
        if vm.placement != Some(Placement { node, epoch }) {
            return Err(Rejection::StaleEpoch { epoch: vm.epoch });
        }

        if present {
            disk.holders.insert(node);
            disk.is_made = true;
        } else {
            disk.holders.remove(&node);
        }
        self.reread_stamp(id);
        Ok(Answer::Done)
    }
}
