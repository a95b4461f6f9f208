//! Applies the commands about migrations, cordons, drains and suspended guests.

use super::plan::{ATTEMPTS_MAX, MigrationMode, check_target, migration_mode};
use super::record::{
    Cordon, Departure, Drain, EndedMigration, Migration, MigrationChange, MigrationEvent,
    MigrationEventKind, MigrationStage, MigrationStep,
};
use super::refusal::MigrationRefusal;
use crate::cluster::{Actor, FeatureLevel};
use crate::disk::{Promotion, Replica};
use crate::limits::{self, Checked, EVENT_REASON_BYTES_MAX, STOP_TIMEOUT_MS_DEFAULT};
use crate::state::check_reporter;
use crate::vm::{DiskBus, Observed, Phase, Placement, Power, Vm, VmName};
use crate::{
    Answer, DiskId, EventKind, NodeId, Outcome, PointId, Rejection, State, UnixMs, VmId,
    attachment, device, host, lease,
};

fn cannot_migrate(vm: &Vm, reason: String) -> Rejection {
    MigrationRefusal::CannotMove {
        vm: vm.name.clone(),
        reason,
    }
    .into()
}

fn outdated() -> Rejection {
    MigrationRefusal::Outdated.into()
}

fn check_reason(reason: &str) -> Checked {
    limits::at_most("bytes in a reason", reason.len(), EVENT_REASON_BYTES_MAX)
}

impl State {
    pub(crate) fn set_cordon(&mut self, node: NodeId, cordon: Option<Cordon>) -> Checked {
        if !self.nodes.contains_key(&node) {
            return Err(Rejection::UnknownNode(node));
        }
        match cordon {
            Some(cordon) => self.moves.cordons.insert(node, cordon),
            None => self.moves.cordons.remove(&node),
        };
        Ok(())
    }

    /// Checks a planned migration again, and gives the new node its replicas and its lease.
    pub(crate) fn begin_move(&mut self, id: VmId, migration: Migration) -> Checked {
        let vm = self.vms.get(&id).ok_or(Rejection::UnknownVm)?;
        let to = migration.to;
        let mode = migration_mode(self, vm, !migration.is_live)
            .map_err(|obstacle| cannot_migrate(vm, obstacle.reason))?;

        let is_current = vm.placement == Some(migration.from)
            && migration.is_live == (mode == MigrationMode::Live);
        let is_new = migration.stage == MigrationStage::Copying
            && !is_migration_id_taken(self, migration.id);
        if !is_current || !is_new || to == migration.from.node {
            let reason = "it has changed since the move was planned; try again";
            return Err(cannot_migrate(vm, reason.to_owned()));
        }

        // Only the VM's node knows the hardware of the guest. The new node checks that before it copies anything.
        let load = self.load_of(to);
        let members = self.nodes.keys().copied().collect();
        if let Err(obstacle) =
            check_target(self, vm, MigrationMode::Cold, (to, &load), &members, None)
        {
            return Err(cannot_migrate(
                vm,
                format!("node {to}: {}", obstacle.reason),
            ));
        }

        if let Some(group) = self.disk_group(DiskId::of_vm(id)) {
            for disk in group.disks {
                self.add_replica(disk.id, to, Replica::Copying);
            }
        }
        if self.availability.protections.contains_key(&id) {
            self.add_lease(to);
        }
        self.moves.active.insert(id, migration);
        Ok(())
    }

