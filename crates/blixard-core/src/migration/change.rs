//! Moves, cordons, drains and suspended guests.

use super::plan::{ATTEMPTS_MAX, MigrationMode, check_target, move_mode};
use super::record::{
    Cordon, Departure, Drain, EndedMigration, Migration, MigrationChange, MigrationEvent,
    MigrationEventKind, MigrationStage, MigrationStep,
};
use super::refusal::MigrationRefusal;
use crate::cluster::{Actor, FeatureLevel};
use crate::disk::{Promotion, Replica};
use crate::limits::{self, Checked, EVENT_REASON_BYTES_MAX, STOP_TIMEOUT_MS_DEFAULT};
use crate::state::check_reporter;
use crate::vm::{DiskBus, Observed, Phase, Placement, Power};
use crate::{
    Answer, DiskId, EventKind, NodeId, Outcome, PointId, Rejection, State, UnixMs, VmId,
    attachment, device, host, lease,
};

fn outdated() -> Rejection {
    MigrationRefusal::Outdated.into()
}

fn check_reason(reason: &str) -> Checked {
    limits::at_most("bytes in a reason", reason.len(), EVENT_REASON_BYTES_MAX)
}

impl State {
    pub(crate) fn set_cordon(&mut self, node: NodeId, cordon: Option<Cordon>) -> Checked {
        self.nodes.get(&node).ok_or(Rejection::UnknownNode(node))?;
        match cordon {
            Some(cordon) => self.moves.cordons.insert(node, cordon),
            None => self.moves.cordons.remove(&node),
        };
        Ok(())
    }

