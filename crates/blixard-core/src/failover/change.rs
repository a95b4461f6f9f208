//! Applies the commands about leases and protections, and moves VMs from fenced nodes, lost nodes and failed pools.

use super::lossless::{enter_sync, leave_sync};
use super::refusal::FailoverRefusal;
use crate::cluster::FeatureLevel;
use crate::disk::{DiskGroup, Failover, Promotion};
use crate::lease::{
    self, AvailabilityChange, AvailabilityEvent, AvailabilityEventKind, Lease, Protection,
};
use crate::limits::{self, Checked, EVENT_REASON_BYTES_MAX, LEASE_MS_MAX, listed};
use crate::migration::Migration;
use crate::vm::{Placement, Vm};
use crate::{
    Answer, DiskId, EventKind, HolderId, NodeId, Outcome, Rejection, State, UnixMs, VmId, copies,
    pool, replica,
};

fn check_length(length_ms: u64) -> Checked {
    if length_ms <= LEASE_MS_MAX {
        Ok(())
    } else {
        Err(FailoverRefusal::LeaseIsTooLong { length_ms }.into())
    }
}

impl State {
    /// Checks that the node of a VM may migrate the VM away. `holder` is the holder in that node's permit. For a
    /// protected VM, it must be the holder of the lease. Otherwise the caller may be a copy of the data directory,
    /// while the original still executes the guest.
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

    /// Checks that a node can take over a group.
    ///
    /// # Errors
    /// The reason why apply would reject the failover.
    pub fn check_failover(&self, group: &DiskGroup, to: NodeId) -> Checked {
        self.check_has_replica(group, to)?;
        let vm = group.vm().and_then(|vm| self.vms.get(&vm));
        if vm.is_some_and(|vm| self.runs_under_lease(vm)) {
            let name = &group.name;
            return Err(FailoverRefusal::GroupHasLease {
                group: name.clone(),
            }
            .into());
        }
        replica::check_replica_can_take_over(self, group, to)
    }

    /// Begins the promotion of a copy that may lack writes.
    pub(crate) fn replace_by_copy(&mut self, disk: DiskId, promotion: Promotion) {
        // The promotion changes the volume's content. Raising `releases` keeps a replica of the earlier content from
        // counting as current.
        if let Some(volume) = self.storage.volumes.get_mut(&disk)
            && self.level >= FeatureLevel::FOURTH
        {
            volume.releases += 1;
        }
        self.begin_promotion(disk, promotion);
        if let Some(vm) = self.storage.volumes.get(&disk).and_then(|volume| volume.vm) {
            self.end_needless_eviction(vm);
        }
    }
}