    /// Takes a migration to its next stage, or ends the migration. `record.rs` has the diagram of the stages.
    pub(crate) fn step_move(
        &mut self,
        vm: VmId,
        id: PointId,
        step: &MigrationStep,
        by: Actor,
    ) -> Checked {
        let migration = self.migration(vm, id).ok_or_else(outdated)?;
        let stage = match (step, migration.stage, migration.is_live) {
            (MigrationStep::Cancel(_), MigrationStage::Committed, _) => return Err(outdated()),
            (MigrationStep::Cancel(reason), ..) => {
                check_reason(reason)?;
                count_failure(self, vm, &migration, reason, by);
                end_migration(self, vm, Err(reason));
                return Ok(());
            }
            (MigrationStep::ShutDown, MigrationStage::Copying, false) => {
                check_reporter(by, migration.to)?;
                // The timeout is still that of the user's last stop, which may have been too short for a clean
                // shutdown.
                if let Some(vm) = self.vms.get_mut(&vm)
                    && vm.desired.power == Power::On
                {
                    vm.desired.stop_timeout_ms = STOP_TIMEOUT_MS_DEFAULT;
                }
                MigrationStage::Stopping
            }
            (MigrationStep::Stopped, MigrationStage::Stopping, _) => {
                check_reporter(by, migration.from.node)?;
                MigrationStage::Stopped
            }
            (MigrationStep::Commit { disks, point }, MigrationStage::Copying, true)
            | (MigrationStep::Commit { disks, point }, MigrationStage::Stopped, false) => {
                check_reporter(by, migration.to)?;
                commit_migration(self, vm, &migration, disks, *point)?;
                MigrationStage::Committed
            }
            (MigrationStep::Arrived(pause_ms), MigrationStage::Committed, _) => {
                check_reporter(by, migration.to)?;
                end_migration(self, vm, Ok(*pause_ms));
                return Ok(());
            }
            _ => return Err(outdated()),
        };
        self.moves
            .active
            .insert(vm, Migration { stage, ..migration });
        Ok(())
    }

    /// Ends the migrations of the selected VMs that are not committed.
    pub(crate) fn cancel_moves(
        &mut self,
        is_selected: impl Fn(VmId, &Migration) -> bool,
        reason: &str,
    ) {
        let selected = self
            .moves
            .arrivals()
            .filter(|(vm, migration)| is_selected(*vm, migration));
        for vm in selected.map(|(vm, _)| vm).collect::<Vec<_>>() {
            end_migration(self, vm, Err(reason));
        }
    }

    /// Forgets the migration and the saved guest of a VM whose files are lost or deleted.
    pub(crate) fn abandon_run(&mut self, vm: VmId, reason: &str) {
        end_migration(self, vm, Err(reason));
        self.moves.suspended.remove(&vm);
    }

    /// Returns the event of a change that is about to be applied.
    pub(crate) fn move_event(&self, change: &MigrationChange) -> Option<EventKind> {
        match change {
            MigrationChange::Begin(vm, migration) => {
                let what = MigrationEventKind::Began(migration.to, migration.is_live);
                Some(event(migration.from.node, self.vm_name(*vm), what))
            }
            MigrationChange::Step(vm, _, MigrationStep::Cancel(reason)) => {
                event_of_vm(self, *vm, MigrationEventKind::Cancelled(reason.clone()))
            }
            MigrationChange::Step(vm, id, MigrationStep::Arrived(pause_ms)) => {
                let from = self.migration(*vm, *id)?.from.node;
                event_of_vm(self, *vm, MigrationEventKind::Moved(from, *pause_ms))
            }
            MigrationChange::Suspend(vm) if self.vms.get(vm)?.is_running() => {
                event_of_vm(self, *vm, MigrationEventKind::Suspending)
            }
            MigrationChange::NotSuspended(vm, _, reason) => {
                event_of_vm(self, *vm, MigrationEventKind::NotSuspended(reason.clone()))
            }
            MigrationChange::Cordon(node) => Some(event(*node, None, MigrationEventKind::Cordoned)),
            MigrationChange::Drain(node, _) => {
                Some(event(*node, None, MigrationEventKind::Draining))
            }
            MigrationChange::Uncordon(node) if self.moves.cordons.contains_key(node) => {
                Some(event(*node, None, MigrationEventKind::Uncordoned))
            }
            _ => None,
        }
    }

    /// Gives a VM to another node, without its files.
    pub(crate) fn place_anew(&mut self, id: VmId, node: NodeId) -> Answer {
        let Some(vm) = self.vms.get_mut(&id) else {
            return Answer::Done;
        };

        // `observed` is cleared below. If only that report shows that the guest has stopped for good, the new node
        // would start the guest again, so the VM is switched off.
        let has_stopped = vm
            .observed
            .as_ref()
            .is_some_and(|seen| matches!(seen.phase, Phase::Stopped { .. }));
        if has_stopped && vm.is_run_over() {
            vm.desired.power = Power::Off;
        }
        vm.epoch += 1;
        vm.placement = Some(Placement {
            node,
            epoch: vm.epoch,
        });
        vm.observed = None;

        let run = vm.desired.run;
        self.reindex(id);
        self.guests.remove(&id);
        self.halts.remove(&id);
        if let Some(disk) = self.disks.get_mut(&DiskId::of_vm(id)) {
            disk.holders.clear();
        }
        self.cancel_jobs(id, "the VM has failed over to another node");
        self.abandon_run(id, "it has failed over");
        self.assign_volumes(id);
        lease::transfer_protection(self, id, node);
        Answer::Vm { id, run }
    }
}

