//! Reconciliation of the files of VMs on a host.
//!
//! A node deletes a VM's disk only while the state says that this VM, placed on this node, is being deleted. Any other
//! files may hold the newest copy of a disk, for example after a recovery that has lost the last changes of the state.

use super::{AgentStep, LocalView, LocalVm, LocalVmState, Plan};
use crate::vm::{Placement, Vm};
use crate::{Change, DiskId, NodeId, State, VmId};

impl State {
    /// Returns the VMs on a node whose disk was made, and is no longer there.
    pub fn vms_with_missing_disk(&self, node: NodeId) -> impl Iterator<Item = &Vm> {
        self.vms_on(node).filter(move |vm| {
            let disk = DiskId::of_vm(vm.id);
            let is_on_its_way =
                self.points_of(vm.id).is_restoring() || self.storage.promotions.contains_key(&disk);
            let record = self.disks.get(&disk);
            !is_on_its_way
                && record.is_some_and(|record| record.is_made && !record.holders.contains(&node))
        })
    }
}

impl LocalView {
    /// Returns the VMs that have files on this host, although the state does not place them here, or has placed them
    /// here anew.
    pub fn stray_vms<'a>(&'a self, me: NodeId, state: &'a State) -> impl Iterator<Item = VmId> {
        let strays = self.vms.iter().filter(move |(id, found)| {
            let made_for = Placement {
                node: me,
                epoch: found.epoch,
            };
            state.node_of_disk(DiskId::of_vm(**id)) != Some(me)
                || state.is_superseded(**id, made_for)
        });
        strays.map(|(id, _)| *id)
    }
}

/// Reports whether this host has the disk of a VM that is placed here, unless the state already says the same.
pub(super) fn report(vm: VmId, at: Placement, state: &State, local: &LocalView, plan: &mut Plan) {
    // During a launch, a new file may be visible before it is durable.
    if local
        .vms
        .get(&vm)
        .is_some_and(|found| matches!(found.state, LocalVmState::Busy { .. }))
    {
        return;
    }

    let disk = DiskId::of_vm(vm);
    let present = local.disks.contains(&disk);
    if state
        .disks
        .get(&disk)
        .is_some_and(|record| record.holders.contains(&at.node) != present)
    {
        plan.push(AgentStep::Propose(Change::ReportVmDisk {
            disk,
            node: at.node,
            epoch: at.epoch,
            present,
        }));
    }
}

/// Returns true for the folder that a VM without a disk has left behind in a failover. It has only records and logs.
pub(super) fn is_obsolete(id: VmId, found: &LocalVm, state: &State, local: &LocalView) -> bool {
    let Some(vm) = state.vms.get(&id) else {
        return false;
    };
    let is_earlier = (1..vm.epoch).contains(&found.epoch);
    is_earlier
        && state.has_ha(vm)
        && state.definition(vm).disks.is_empty()
        && !local.disks.contains(&DiskId::of_vm(id))
}

/// Plans a deletion: first the guest ends, then its files are deleted.
pub(super) fn delete(vm: VmId, found: &LocalVm, plan: &mut Plan) {
    match found.state {
        LocalVmState::Busy { .. } => {}
        LocalVmState::Running { .. } => plan.push(AgentStep::Kill { vm }),
        LocalVmState::Exited { .. }
        | LocalVmState::LaunchFailed { .. }
        | LocalVmState::Damaged { .. } => {
            plan.push(AgentStep::Remove { vm });
        }
    }
}

/// Kills a guest that must not run here, and keeps its files.
pub(super) fn keep(vm: VmId, found: &LocalVm, plan: &mut Plan) {
    if matches!(found.state, LocalVmState::Running { .. }) {
        plan.push(AgentStep::Kill { vm });
    }
}
