//! Decides which protected VMs leave a pool that has failed, while their node still has its lease.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::automatic::{CopyAge, Move};
use crate::cluster::FeatureLevel;
use crate::lease::AvailabilityChange;
use crate::vm::{Phase, Vm};
use crate::{NodeId, State, UnixMs, VmId};

impl State {
    /// Returns the reason why the node of a VM cannot use one of the guest's disks.
    pub(crate) fn obstacle_of_pools(&self, vm: &Vm) -> Option<String> {
        let node = vm.placement?.node;
        let mut disks = self.disks_of_guest(vm.id).into_iter();
        disks.find_map(|disk| self.pools.obstacle_of_copy(node, disk))
    }

    /// Returns true if a VM should run, is protected, and has a disk in a failed pool of a node that is not fenced.
    pub(super) fn has_to_leave_pool(&self, id: VmId) -> bool {
        let protection = self.availability.protections.get(&id);
        let Some(vm) = self.vms.get(&id) else {
            return false;
        };
        self.level >= FeatureLevel::FIFTH
            && protection.is_some_and(|protection| protection.is_enforced)
            && vm.should_run()
            && !vm.desired.deleting
            && vm.placement.is_some_and(|at| !self.is_fenced(at.node))
            && !self.moves.active.contains_key(&id)
            && self.obstacle_of_pools(vm).is_some()
            && self.has_ha(vm)
    }

    /// Returns the VMs that have to leave a failed pool, in the order in which they do.
    #[doc(hidden)]
    pub fn vms_in_failed_pools(&self) -> Vec<&Vm> {
        let protected = self.protected_vms().map(|(vm, ..)| vm);
        let mut vms = Vec::from_iter(protected.filter(|vm| self.has_to_leave_pool(vm.id)));
        vms.sort_by_key(|vm| (Reverse(self.definition(vm).priority), vm.created_at, vm.id));
        vms
    }

    /// Returns true if the node of a VM has to end its guest, and may launch no other.
    pub(crate) fn is_evicted(&self, vm: VmId) -> bool {
        let protection = self.availability.protections.get(&vm);
        protection.is_some_and(|protection| protection.is_evicted)
    }

    /// Returns true if the node of an evicted VM has ended its guest. The node reports the new run only after that.
    #[doc(hidden)]
    pub fn has_ended_eviction(&self, vm: &Vm) -> bool {
        let waits = vm.observed.as_ref().is_some_and(|observed| {
            observed.run == vm.desired.run && matches!(observed.phase, Phase::Failed { .. })
        });
        waits && self.is_evicted(vm.id)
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
        let set_aside = self.nodes_set_aside(now);
        let moves = self.moves(&self.loads(None), vms, open, (now, &set_aside), &copy);
        let steps = moves
            .into_iter()
            .map(|planned| self.step_of_eviction(planned, now));
        steps.flatten().collect()
    }

    fn step_of_eviction(&self, planned: Move, now: UnixMs) -> Option<AvailabilityChange> {
        let vm = planned.vm;
        if planned.to.is_err() || self.has_ended_eviction(&self.vms[&vm]) {
            return self.step_of_move(planned, now);
        }
        let epoch = planned.from.epoch;
        (!self.is_evicted(vm)).then_some(AvailabilityChange::Evict { vm, epoch })
    }
}