fn event(node: NodeId, vm: Option<VmName>, what: MigrationEventKind) -> EventKind {
    EventKind::Move(MigrationEvent { node, vm, what })
}

/// Returns an event on the present node of a VM.
fn event_of_vm(state: &State, id: VmId, what: MigrationEventKind) -> Option<EventKind> {
    let vm = state.vms.get(&id)?;
    Some(event(vm.placement?.node, Some(vm.name.clone()), what))
}

pub(crate) fn change_moves(state: &mut State, change: &MigrationChange, by: Actor) -> Outcome {
    match change {
        MigrationChange::Begin(vm, migration) => state.begin_move(*vm, *migration)?,
        MigrationChange::Step(vm, id, step) => state.step_move(*vm, *id, step, by)?,
        MigrationChange::Vacated(id) => {
            let departure = state.moves.departures.get(id).ok_or_else(outdated)?;
            check_reporter(by, departure.at.node)?;
            state.moves.departures.remove(id);
        }
        MigrationChange::Suspend(vm) => return suspend(state, *vm),
        MigrationChange::NotSuspended(id, run, reason) => {
            check_reason(reason)?;
            if state.moves.suspended.get(id) != Some(run) {
                return Err(Rejection::UnknownVm);
            }
            let vm = state.vms.get_mut(id).ok_or(Rejection::UnknownVm)?;
            check_reporter(by, vm.placement.ok_or(Rejection::UnknownVm)?.node)?;
            vm.desired.power = Power::On;
            state.moves.suspended.remove(id);
        }
        MigrationChange::Cordon(node) => state.set_cordon(*node, Some(Cordon::default()))?,
        MigrationChange::Drain(node, allows_cold) => {
            // A second drain of a node forgets the failed attempts, and keeps the nodes that were chosen for volumes.
            let volumes = state
                .moves
                .drain_of(*node)
                .map(|drain| drain.volumes.clone())
                .unwrap_or_default();
            let drain = Drain {
                allows_cold: *allows_cold,
                volumes,
                ..Drain::default()
            };
            state.set_cordon(*node, Some(Cordon { drain: Some(drain) }))?;
        }
        MigrationChange::Uncordon(node) => state.set_cordon(*node, None)?,
        MigrationChange::SendVolume(id, to) => {
            let volume = state.storage.volumes.get(id);
            let node = volume.and_then(|volume| volume.node).ok_or_else(outdated)?;
            if node == *to || !state.nodes.contains_key(to) {
                return Err(outdated());
            }
            let drain = state.moves.drain_mut(node).ok_or_else(outdated)?;
            drain.volumes.insert(*id, *to);
        }
        MigrationChange::ReportHypervisor(node, hypervisor) => {
            check_reporter(by, *node)?;
            return host::report_hypervisor(state, *node, hypervisor);
        }
    }
    Ok(Answer::Done)
}

fn is_migration_id_taken(state: &State, id: PointId) -> bool {
    state.moves.departures.contains_key(&id)
        || state
            .moves
            .active
            .values()
            .any(|migration| migration.id == id)
        || state.moves.ended.values().any(|ended| ended.id == id)
        || state
            .storage
            .promotions
            .values()
            .any(|promotion| promotion.id == id)
}

/// Notes a cancelled migration in the drain of its node. A drain does not repeat what a user has cancelled.
fn count_failure(state: &mut State, vm: VmId, migration: &Migration, reason: &str, by: Actor) {
    let Some(drain) = state.moves.drain_mut(migration.from.node) else {
        return;
    };
    let (count, last_reason) = drain.failures.entry(vm).or_default();
    *count = match by {
        Actor::Client(_) => ATTEMPTS_MAX,
        _ => count.saturating_add(1),
    };
    reason.clone_into(last_reason);
}

