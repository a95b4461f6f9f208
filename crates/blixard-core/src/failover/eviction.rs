//! Decides which protected VMs leave a pool that has failed, while their node still has its lease.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::automatic::{CopyAge, PlannedFailover, Planner};
use crate::lease::AvailabilityChange;
use crate::vm::Vm;
use crate::{NodeId, State, UnixMs, VmId, pool};

impl State {
    /// Returns the VMs that have to leave a failed pool, in the order in which they do.
    #[doc(hidden)]
    pub fn vms_in_failed_pools(&self) -> Vec<&Vm> {
        let protected = self.protected_vms().map(|(vm, ..)| vm);
        let mut vms = Vec::from_iter(protected.filter(|vm| pool::has_to_leave_pool(self, vm.id)));
        vms.sort_by_key(|vm| (Reverse(self.definition(vm).priority), vm.created_at, vm.id));
        vms
    }

    /// Returns the next step for each of the `due` VMs in failed pools. A guest is ended only if a replica on an `open`
    /// node can take over. `copy` returns the point of a VM's replica, if its node has answered.
    #[doc(hidden)]
    pub fn plan_evictions(
        &self,
        due: &BTreeSet<VmId>,
        open: &BTreeSet<NodeId>,
        now: UnixMs,
        copy: impl Fn(VmId, NodeId) -> Option<CopyAge>,
    ) -> Vec<AvailabilityChange> {
        let mut vms = self.vms_in_failed_pools();
        vms.retain(|vm| due.contains(&vm.id));
        if vms.is_empty() {
            return Vec::new();
        }

        let loads = self.loads(None);
        let failovers = Planner::new(self, &loads, open, &copy).at(now).plan(vms);
        failovers
            .into_iter()
            .filter_map(|planned| step_of_eviction(self, planned, now))
            .collect()
    }
}

/// Returns the command that ends the guest, and once the guest has ended, the command for its failover.
fn step_of_eviction(
    state: &State,
    planned: PlannedFailover,
    now: UnixMs,
) -> Option<AvailabilityChange> {
    let vm = planned.vm;
    if planned.to.is_err() || state.has_ended_eviction(&state.vms[&vm]) {
        return state.step_of_failover(planned, now);
    }
    if state.is_evicted(vm) {
        return None;
    }
    Some(AvailabilityChange::Evict {
        vm,
        epoch: planned.from.epoch,
    })
}