    pub(crate) fn begin_move(&mut self, id: VmId, migration: Migration) -> Checked {
        let vm = self.vms.get(&id).ok_or(Rejection::UnknownVm)?;
        let to = migration.to;
        let refusal = |reason: String| {
            MigrationRefusal::CannotMove {
                vm: vm.name.clone(),
                reason,
            }
            .into()
        };
        let mode =
            move_mode(self, vm, !migration.is_live).map_err(|obstacle| refusal(obstacle.reason))?;
        let is_current = vm.placement == Some(migration.from)
            && migration.is_live == (mode == MigrationMode::Live);
        let is_new =
            migration.stage == MigrationStage::Copying && !is_move_id_taken(self, migration.id);
        if !is_current || !is_new || to == migration.from.node {
            return Err(refusal(
                "it has changed since the move was planned; try again".to_owned(),
            ));
        }
        // Only the VM's node knows the hardware of the guest. The new node checks that before it copies anything.
        check_target(
            self,
            vm,
            MigrationMode::Cold,
            (to, &self.load_of(to)),
            &self.nodes.keys().copied().collect(),
            None,
        )
        .map_err(|obstacle| refusal(format!("node {to}: {}", obstacle.reason)))?;

        for disk in self
            .disk_group(DiskId::of_vm(id))
            .into_iter()
            .flat_map(|group| group.disks)
        {
            self.add_replica(disk.id, to, Replica::Copying);
        }
        if self.availability.protections.contains_key(&id) {
            self.add_lease(to);
        }
        self.moves.active.insert(id, migration);
        Ok(())
    }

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
                end_move(self, vm, Err(reason));
                return Ok(());
            }
            (MigrationStep::ShutDown, MigrationStage::Copying, false) => {
                check_reporter(by, migration.to)?;
                // The last stop of a user may have had no patience.
                let running = self
                    .vms
                    .get_mut(&vm)
                    .filter(|vm| vm.desired.power == Power::On);
                running
                    .into_iter()
                    .for_each(|vm| vm.desired.stop_timeout_ms = STOP_TIMEOUT_MS_DEFAULT);
                MigrationStage::Stopping
            }
            (MigrationStep::Stopped, MigrationStage::Stopping, _) => {
                check_reporter(by, migration.from.node).map(|()| MigrationStage::Stopped)?
            }
            (MigrationStep::Commit { disks, point }, MigrationStage::Copying, true)
            | (MigrationStep::Commit { disks, point }, MigrationStage::Stopped, false) => {
                check_reporter(by, migration.to)?;
                commit_move(self, vm, &migration, disks, *point)?;
                MigrationStage::Committed
            }
            (MigrationStep::Arrived(pause_ms), MigrationStage::Committed, _) => {
                check_reporter(by, migration.to)?;
                end_move(self, vm, Ok(*pause_ms));
                return Ok(());
            }
            _ => return Err(outdated()),
        };
        self.moves
            .active
            .insert(vm, Migration { stage, ..migration });
        Ok(())
    }

    /// Ends the moves of the selected VMs that are not committed.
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
            end_move(self, vm, Err(reason));
        }
    }

    /// Forgets the move and the saved guest of a VM whose files are lost or deleted.
    pub(crate) fn abandon_run(&mut self, vm: VmId, reason: &str) {
        end_move(self, vm, Err(reason));
        self.moves.suspended.remove(&vm);
    }

    /// Returns the event of a change that is about to be applied.
    pub(crate) fn move_event(&self, change: &MigrationChange) -> Option<EventKind> {
        let node_of = |vm: &VmId| Some(self.vms.get(vm)?.placement?.node);
        let (vm, node, what) = match change {
            MigrationChange::Begin(vm, it) => (
                Some(vm),
                it.from.node,
                MigrationEventKind::Began(it.to, it.is_live),
            ),
            MigrationChange::Step(vm, _, MigrationStep::Cancel(reason)) => (
                Some(vm),
                node_of(vm)?,
                MigrationEventKind::Cancelled(reason.clone()),
            ),
            MigrationChange::Step(vm, id, MigrationStep::Arrived(pause_ms)) => (
                Some(vm),
                node_of(vm)?,
                MigrationEventKind::Moved(self.migration(*vm, *id)?.from.node, *pause_ms),
            ),
            MigrationChange::Suspend(vm) if self.vms.get(vm)?.is_running() => {
                (Some(vm), node_of(vm)?, MigrationEventKind::Suspending)
            }
            MigrationChange::NotSuspended(vm, _, reason) => (
                Some(vm),
                node_of(vm)?,
                MigrationEventKind::NotSuspended(reason.clone()),
            ),
            MigrationChange::Cordon(node) => (None, *node, MigrationEventKind::Cordoned),
            MigrationChange::Drain(node, _) => (None, *node, MigrationEventKind::Draining),
            MigrationChange::Uncordon(node) if self.moves.cordons.contains_key(node) => {
                (None, *node, MigrationEventKind::Uncordoned)
            }
            _ => return None,
        };
        Some(EventKind::Move(MigrationEvent {
            node,
            vm: vm.and_then(|vm| Some(self.vms.get(vm)?.name.clone())),
            what,
        }))
    }

    /// Gives a VM to another node, without its files.
    pub(crate) fn place_anew(&mut self, id: VmId, node: NodeId) -> Answer {
        let Some(vm) = self.vms.get_mut(&id) else {
            return Answer::Done;
        };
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
        self.disks
            .entry(DiskId::of_vm(id))
            .and_modify(|disk| disk.holders.clear());
        self.cancel_jobs(id, "the VM has failed over to another node");
        self.abandon_run(id, "it has failed over");
        self.assign_volumes(id);
        lease::move_protection(self, id, node);
        Answer::Vm { id, run }
    }
}