pub(crate) fn change_availability(
    state: &mut State,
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
            // Only checks that the lease still has this epoch.
            lease::lease_mut(state, node, epoch)?;
            let epoch = state.next_number();
            let fenced_at = holder.is_none().then_some(at);
            state.availability.leases.insert(
                node,
                Lease {
                    epoch,
                    holder,
                    length_ms,
                    fenced_at,
                },
            );

            if holder.is_none() {
                state.cancel_moves(
                    |_, migration| migration.from.node == node || migration.to == node,
                    "one of its nodes was fenced",
                );
            }
            // Cancel the migrations of protected VMs away from this node. The new holder may be a copy of the data
            // directory, with its own guest of such a VM.
            let protected = state.availability.protections.clone();
            let is_handed_over = |vm, migration: &Migration| {
                protected
                    .get(&vm)
                    .is_some_and(|protection| protection.is_enforced)
                    && migration.from.node == node
            };
            state.cancel_moves(
                is_handed_over,
                "the lease of its node has passed to another holder",
            );
            let here: Vec<VmId> = state
                .protected_vms()
                .filter(|(_, placement, ..)| placement.node == node)
                .map(|(vm, ..)| vm.id)
                .collect();
            for vm in here {
                state.protection_mut(vm)?.obstacle = None;
            }
        }
        AvailabilityChange::SetLength {
            node,
            epoch,
            length_ms,
        } => {
            check_length(length_ms)?;
            lease::lease_mut(state, node, epoch)?.length_ms = length_ms;
        }
        AvailabilityChange::Protect(id) => {
            let vm = state.vms.get(&id).ok_or(Rejection::UnknownVm)?;
            let is_new = state.has_ha(vm) && !state.availability.protections.contains_key(&id);
            // The target node of a migration may already have prepared a guest that does not depend on the lease.
            state.check_not_moving(id)?;
            state.add_lease(
                vm.placement
                    .filter(|_| is_new)
                    .ok_or_else(lease::outdated)?
                    .node,
            );
            let number = state.next_number();
            state.availability.protections.insert(
                id,
                Protection {
                    number,
                    is_enforced: false,
                    obstacle: None,
                    is_evicted: false,
                    sync: None,
                    sync_leaves: 0,
                    promoted_stream: None,
                },
            );
            copies::reread_stamps_of_unheard_guest(state, id);
        }
        AvailabilityChange::Unprotect(id) => drop(
            state
                .availability
                .protections
                .remove(&id)
                .ok_or_else(lease::outdated)?,
        ),
        AvailabilityChange::Enforced { vm, at, number } => {
            let is_here = state
                .vms
                .get(&vm)
                .is_some_and(|vm| vm.placement == Some(at));
            let protection = Some(state.protection_mut(vm)?)
                .filter(|protection| is_here && protection.number == number);
            protection.ok_or_else(lease::outdated)?.is_enforced = true;
        }
        AvailabilityChange::MoveVm {
            vm,
            epoch,
            to,
            point_at,
        } => return move_vm(state, vm, epoch, to, point_at),
        AvailabilityChange::MoveInSync {
            vm,
            epoch,
            to,
            point_at,
            stream,
        } => {
            if !state.is_in_sync(vm, to.node, Some(stream)) {
                return Err(lease::outdated());
            }
            return move_vm(state, vm, epoch, to, Some(point_at));
        }
        AvailabilityChange::EnterSync {
            vm,
            attempt,
            holder,
            stream,
        } => enter_sync(state, vm, attempt, holder, stream)?,
        AvailabilityChange::LeaveSync { vm, at, ref reason } => leave_sync(state, vm, at, reason)?,
        AvailabilityChange::Strand { vm, ref reason } => {
            limits::at_most("bytes in a reason", reason.len(), EVENT_REASON_BYTES_MAX)?;
            if !pool::has_to_leave_pool(state, vm) {
                vm_without_guest(state, vm)?;
            }
            let protection = state.protection_mut(vm)?;
            protection.obstacle = Some(reason.clone());
        }
        AvailabilityChange::Evict { vm, epoch } => evict(state, vm, epoch)?,
        AvailabilityChange::ReportWatchdog { node, ref failure } => {
            state.nodes.get(&node).ok_or(Rejection::UnknownNode(node))?;
            failure.as_deref().map_or(Ok(()), limits::reason)?;
            let failures = &mut state.availability.watchdog_failures;
            match failure {
                Some(failure) => failures.insert(node, failure.clone()),
                None => failures.remove(&node),
            };
        }
    }
    Ok(Answer::Done)
}

fn evict(state: &mut State, id: VmId, epoch: u64) -> Checked {
    let is_same_placement = state.vms.get(&id).is_some_and(|vm| vm.epoch == epoch);
    if !is_same_placement || !pool::has_to_leave_pool(state, id) || state.is_evicted(id) {
        return Err(lease::outdated());
    }
    let protection = state.protection_mut(id)?;
    protection.is_evicted = true;
    protection.obstacle = None;

    // A guest without its disk cannot shut down cleanly, so it gets no time for that. The new run ends the present
    // guest, and the node launches no other while the VM is evicted.
    if let Some(vm) = state.vms.get_mut(&id) {
        vm.desired.stop_timeout_ms = 0;
        vm.begin_run();
    }
    Ok(())
}

/// Returns a VM whose guest certainly does not execute: its guard enforces a lease that has ended, or its node has
/// completed its eviction.
fn vm_without_guest(state: &State, id: VmId) -> Result<(&Vm, Placement), Rejection> {
    let vm = state.vms.get(&id).ok_or(Rejection::UnknownVm)?;
    let is_enforced = state
        .availability
        .protections
        .get(&id)
        .is_some_and(|protection| protection.is_enforced);
    Ok((
        vm,
        vm.placement
            .filter(|at| is_enforced && (state.is_fenced(at.node) || state.has_ended_eviction(vm)))
            .ok_or_else(lease::outdated)?,
    ))
}