/// Places a VM on the new node of its migration, if that node has a whole replica of each disk.
fn commit_migration(
    state: &mut State,
    id: VmId,
    migration: &Migration,
    disks: &[DiskId],
    point: Option<(PointId, UnixMs)>,
) -> Checked {
    let vm = state.vms.get(&id).ok_or(Rejection::UnknownVm)?;
    let present_disks = match state.disk_group(DiskId::of_vm(id)) {
        Some(group) => group.disk_ids(),
        None => Vec::new(),
    };
    let has_all = present_disks == disks
        && disks.iter().all(|disk| {
            state
                .replica(*disk, migration.to)
                .is_some_and(Replica::is_whole)
        });
    // Only a VM without disks has no point.
    let point_fits = point.is_none() == disks.is_empty();
    if !has_all || !point_fits || state.is_fenced(migration.to) {
        return Err(MigrationRefusal::DiskIsMissing {
            node: migration.to,
            vm: vm.name.clone(),
        }
        .into());
    }

    // `place_anew` clears both reports. They are put back below if the migration is live, because its guest runs on.
    let observed = vm.observed.clone();
    let report = state.guests.get(&id).cloned();
    for disk in disks {
        state.begin_promotion(*disk, Promotion::new(migration.id, migration.to));
        // The old node's disk becomes a replica. Once the new node has promoted its own replica, the leader drops the
        // old node's, unless the VM would have too few.
        state.set_replica(*disk, migration.from.node, Replica::Whole);
    }

    // `place_anew` would otherwise end this migration as a failed one.
    state.moves.active.remove(&id);
    state.place_anew(id, migration.to);
    state.moves.departures.insert(
        migration.id,
        Departure {
            vm: id,
            at: migration.from,
            disks: disks.to_vec(),
            point,
        },
    );

    if migration.is_live
        && let Some(vm) = state.vms.get_mut(&id)
    {
        vm.observed = observed.map(|observed| Observed {
            epoch: vm.epoch,
            ..observed
        });
        if let Some(report) = report {
            state.guests.insert(id, report);
        }
    }
    Ok(())
}

/// Ends the migration of a VM, if it has one: with the pause that was measured, or with the reason for its failure.
fn end_migration(state: &mut State, vm: VmId, result: Result<Option<u64>, &str>) {
    let Some(Migration { id, from, to, .. }) = state.moves.active.remove(&vm) else {
        return;
    };
    let pause_ms = result.ok().flatten();
    let failure = result.err().map(str::to_owned);
    state.moves.ended.insert(
        vm,
        EndedMigration {
            id,
            from: from.node,
            to,
            pause_ms,
            failure,
        },
    );
}

pub(crate) fn remove_moves_of(state: &mut State, node: NodeId) {
    state.cancel_moves(
        |_, migration| migration.to == node,
        "its new node was removed",
    );
    state
        .moves
        .departures
        .retain(|_, departure| departure.at.node != node);
    state.moves.cordons.remove(&node);
    state.moves.hypervisors.remove(&node);
    for drain in state
        .moves
        .cordons
        .values_mut()
        .filter_map(|cordon| cordon.drain.as_mut())
    {
        drain.volumes.retain(|_, to| *to != node);
    }
}

