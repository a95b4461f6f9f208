//! Leases, protections, and the moves of VMs from fenced nodes and failed pools.

use crate::disk::{Failover, Promotion};
use crate::lease::{
    self, AvailabilityChange, AvailabilityEvent, AvailabilityEventKind, Lease, Protection,
};
use crate::limits::{self, Checked, EVENT_REASON_BYTES_MAX, LEASE_MS_MAX, listed};
use crate::migration::Migration;
use crate::vm::{Placement, Vm};
use crate::{Answer, DiskId, EventKind, HolderId, NodeId, Outcome, Rejection, State, UnixMs, VmId};

fn outdated() -> Rejection {
    Rejection::Impossible(
        "the lease or the protection has changed since this was decided".to_owned(),
    )
}

fn check_length(length_ms: u64) -> Checked {
    if length_ms <= LEASE_MS_MAX {
        Ok(())
    } else {
        limits::invalid(format!("a lease of {length_ms} ms is too long"))
    }
}

impl State {
    pub(crate) fn change_availability(
        &mut self,
        change: &AvailabilityChange,
        at: UnixMs,
    ) -> Outcome {
        match *change {
            AvailabilityChange::SetHolder {
                node,
                epoch,
                holder,
                length_ms,
            } => {
                check_length(length_ms)?;
                self.lease_mut(node, epoch)?;
                let epoch = self.next_number();
                let fenced_at = holder.is_none().then_some(at);
                self.availability.leases.insert(
                    node,
                    Lease {
                        epoch,
                        holder,
                        length_ms,
                        fenced_at,
                    },
                );

                if holder.is_none() {
                    self.cancel_moves(
                        |_, it| it.from.node == node || it.to == node,
                        "one of its nodes was fenced",
                    );
                }
                // The new holder may have a guest of its own, from a copy of the data directory.
                let protected = self.availability.protections.clone();
                let is_handed_over = |vm, it: &Migration| {
                    protected.get(&vm).is_some_and(|it| it.is_enforced) && it.from.node == node
                };
                self.cancel_moves(
                    is_handed_over,
                    "the lease of its node has passed to another holder",
                );
                let here: Vec<VmId> = self
                    .protected_vms()
                    .filter(|it| it.1.node == node)
                    .map(|it| it.0.id)
                    .collect();
                for vm in here {
                    self.protection_mut(vm)?.obstacle = None;
                }
            }
            AvailabilityChange::SetLength {
                node,
                epoch,
                length_ms,
            } => {
                check_length(length_ms)?;
                self.lease_mut(node, epoch)?.length_ms = length_ms;
            }
            AvailabilityChange::Protect(id) => {
                let vm = self.vms.get(&id).ok_or(Rejection::UnknownVm)?;
                let is_new = self.has_ha(vm) && !self.availability.protections.contains_key(&id);
                // The new node of a move may have prepared a guest without the lease.
                self.check_not_moving(id)?;
                self.add_lease(vm.placement.filter(|_| is_new).ok_or_else(outdated)?.node);
                let number = self.next_number();
                self.availability.protections.insert(
                    id,
                    Protection {
                        number,
                        is_enforced: false,
                        obstacle: None,
                        is_evicted: false,
                    },
                );
                self.reread_stamps_of_unheard_guest(id);
            }
            AvailabilityChange::Unprotect(id) => drop(
                self.availability
                    .protections
                    .remove(&id)
                    .ok_or_else(outdated)?,
            ),
            AvailabilityChange::Enforced { vm, at, number } => {
                let is_here = self.vms.get(&vm).is_some_and(|vm| vm.placement == Some(at));
                let protection =
                    Some(self.protection_mut(vm)?).filter(|it| is_here && it.number == number);
                protection.ok_or_else(outdated)?.is_enforced = true;
            }
            AvailabilityChange::MoveVm {
                vm,
                epoch,
                to,
                point_at,
            } => return self.move_vm(vm, epoch, to, point_at),
            AvailabilityChange::Strand { vm, ref reason } => {
                limits::at_most("bytes in a reason", reason.len(), EVENT_REASON_BYTES_MAX)?;
                if !self.has_to_leave_pool(vm) {
                    self.vm_without_guest(vm)?;
                }
                let protection = self.protection_mut(vm)?;
                protection.obstacle = Some(reason.clone());
            }
            AvailabilityChange::Evict { vm, epoch } => self.evict(vm, epoch)?,
            AvailabilityChange::ReportWatchdog { node, ref failure } => {
                self.nodes.get(&node).ok_or(Rejection::UnknownNode(node))?;
                failure.as_deref().map_or(Ok(()), limits::reason)?;
                let failures = &mut self.availability.watchdog_failures;
                match failure {
                    Some(failure) => failures.insert(node, failure.clone()),
                    None => failures.remove(&node),
                };
            }
        }
        Ok(Answer::Done)
    }