pub(crate) fn change_moves(state: &mut State, change: &MigrationChange, by: Actor) -> Outcome {
    match change {
        MigrationChange::Begin(vm, migration) => state.begin_move(*vm, *migration)?,
        MigrationChange::Step(vm, id, step) => state.step_move(*vm, *id, step, by)?,
        MigrationChange::Vacated(id) => {
            check_reporter(
                by,
                state.moves.departures.get(id).ok_or_else(outdated)?.at.node,
            )?;
            state.moves.departures.remove(id);
        }
        MigrationChange::Suspend(vm) => return suspend(state, *vm),
        MigrationChange::NotSuspended(id, run, reason) => {
            check_reason(reason)?;
            let is_awaited = state.moves.suspended.get(id) == Some(run);
            let vm = state
                .vms
                .get_mut(id)
                .filter(|_| is_awaited)
                .ok_or(Rejection::UnknownVm)?;
            check_reporter(by, vm.placement.ok_or(Rejection::UnknownVm)?.node)?;
            vm.desired.power = Power::On;
            state.moves.suspended.remove(id);
        }
        MigrationChange::Cordon(node) => state.set_cordon(*node, Some(Cordon::default()))?,
        MigrationChange::Drain(node, allows_cold) => {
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
            let node = state.storage.volumes.get(id).and_then(|volume| volume.node);
            let node = node
                .filter(|node| node != to && state.nodes.contains_key(to))
                .ok_or_else(outdated)?;
            let drain = state
                .moves
                .cordons
                .get_mut(&node)
                .and_then(|cordon| cordon.drain.as_mut());
            drain.ok_or_else(outdated)?.volumes.insert(*id, *to);
        }
        MigrationChange::ReportHypervisor(node, hypervisor) => {
            check_reporter(by, *node)?;
            return host::report_hypervisor(state, *node, hypervisor);
        }
    }
    Ok(Answer::Done)
}