fn move_vm(
    state: &mut State,
    id: VmId,
    epoch: u64,
    to: Promotion,
    point_at: Option<UnixMs>,
) -> Outcome {
    let (vm, from) = vm_without_guest(state, id)?;
    if from.epoch != epoch || !vm.should_run() || !state.has_ha(vm) || state.is_fenced(to.node) {
        return Err(lease::outdated());
    }
    let node = state
        .nodes
        .get(&to.node)
        .ok_or(Rejection::UnknownNode(to.node))?;
    state
        .can_restart(node, vm, &state.load_of(to.node), |_| true)
        .map_err(|reason| Rejection::DoesNotFit {
            node: to.node,
            reason: reason.to_string(),
        })?;

    match point_at {
        Some(point_at) => fail_over(
            state,
            &Failover::new(DiskId::of_vm(id), Some(from.node), to, point_at),
        ),
        None if state.is_stateless(vm) => Ok(state.place_anew(id, to.node)),
        None => Err(lease::outdated()),
    }
}

/// Checks that no protected guest may execute on a node that is to be removed. Its VMs could start elsewhere at once.
pub(crate) fn check_lease_ended(state: &State, node: NodeId) -> Checked {
    let vms = listed(
        state
            .vms_on(node)
            .filter(|vm| state.runs_under_lease(vm))
            .map(|vm| &vm.name),
    );
    if vms.is_empty() {
        return Ok(());
    }
    Err(FailoverRefusal::NodeHasLease { node, vms }.into())
}

/// Returns the event of a change that is about to be applied.
pub(crate) fn availability_event(state: &State, change: &AvailabilityChange) -> Option<EventKind> {
    use AvailabilityEventKind::*;

    let protection = |vm: &VmId| state.availability.protections.get(vm);
    let (id, what) = match change {
        AvailabilityChange::SetHolder { node, holder, .. }
            if holder.is_none() != state.is_fenced(*node) =>
        {
            let what = if holder.is_none() { Fenced } else { Unfenced };
            return Some(EventKind::Availability(AvailabilityEvent {
                node: *node,
                vm: None,
                what,
            }));
        }
        AvailabilityChange::Enforced { vm, .. } if !protection(vm)?.is_enforced => (vm, Protected),
        AvailabilityChange::Unprotect(vm) if protection(vm)?.is_enforced => (vm, Unprotected),
        AvailabilityChange::Strand { vm, reason } if protection(vm)?.obstacle.is_none() => {
            (vm, Stranded(reason.clone()))
        }
        AvailabilityChange::MoveVm {
            vm, to, point_at, ..
        } => {
            let from = state.vms.get(vm)?.placement?.node;
            let point_at = *point_at;
            let what = if state.is_fenced(from) {
                Restarted { from, point_at }
            } else {
                LeftPool { from, point_at }
            };
            return state.vm_event(*vm, to.node, what);
        }
        AvailabilityChange::MoveInSync { vm, to, .. } => {
            let from = state.vms.get(vm)?.placement?.node;
            let is_fenced = state.is_fenced(from);
            return state.vm_event(*vm, to.node, RestartedInSync { from, is_fenced });
        }
        AvailabilityChange::EnterSync { vm, attempt, .. } if protection(vm)?.sync.is_none() => {
            return state.vm_event(*vm, attempt.replica, EnteredSync);
        }
        AvailabilityChange::LeaveSync { vm, reason, .. } => {
            let replica = protection(vm)?.sync?.replica;
            return state.vm_event(*vm, replica, LeftSync(reason.clone()));
        }
        _ => return None,
    };
    state.vm_event(*id, state.vms.get(id)?.placement?.node, what)
}

/// Checks that leases and protections belong to what exists.
pub(crate) fn check_availability(state: &State) -> Result<(), String> {
    let leases = &state.availability.leases;
    let protections = &state.availability.protections;
    let with_lease = state
        .protected_vms()
        .filter(|(_, at, _)| leases.contains_key(&at.node));
    let rules = [
        (
            leases.keys().all(|node| state.nodes.contains_key(node)),
            "an unknown node has a lease",
        ),
        (
            leases
                .values()
                .all(|lease| lease.holder.is_none() || lease.fenced_at.is_none()),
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

pub(crate) fn fail_over(state: &mut State, failover: &Failover) -> Outcome {
    let group = state
        .group_for_failover(failover.group)
        .ok_or(Rejection::UnknownVm)?;
    if group.node != failover.from {
        return Err(FailoverRefusal::NodeChanged {
            group: group.name.clone(),
        }
        .into());
    }
    state.check_promotion_id(failover.to.id)?;
    state.check_failover(&group, failover.to.node)?;

    state.add_salvage(&group, failover);
    for disk in &group.disks {
        state.replace_by_copy(disk.id, failover.to);
    }
    Ok(group
        .vm()
        .map_or(Answer::Done, |vm| state.place_anew(vm, failover.to.node)))
}