    fn evict(&mut self, id: VmId, epoch: u64) -> Checked {
        let is_same_placement = self.vms.get(&id).is_some_and(|vm| vm.epoch == epoch);
        if !is_same_placement || !self.has_to_leave_pool(id) || self.is_evicted(id) {
            return Err(outdated());
        }
        let protection = self.protection_mut(id)?;
        protection.is_evicted = true;
        protection.obstacle = None;

        // A guest without its disk cannot shut down in order.
        if let Some(vm) = self.vms.get_mut(&id) {
            vm.desired.stop_timeout_ms = 0;
            vm.begin_run();
        }
        Ok(())
    }

    /// Lets the VMs start where they are whose pools have returned before they have moved.
    pub(crate) fn end_needless_evictions(&mut self) {
        let mut staying = Vec::new();
        for (vm, at, protection) in self.protected_vms() {
            let has_obstacle = protection.obstacle.is_some() && !self.is_fenced(at.node);
            if (protection.is_evicted || has_obstacle) && self.obstacle_of_pools(vm).is_none() {
                staying.push(vm.id);
            }
        }
        for vm in staying {
            if let Ok(protection) = self.protection_mut(vm) {
                protection.is_evicted = false;
                protection.obstacle = None;
            }
        }
    }

    fn next_number(&mut self) -> u64 {
        self.availability.last_number += 1;
        self.availability.last_number
    }

    fn lease_mut(&mut self, node: NodeId, epoch: u64) -> Result<&mut Lease, Rejection> {
        self.availability
            .leases
            .get_mut(&node)
            .filter(|lease| lease.epoch == epoch)
            .ok_or_else(outdated)
    }