fn suspend(state: &mut State, id: VmId) -> Outcome {
    state.check_not_moving(id)?;
    if let Some(vm) = state.vms.get(&id)
        && let Some(reason) = attachment::attachment_obstacle(state, vm)
            .or_else(|| device::device_obstacle(state, vm))
    {
        return Err(MigrationRefusal::CannotBeSuspended {
            vm: vm.name.clone(),
            reason,
        }
        .into());
    }

    // A volume that is being detached leaves the VM when the hypervisor exits. The saved guest would still need that
    // volume to resume.
    let mut volumes = state.volumes_of(id).map(|(_, volume)| volume);
    if state.level >= FeatureLevel::FIFTH
        && let Some(volume) = volumes.find(|volume| state.is_detaching(volume))
    {
        let name = &volume.definition.name;
        return Err(MigrationRefusal::VolumeIsBeingDetached {
            volume: name.clone(),
        }
        .into());
    }
    drop(volumes);

    let vm = state.vms.get(&id).ok_or(Rejection::UnknownVm)?;
    let run = vm.desired.run;
    if !vm.is_running() {
        // A repeated request succeeds.
        let is_suspended = state.moves.suspended.contains_key(&id);
        if is_suspended && vm.desired.power != Power::On {
            return Ok(Answer::Vm { id, run });
        }
        return Err(MigrationRefusal::NotRunning {
            vm: vm.name.clone(),
        }
        .into());
    }
    if state.wanted_size(vm) != vm.reserved_size() {
        return Err(MigrationRefusal::NeedsRestart {
            vm: vm.name.clone(),
        }
        .into());
    }
    if state.definition(vm).hardware.disk_bus == DiskBus::Nvme {
        return Err(MigrationRefusal::HasNvme {
            vm: vm.name.clone(),
        }
        .into());
    }

    let vm = state.vms.get_mut(&id).ok_or(Rejection::UnknownVm)?;
    vm.desired.power = Power::Off;
    vm.desired.stop_timeout_ms = STOP_TIMEOUT_MS_DEFAULT;
    state.moves.suspended.insert(id, run);
    Ok(Answer::Vm { id, run })
}

/// Returns the object of the audit entry for a request of a client.
pub(crate) fn move_object(state: &State, change: &MigrationChange) -> Option<String> {
    Some(match change {
        MigrationChange::Begin(vm, migration) => {
            let name = name_or_id(state, *vm);
            format!(
                "migrate vm={name} to={} live={}",
                migration.to, migration.is_live
            )
        }
        MigrationChange::Step(vm, _, MigrationStep::Cancel(_)) => {
            format!("cancel vm={}", name_or_id(state, *vm))
        }
        MigrationChange::Suspend(vm) => format!("suspend vm={}", name_or_id(state, *vm)),
        MigrationChange::Cordon(node) => format!("cordon node={node}"),
        MigrationChange::Drain(node, allows_cold) => {
            format!("drain node={node} cold={allows_cold}")
        }
        MigrationChange::Uncordon(node) => format!("uncordon node={node}"),
        _ => return None,
    })
}

fn name_or_id(state: &State, id: VmId) -> String {
    match state.vms.get(&id) {
        Some(vm) => vm.name.to_string(),
        None => id.to_string(),
    }
}

/// Checks that migrations, cordons and saved guests belong to what exists.
pub(crate) fn check_migrations(state: &State) -> Result<(), String> {
    let migrations = &state.moves;
    if !migrations
        .active
        .iter()
        .all(|(vm, migration)| is_placed_for(state, *vm, migration))
    {
        return Err("a VM is not where its move has it".to_owned());
    }
    if migrations
        .ended
        .keys()
        .any(|vm| !state.vms.contains_key(vm))
    {
        return Err("an unknown VM has moved".to_owned());
    }

    let mut nodes = migrations
        .departures
        .values()
        .map(|departure| &departure.at.node)
        .chain(migrations.cordons.keys())
        .chain(migrations.hypervisors.keys());
    if nodes.any(|node| !state.nodes.contains_key(node)) {
        return Err("an unknown node has files, a cordon or a hypervisor".to_owned());
    }

    if migrations
        .suspended
        .keys()
        .any(|vm| placement_of(state, *vm).is_none())
    {
        return Err("a suspended VM has no node".to_owned());
    }
    if migrations
        .suspended
        .keys()
        .any(|vm| migrations.active.contains_key(vm))
    {
        return Err("a suspended VM moves".to_owned());
    }
    Ok(())
}

/// Returns true if a VM is on the old node until the commit of its migration, and on the new node afterwards.
fn is_placed_for(state: &State, vm: VmId, migration: &Migration) -> bool {
    let Some(at) = placement_of(state, vm) else {
        return false;
    };
    if migration.is_committed() {
        return at.node == migration.to && at.epoch == migration.from.epoch + 1;
    }
    at == migration.from && state.nodes.contains_key(&migration.to)
}

/// Returns the placement of a VM that is not being deleted.
fn placement_of(state: &State, id: VmId) -> Option<Placement> {
    let vm = state.vms.get(&id)?;
    if vm.desired.deleting {
        return None;
    }
    vm.placement
}