fn is_move_id_taken(state: &State, id: PointId) -> bool {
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

/// Notes a cancelled move in the drain of its node. A drain does not repeat what a user has cancelled.
fn count_failure(state: &mut State, vm: VmId, migration: &Migration, reason: &str, by: Actor) {
    let drain = state
        .moves
        .cordons
        .get_mut(&migration.from.node)
        .and_then(|cordon| cordon.drain.as_mut());
    if let Some((count, last)) = drain.map(|drain| drain.failures.entry(vm).or_default()) {
        *count = if matches!(by, Actor::Client(_)) {
            ATTEMPTS_MAX
        } else {
            count.saturating_add(1)
        };
        reason.clone_into(last);
    }
}

fn commit_move(
    state: &mut State,
    id: VmId,
    migration: &Migration,
    disks: &[DiskId],
    point: Option<(PointId, UnixMs)>,
) -> Checked {
    let vm = state.vms.get(&id).ok_or(Rejection::UnknownVm)?;
    let group = state.disk_group(DiskId::of_vm(id));
    let has_all = group
        .iter()
        .flat_map(|group| &group.disks)
        .map(|disk| &disk.id)
        .eq(disks)
        && disks.iter().all(|disk| {
            state
                .replica(*disk, migration.to)
                .is_some_and(Replica::is_whole)
        });
    if !has_all || point.is_none() != disks.is_empty() || state.is_fenced(migration.to) {
        return Err(MigrationRefusal::DiskIsMissing {
            node: migration.to,
            vm: vm.name.clone(),
        }
        .into());
    }

    let observed = vm.observed.clone();
    let report = state.guests.get(&id).cloned();
    for disk in disks {
        state.begin_promotion(*disk, Promotion::new(migration.id, migration.to));
        // The leader drops these replicas, if others are enough, once the new node has promoted its own.
        state.set_replica(*disk, migration.from.node, Replica::Whole);
    }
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

    if let Some(vm) = state.vms.get_mut(&id).filter(|_| migration.is_live) {
        vm.observed = observed.map(|observed| Observed {
            epoch: vm.epoch,
            ..observed
        });
        state.guests.extend(report.map(|report| (id, report)));
    }
    Ok(())
}

/// Ends the move of a VM, if it has one: with the pause that was measured, or with the reason for its failure.
fn end_move(state: &mut State, vm: VmId, result: Result<Option<u64>, &str>) {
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
    // The saved guest would need a volume that the VM loses as soon as that guest has ended.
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

    let shrinks = state
        .vms
        .get(&id)
        .is_some_and(|vm| state.wanted_size(vm) != vm.reserved_size());
    let is_suspended = state.moves.suspended.contains_key(&id);
    let has_nvme = state
        .vms
        .get(&id)
        .is_some_and(|vm| state.definition(vm).hardware.disk_bus == DiskBus::Nvme);
    let vm = state.vms.get_mut(&id).ok_or(Rejection::UnknownVm)?;
    if vm.is_running() && shrinks {
        return Err(MigrationRefusal::NeedsRestart {
            vm: vm.name.clone(),
        }
        .into());
    } else if vm.is_running() && has_nvme {
        return Err(MigrationRefusal::HasNvme {
            vm: vm.name.clone(),
        }
        .into());
    } else if vm.is_running() {
        vm.desired.power = Power::Off;
        vm.desired.stop_timeout_ms = STOP_TIMEOUT_MS_DEFAULT;
        state.moves.suspended.insert(id, vm.desired.run);
    } else if !is_suspended || vm.desired.power == Power::On {
        return Err(MigrationRefusal::NotRunning {
            vm: vm.name.clone(),
        }
        .into());
    }
    Ok(Answer::Vm {
        id,
        run: vm.desired.run,
    })
}

/// Returns the object of the audit entry for a request of a client.
pub(crate) fn move_object(state: &State, change: &MigrationChange) -> Option<String> {
    let name = |id: &VmId| {
        state
            .vms
            .get(id)
            .map_or_else(|| id.to_string(), |vm| vm.name.to_string())
    };
    Some(match change {
        MigrationChange::Begin(vm, it) => {
            format!("migrate vm={} to={} live={}", name(vm), it.to, it.is_live)
        }
        MigrationChange::Step(vm, _, MigrationStep::Cancel(_)) => format!("cancel vm={}", name(vm)),
        MigrationChange::Suspend(vm) => format!("suspend vm={}", name(vm)),
        MigrationChange::Cordon(node) => format!("cordon node={node}"),
        MigrationChange::Drain(node, allows_cold) => {
            format!("drain node={node} cold={allows_cold}")
        }
        MigrationChange::Uncordon(node) => format!("uncordon node={node}"),
        _ => return None,
    })
}

/// Checks that moves, cordons and saved guests belong to what exists.
pub(crate) fn check_moves(state: &State) -> Result<(), String> {
    let moves = &state.moves;
    let is_member = |node: &NodeId| state.nodes.contains_key(node);
    let placement = |vm: &VmId| {
        state
            .vms
            .get(vm)
            .filter(|vm| !vm.desired.deleting)
            .and_then(|vm| vm.placement)
    };
    let is_placed = |(vm, it): (&VmId, &Migration)| match placement(vm) {
        Some(at) if it.is_committed() => (at.node, at.epoch) == (it.to, it.from.epoch + 1),
        at => at == Some(it.from) && is_member(&it.to),
    };
    let mut nodes = moves
        .departures
        .values()
        .map(|it| &it.at.node)
        .chain(moves.cordons.keys())
        .chain(moves.hypervisors.keys());
    let rules = [
        (
            moves.active.iter().all(is_placed),
            "a VM is not where its move has it",
        ),
        (
            moves.ended.keys().all(|vm| state.vms.contains_key(vm)),
            "an unknown VM has moved",
        ),
        (
            nodes.all(is_member),
            "an unknown node has files, a cordon or a hypervisor",
        ),
        (
            moves.suspended.keys().all(|vm| placement(vm).is_some()),
            "a suspended VM has no node",
        ),
        (
            moves
                .suspended
                .keys()
                .all(|vm| !moves.active.contains_key(vm)),
            "a suspended VM moves",
        ),
    ];
    rules
        .iter()
        .find(|(holds, _)| !holds)
        .map_or(Ok(()), |(_, broken)| Err((*broken).to_owned()))
}
