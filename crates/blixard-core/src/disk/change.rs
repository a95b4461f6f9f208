//! Records of disks: their creation, the reports of nodes, and their removal.

use std::collections::BTreeSet;

use super::record::Disk;
use super::refusal::DiskRefusal;
use crate::cluster::FeatureLevel;
use crate::limits::Checked;
use crate::point::PointLogin;
use crate::vm::{Phase, Placement, Vm};
use crate::{Answer, DiskId, NodeId, Outcome, Rejection, State, VmId};

impl State {
    /// Removes the record of a VM's own disk, which a user has deleted or given up.
    pub(crate) fn forget_disk_of(&mut self, vm: VmId) {
        self.disks.remove(&DiskId::of_vm(vm));
        self.histories.remove(&DiskId::of_vm(vm));
        self.storage.first_images.remove(&vm);
        self.storage.later_mounts.remove(&vm);
    }

    /// Checks that a VM has a disk of which a point can be made.
    ///
    /// # Errors
    /// When it has none.
    pub fn check_has_disk(&self, vm: &Vm) -> Checked {
        let name = &vm.name;
        if vm.desired.deleting {
            return Err(Rejection::VmDeleting(name.clone()));
        }
        if self.definition(vm).disks.is_empty() {
            return Err(DiskRefusal::NoDisk { vm: name.clone() }.into());
        }
        if vm.placement.is_none() || !self.is_disk_made(vm.id) {
            return Err(DiskRefusal::NotMadeYet { vm: name.clone() }.into());
        }
        Ok(())
    }

    /// Records that a restore has written the own disk of a VM on a node.
    pub(crate) fn record_restore(&mut self, id: VmId, node: NodeId, login: Option<PointLogin>) {
        let mut record = Disk::new(id, [node].into(), true);
        let before = self.disks.get(&DiskId::of_vm(id));
        record.has_had_replica = before.is_some_and(|earlier| earlier.has_had_replica);
        self.disks.insert(DiskId::of_vm(id), record);

        // The restored guest trusts the login secret from the time of its point, which a rotation may have replaced
        // since. The rotation is then unfinished for this VM.
        match login {
            Some(login) if login.is_exclusive && Some(login.trusted) == self.current_login() => {
                self.logins.unfinished.remove(&id);
            }
            Some(login) => {
                self.logins.unfinished.insert(id, login.trusted);
            }
            None => {}
        }
    }

    /// Returns true if a VM's own disk is known to have been made, so that a node must not create it.
    pub fn is_disk_made(&self, vm: VmId) -> bool {
        self.disks
            .get(&DiskId::of_vm(vm))
            .is_some_and(|disk| disk.is_made)
    }
}

/// Adds the record of a placed VM's own disk, if the feature level has such records.
pub(crate) fn add_disk_of(state: &mut State, vm: VmId) {
    if state.level >= FeatureLevel::THIRD {
        state
            .disks
            .entry(DiskId::of_vm(vm))
            .or_insert(Disk::new(vm, BTreeSet::new(), false));
    }
}

/// Adds the records for the VMs that were placed before the level rose.
///
/// A guest that runs from a disk image certainly has its disk. For all other VMs only their node knows that, and
/// reports it. A wrong guess would keep a VM from its first start.
pub(crate) fn add_disks_of_placed_vms(state: &mut State) {
    for vm in state.vms.values() {
        let Some(placement) = vm.placement else {
            continue;
        };
        let is_running = vm
            .observed
            .as_ref()
            .is_some_and(|observed| observed.phase == Phase::Running);
        let has_base = state
            .images
            .get(&vm.image())
            .is_some_and(|image| image.manifest.disk().is_some());

        let is_made = is_running && has_base;
        let mut holders = BTreeSet::new();
        if is_made {
            holders.insert(placement.node);
        }
        state
            .disks
            .insert(DiskId::of_vm(vm.id), Disk::new(vm.id, holders, is_made));
    }
}

/// Applies the report of a VM's node that it has the VM's own disk, or lacks that disk.
pub(crate) fn report_vm_disk(
    state: &mut State,
    id: DiskId,
    node: NodeId,
    epoch: u64,
    present: bool,
) -> Outcome {
    let disk = state.disks.get_mut(&id).ok_or(Rejection::UnknownVm)?;
    let vm = state.vms.get(&disk.vm).ok_or(Rejection::UnknownVm)?;
    if vm.placement != Some(Placement { node, epoch }) {
        return Err(Rejection::StaleEpoch { epoch: vm.epoch });
    }

    if present {
        disk.holders.insert(node);
        disk.is_made = true;
    } else {
        disk.holders.remove(&node);
    }
    state.reread_stamp(id);
    Ok(Answer::Done)
}
