//! Finds the VMs that are protected, and the requests to their guards. Keeps a lease for each of their nodes.

use std::collections::BTreeMap;

use super::grantor::lease_ms;
use super::record::{Availability, AvailabilityEvent, AvailabilityEventKind, Lease, Protection};
use super::refusal::LeaseRefusal;
use crate::vm::{Phase, Placement, Vm};
use crate::{DiskId, EventKind, NodeId, Rejection, State, VmId};

/// Request of a node to the guard of a running guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum GuardRequest {
    /// Enforce the protection with this number.
    Enforce(Placement, u64),
    /// End all protections up to this number. The number is the cluster's latest, so the request also covers a
    /// protection that began and ended before this node saw it in the state.
    Release(u64),
}

impl State {
    /// Returns the VMs with a protection, each with its placement.
    pub fn protected_vms(&self) -> impl Iterator<Item = (&Vm, Placement, &Protection)> {
        self.availability
            .protections
            .iter()
            .filter_map(|(id, protection)| {
                let vm = self.vms.get(id)?;
                Some((vm, vm.placement?, protection))
            })
    }

    /// Returns true if a node has to ask for its lease: for its guests, or to show that it is back.
    pub fn needs_lease(&self, node: NodeId) -> bool {
        if self.is_fenced(node) {
            return true;
        }
        let protections = &self.availability.protections;
        if protections.is_empty() {
            return false;
        }
        let mut vms = self.vms_on(node).chain(self.vms_moving_to(node));
        vms.any(|vm| protections.contains_key(&vm.id))
    }

    /// Returns the requests that the guards of a node have to get once.
    pub fn guard_orders(&self, node: NodeId) -> BTreeMap<VmId, GuardRequest> {
        let Availability {
            leases,
            protections,
            last_number,
            ..
        } = &self.availability;
        let mut requests = BTreeMap::new();
        if !leases.contains_key(&node) {
            return requests;
        }

        for vm in self.vms_on(node).filter(|vm| vm.should_run()) {
            let request = match (protections.get(&vm.id), vm.placement) {
                (None, _) => GuardRequest::Release(*last_number),
                (Some(protection), Some(at)) if !protection.is_enforced => {
                    GuardRequest::Enforce(at, protection.number)
                }
                (Some(_), _) => continue,
            };
            requests.insert(vm.id, request);
        }
        requests
    }

    /// Returns the VMs that a grant under this lease epoch covers, each with the epoch of its placement. `None` if this
    /// state has another lease epoch.
    ///
    /// A running VM leaves a node only after a fence, which ends the lease epoch. A migration and an eviction stop the
    /// guest first. A grant also covers the next placement of a VM that migrates here, so that its guest need not wait
    /// for another grant. The guard holds that guest until the migration is committed.
    pub fn covered_vms(&self, node: NodeId, epoch: u64) -> Option<BTreeMap<VmId, u64>> {
        if self.availability.leases.get(&node)?.epoch != epoch {
            return None;
        }
        let arriving = self.vms_moving_to(node).map(|vm| (vm.id, vm.epoch + 1));
        Some(
            self.vms_on(node)
                .map(|vm| (vm.id, vm.epoch))
                .chain(arriving)
                .collect(),
        )
    }

    /// Returns a new number for a lease epoch or a protection.
    pub(crate) fn next_number(&mut self) -> u64 {
        self.availability.last_number += 1;
        self.availability.last_number
    }

    pub(crate) fn protection_mut(&mut self, vm: VmId) -> Result<&mut Protection, Rejection> {
        self.availability
            .protections
            .get_mut(&vm)
            .ok_or_else(outdated)
    }

    pub(crate) fn add_lease(&mut self, node: NodeId) {
        if !self.availability.leases.contains_key(&node) {
            let lease = Lease {
                epoch: self.next_number(),
                holder: None,
                // 250 ms is the default election timeout. The first holder sets its own length.
                length_ms: lease_ms(250),
                fenced_at: None,
            };
            self.availability.leases.insert(node, lease);
        }
    }

    /// Returns true if the lease of its node still lets a protected guest of the VM execute.
    pub fn runs_under_lease(&self, vm: &Vm) -> bool {
        let is_enforced = self
            .availability
            .protections
            .get(&vm.id)
            .is_some_and(|protection| protection.is_enforced);
        let has_no_guest = vm.is_run_over()
            || self.has_ended_eviction(vm)
            || self.storage.promotions.contains_key(&DiskId::of_vm(vm.id));
        is_enforced && !has_no_guest && vm.placement.is_some_and(|at| !self.is_fenced(at.node))
    }

    pub(crate) fn vm_event(
        &self,
        vm: VmId,
        node: NodeId,
        what: AvailabilityEventKind,
    ) -> Option<EventKind> {
        Some(EventKind::Availability(AvailabilityEvent {
            node,
            vm: Some(self.vms.get(&vm)?.name.clone()),
            what,
        }))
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
}

pub(crate) fn lease_mut(
    state: &mut State,
    node: NodeId,
    epoch: u64,
) -> Result<&mut Lease, Rejection> {
    state
        .availability
        .leases
        .get_mut(&node)
        .filter(|lease| lease.epoch == epoch)
        .ok_or_else(outdated)
}

/// Keeps a VM protected on its new node.
pub(crate) fn transfer_protection(state: &mut State, vm: VmId, to: NodeId) {
    if let Some(protection) = state.availability.protections.get_mut(&vm) {
        protection.obstacle = None;
        protection.is_evicted = false;
        protection.promoted_stream = match protection.sync.take() {
            Some(record) if record.replica == to => Some(record.stream),
            _ => None,
        };
        state.add_lease(to);
    }
}

/// Removes the record that a VM is in sync, because its disks have got other content.
pub(crate) fn forget_sync(state: &mut State, vm: VmId) {
    if let Some(protection) = state.availability.protections.get_mut(&vm) {
        protection.sync = None;
    }
}

/// Removes all records that VMs are in sync. After a recovery, the log may lack the commands that have ended them.
pub(crate) fn forget_all_syncs(state: &mut State) {
    for protection in state.availability.protections.values_mut() {
        if protection.sync.take().is_some() {
            // This ends a stream that is still running, so that its node begins a new one.
            protection.sync_leaves += 1;
        }
    }
}

pub(crate) fn outdated() -> Rejection {
    LeaseRefusal::Outdated.into()
}