    fn protection_mut(&mut self, vm: VmId) -> Result<&mut Protection, Rejection> {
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
                length_ms: lease::lease_ms(250),
                fenced_at: None,
            };
            self.availability.leases.insert(node, lease);
        }
    }

    /// Returns a VM whose guest certainly does not execute: its guard enforces a lease that has ended, or its node has
    /// completed its eviction.
    fn vm_without_guest(&self, id: VmId) -> Result<(&Vm, Placement), Rejection> {
        let vm = self.vms.get(&id).ok_or(Rejection::UnknownVm)?;
        let is_enforced = self
            .availability
            .protections
            .get(&id)
            .is_some_and(|protection| protection.is_enforced);
        Ok((
            vm,
            vm.placement
                .filter(|at| {
                    is_enforced && (self.is_fenced(at.node) || self.has_ended_eviction(vm))
                })
                .ok_or_else(outdated)?,
        ))
    }

    fn move_vm(
        &mut self,
        id: VmId,
        epoch: u64,
        to: Promotion,
        point_at: Option<UnixMs>,
    ) -> Outcome {
        let (vm, from) = self.vm_without_guest(id)?;
        if from.epoch != epoch || !vm.should_run() || !self.has_ha(vm) || self.is_fenced(to.node) {
            return Err(outdated());
        }
        let node = self
            .nodes
            .get(&to.node)
            .ok_or(Rejection::UnknownNode(to.node))?;
        self.can_restart(node, vm, &self.load_of(to.node), |_| true)
            .map_err(|reason| Rejection::DoesNotFit {
                node: to.node,
                reason: reason.to_string(),
            })?;

        match point_at {
            Some(point_at) => self.fail_over(&Failover::new(
                DiskId::of_vm(id),
                Some(from.node),
                to,
                point_at,
            )),
            None if self.is_stateless(vm) => Ok(self.place_anew(id, to.node)),
            None => Err(outdated()),
        }
    }

    /// Keeps a VM protected on its new node.
    pub(crate) fn move_protection(&mut self, vm: VmId, to: NodeId) {
        if let Some(protection) = self.availability.protections.get_mut(&vm) {
            protection.obstacle = None;
            protection.is_evicted = false;
            self.add_lease(to);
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

    /// Checks that the node of a VM may hand it to another one, given the holder in the node's permit. A copy of a data
    /// directory may not while the original can execute the guest.
    pub fn check_handover(&self, vm: VmId, holder: Option<HolderId>) -> Result<(), &'static str> {
        let is_enforced = self
            .availability
            .protections
            .get(&vm)
            .is_some_and(|protection| protection.is_enforced);
        let lease = self
            .vms
            .get(&vm)
            .and_then(|vm| self.availability.leases.get(&vm.placement?.node));
        match is_enforced && lease.is_some_and(|lease| lease.holder != holder) {
            true => Err("its node does not hold its lease yet; try again in some seconds"),
            false => Ok(()),
        }
    }

    /// Checks that no protected guest may execute on a node that is to be removed. Its VMs could start elsewhere at once.
    pub(crate) fn check_lease_ended(&self, node: NodeId) -> Checked {
        let vms = listed(
            self.vms_on(node)
                .filter(|vm| self.runs_under_lease(vm))
                .map(|vm| &vm.name),
        );
        if vms.is_empty() {
            return Ok(());
        }
        Err(Rejection::Impossible(format!(
            "node {node} still has a lease for the protected VMs {vms}: turn its host off and wait for their failover, \
             or stop them"
        )))
    }

    /// Returns the event of a change that is about to be applied.
    pub(crate) fn availability_event(&self, change: &AvailabilityChange) -> Option<EventKind> {
        use AvailabilityEventKind::*;

        let protection = |vm: &VmId| self.availability.protections.get(vm);
        let (id, what) = match change {
            AvailabilityChange::SetHolder { node, holder, .. }
                if holder.is_none() != self.is_fenced(*node) =>
            {
                let what = if holder.is_none() { Fenced } else { Unfenced };
                return Some(EventKind::Availability(AvailabilityEvent {
                    node: *node,
                    vm: None,
                    what,
                }));
            }
            AvailabilityChange::Enforced { vm, .. } if !protection(vm)?.is_enforced => {
                (vm, Protected)
            }
            AvailabilityChange::Unprotect(vm) if protection(vm)?.is_enforced => (vm, Unprotected),
            AvailabilityChange::Strand { vm, reason } if protection(vm)?.obstacle.is_none() => {
                (vm, Stranded(reason.clone()))
            }
            AvailabilityChange::MoveVm {
                vm, to, point_at, ..
            } => {
                let from = self.vms.get(vm)?.placement?.node;
                let point_at = *point_at;
                let what = if self.is_fenced(from) {
                    Restarted { from, point_at }
                } else {
                    LeftPool { from, point_at }
                };
                return self.vm_event(*vm, to.node, what);
            }
            _ => return None,
        };
        self.vm_event(*id, self.vms.get(id)?.placement?.node, what)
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

    /// Checks that leases and protections belong to what exists.
    pub(crate) fn check_availability(&self) -> Result<(), String> {
        let leases = &self.availability.leases;
        let protections = &self.availability.protections;
        let with_lease = self
            .protected_vms()
            .filter(|(_, at, _)| leases.contains_key(&at.node));
        let rules = [
            (
                leases.keys().all(|node| self.nodes.contains_key(node)),
                "an unknown node has a lease",
            ),
            (
                leases
                    .values()
                    .all(|it| it.holder.is_none() || it.fenced_at.is_none()),
                "a fenced node holds its lease",
            ),
            (
                with_lease.count() == protections.len(),
                "a protected VM has no node with a lease",
            ),
        ];
        rules
            .iter()
            .find(|(holds, _)| !holds)
            .map_or(Ok(()), |(_, broken)| Err((*broken).to_owned()))
    }
}
