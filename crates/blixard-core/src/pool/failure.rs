//! Finds the protected VMs that have to leave a failed pool.

use crate::cluster::FeatureLevel;
use crate::vm::Vm;
use crate::{State, VmId};

impl State {
    /// Returns the reason why the node of a VM cannot use one of the guest's disks.
    pub(crate) fn obstacle_of_pools(&self, vm: &Vm) -> Option<String> {
        let node = vm.placement?.node;
        let mut disks = self.disks_of_guest(vm.id).into_iter();
        disks.find_map(|disk| self.pools.obstacle_of_copy(node, disk))
    }

    /// Lets a VM stay where it is, unless its guest still has a disk in a failed pool. Such a pool may have returned, or
    /// the VM may have given up a volume.
    pub(crate) fn end_needless_eviction(&mut self, id: VmId) {
        if is_eviction_needless(self, id)
            && let Ok(protection) = self.protection_mut(id)
        {
            protection.is_evicted = false;
            protection.obstacle = None;
        }
    }
}

fn is_eviction_needless(state: &State, id: VmId) -> bool {
    let Some(protection) = state.availability.protections.get(&id) else {
        return false;
    };
    let Some(vm) = state.vms.get(&id) else {
        return false;
    };
    let Some(at) = vm.placement else {
        return false;
    };
    // On a fenced node, the obstacle is that of the node's failover.
    let has_obstacle = protection.obstacle.is_some() && !state.is_fenced(at.node);
    (protection.is_evicted || has_obstacle) && state.obstacle_of_pools(vm).is_none()
}

/// Lets all VMs stay whose pools have returned before their failovers.
pub(super) fn end_needless_evictions(state: &mut State) {
    for id in Vec::from_iter(state.availability.protections.keys().copied()) {
        state.end_needless_eviction(id);
    }
}

/// Returns true if a VM should run, is protected, and has a disk in a failed pool of a node that is not fenced.
pub(crate) fn has_to_leave_pool(state: &State, id: VmId) -> bool {
    let protection = state.availability.protections.get(&id);
    let Some(vm) = state.vms.get(&id) else {
        return false;
    };
    state.level >= FeatureLevel::FIFTH
        && protection.is_some_and(|protection| protection.is_enforced)
        && vm.should_run()
        && !vm.desired.deleting
        && vm.placement.is_some_and(|at| !state.is_fenced(at.node))
        && !state.moves.active.contains_key(&id)
        && state.obstacle_of_pools(vm).is_some()
        && state.has_ha(vm)
}
