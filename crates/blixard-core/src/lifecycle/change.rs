//! Starts, stops and places VMs, and records what their nodes report.

use crate::pool::Space;
use crate::vm::{self, GuestHalt, Observed, Phase, Placement, Power, Vm, VmRefusal};
use crate::{
    Answer, DiskId, NodeId, Outcome, Rejection, State, UnixMs, VmId, attachment, copies, disk,
    host, image, limits, placement,
};

impl Vm {
    pub(super) fn answer(&self) -> Outcome {
        Ok(Answer::Vm {
            id: self.id,
            run: self.desired.run,
        })
    }

    pub(crate) fn begin_run(&mut self) {
        self.desired.power = Power::On;
        self.desired.run = self.desired.run.saturating_add(1);
    }
}

impl State {
    /// Places a vm. Everything but reachability is checked again, because other commands were applied since the
    /// scheduler decided.
    pub(crate) fn place_vm(&mut self, id: VmId, node: NodeId, epoch: u64) -> Outcome {
        let vm = self.vms.get(&id).ok_or(Rejection::UnknownVm)?;
        if vm.desired.deleting {
            return Err(Rejection::VmDeleting(vm.name.clone()));
        }
        if let Some(placement) = vm.placement {
            return Err(Rejection::AlreadyPlaced(placement.node));
        }
        if self.awaits_failover(vm) {
            return Err(VmRefusal::AwaitsFailover {
                vm: vm.name.clone(),
            }
            .into());
        }
        if vm.epoch.checked_add(1) != Some(epoch) {
            return Err(Rejection::StaleEpoch { epoch: vm.epoch });
        }
        let member = self.nodes.get(&node).ok_or(Rejection::UnknownNode(node))?;
        placement::can_carry(self, member, vm).map_err(|reason| Rejection::DoesNotFit {
            node,
            reason: reason.to_string(),
        })?;
        let vm = vm::vm_not_deleting(self, id)?;
        vm.epoch = epoch;
        vm.placement = Some(Placement { node, epoch });
        vm.observed = None;
        let answer = vm.answer();
        self.reindex(id);
        disk::add_disk_of(self, id);
        self.drop_replicas_of(DiskId::of_vm(id));
        self.assign_volumes(id);
        assert!(
            is_within_capacity(self, id, node),
            "the vms on node {node} exceed its capacity"
        );
        answer
    }
}

/// Starts a vm. A vm that runs, or is about to run, keeps its run.
pub(crate) fn start_vm(state: &mut State, id: VmId) -> Outcome {
    state.check_not_restoring(id)?;
    let needs_run = state
        .vms
        .get(&id)
        .is_some_and(|vm| needs_new_run(state, vm));
    if needs_run {
        state.check_not_moving(id)?;
        copies::check_has_its_data(state, id)?;
    }
    let vm = vm::vm_not_deleting(state, id)?;
    if needs_run {
        vm.begin_run();
    }
    vm.answer()
}

/// Returns true if a start of the VM begins another run.
pub(super) fn needs_new_run(state: &State, vm: &Vm) -> bool {
    let is_reported = vm.observed.as_ref().map(|observed| observed.run) == Some(vm.desired.run);
    let has_failed = is_reported && state.halts.get(&vm.id) == Some(&GuestHalt::Failed);
    has_failed || !vm.should_run()
}

/// Stops a vm. A second stop can shorten the time that the guest has to shut down, but not extend it.
pub(crate) fn stop_vm(state: &mut State, id: VmId, timeout_ms: u64) -> Outcome {
    limits::stop_timeout(timeout_ms)?;
    let vm = vm::vm_not_deleting(state, id)?;
    let stop_timeout_ms = match vm.desired.power {
        Power::On => timeout_ms,
        Power::Off => timeout_ms.min(vm.desired.stop_timeout_ms),
    };
    vm.desired.power = Power::Off;
    vm.desired.stop_timeout_ms = stop_timeout_ms;
    let answer = vm.answer();
    state.cancel_moves(|moving, _| moving == id, "it was stopped");
    state.moves.suspended.remove(&id);
    answer
}

pub(crate) fn restart_vm(state: &mut State, id: VmId, timeout_ms: u64) -> Outcome {
    limits::stop_timeout(timeout_ms)?;
    state.check_not_restoring(id)?;
    state.check_not_moving(id)?;
    copies::check_has_its_data(state, id)?;
    let vm = vm::vm_not_deleting(state, id)?;
    vm.desired.stop_timeout_ms = timeout_ms;
    vm.begin_run();
    let answer = vm.answer();
    state.moves.suspended.remove(&id);
    answer
}

/// Checks invariant 7 of `ARCHITECTURE.md` independently of the scheduler's code: no resource that the VM takes is
/// promised beyond the node's capacity. A resource that the VM does not take may be over capacity already, if the node
/// has shrunk.
fn is_within_capacity(state: &State, id: VmId, node: NodeId) -> bool {
    let (Some(vm), Some(member)) = (state.vms.get(&id), state.nodes.get(&node)) else {
        return false;
    };
    let needs = Space::of_vm(&state.definition(vm));
    let used = state.used_on(node);
    let offered = member.capacity.allocatable();
    used.vcpus <= offered.vcpus
        && used.memory_mib <= offered.memory_mib
        && (needs.default_mib == 0 || used.disk_mib <= offered.disk_mib)
        && needs
            .named
            .keys()
            .all(|pool| state.reserved_in(node, pool) <= state.allocatable_in(member, pool))
}

pub(crate) fn report_vm(
    state: &mut State,
    id: VmId,
    node: NodeId,
    observed: &Observed,
    at: UnixMs,
) -> Outcome {
    match &observed.phase {
        Phase::Stopped {
            reason: Some(reason),
        }
        | Phase::Failed { reason, .. } => limits::reason(reason)?,
        Phase::Stopped { reason: None } | Phase::Preparing | Phase::Running | Phase::Stopping => {}
    }
    let vm = vm::vm_placed(state, id, node, observed.epoch)?;
    if observed.run > vm.desired.run {
        let reported = observed.run;
        let desired = vm.desired.run;
        return Err(VmRefusal::UnknownRun {
            reported,
            vm: vm.name.clone(),
            desired,
        }
        .into());
    }
    if vm
        .observed
        .as_ref()
        .is_some_and(|known| known.run > observed.run)
    {
        return Err(Rejection::StaleEpoch { epoch: vm.epoch });
    }
    let is_new_phase = !vm
        .observed
        .as_ref()
        .is_some_and(|before| before.is_same_phase_as(observed));
    let image = vm.image();
    vm.observed = Some(observed.clone());
    state.halts.remove(&id);
    attachment::forget_ended_attachments(state, id);
    if observed.phase == Phase::Running && is_new_phase {
        image::count_start(state, image, node, at);
    }
    if observed.phase == Phase::Running
        && state
            .moves
            .suspended
            .get(&id)
            .is_some_and(|run| *run < observed.run)
    {
        state.moves.suspended.remove(&id);
    }
    if is_new_phase {
        state.guests.remove(&id);
        host::forget_health(state, id);
    }
    // Have the node report the stamps again. A start may have begun a new branch in the history of a disk, and a short
    // run may have ended before the node has reported that the guest opened the disks.
    if observed.phase == Phase::Running || state.vms[&id].is_run_over() {
        for disk in state.disks_of_guest(id) {
            state.reread_stamp(disk);
        }
    }
    state.finish_resize(id);
    Ok(Answer::Done)
}
