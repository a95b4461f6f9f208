//! Requests migrations, and carries out the product's steps of both their nodes. The memory of a guest is only the
//! number of steps that it has executed.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use blixard_consensus::AppliedWatch;
use blixard_consensus::runner::Repeat;
use blixard_core::steps::{
    Arrival, ArrivalResult, ArrivalStep, CopyRound, DepartureStep, DepartureWatch,
    FollowedMigrations, MigrationRole, SILENCE_MS_MAX,
};
use blixard_core::{
    Change, Enforcer, Migration, MigrationChange, MigrationStep, NodeId, PointId, State, VmId,
};

use super::worker::Worker;
use crate::clients::{any_node, client_command, write};
use crate::executor;
use crate::fleet::{Guard, Guest, Leaving, true_ms};
use crate::node::OUTSIDE;
use crate::planted::Planted;
use crate::world::{World, id};
use crate::{guards, runtime};

const POLL_EVERY: Duration = Duration::from_millis(250);
const ASK_EVERY: Duration = Duration::from_secs(1);
/// Longest delay of a slow new node before its commit. The old node cancels the migration after half of it.
const SLOW_COMMIT_MS_MAX: u64 = 10_000;

/// Returns true if the run has migrations: without a planted bug, or with a bug of migrations. They would only delay
/// the search for other planted bugs.
pub(super) fn are_wanted(world: &World) -> bool {
    let bugs = [Planted::ResumeWithoutCancel, Planted::CommitBeforeHold];
    world.planted.is_none_or(|bug| bugs.contains(&bug))
}

/// Begins and cancels migrations of the VMs up to this number, until the faults end.
pub(super) async fn request(world: Arc<World>, vms: u8) {
    while !world.faults_ended() {
        executor::sleep(world.rng.millis(200, 2_500)).await;
        let vm = super::vm_id(world.rng.between(1, vms.into()) as u8);
        let node = any_node(&world);
        let new_id = PointId(world.rng.between(0, u64::MAX - 1).to_be_bytes());
        let is_live = world.rng.percent(80);
        let plan = |state: &State| match state.moves.active.get(&vm) {
            Some(active) => Some(MigrationChange::Step(
                vm,
                active.id,
                MigrationStep::Cancel("a user has asked".to_owned()),
            )),
            None => Some(MigrationChange::Begin(
                vm,
                Migration::new(new_id, state.vms.get(&vm)?.placement?, id(node), is_live),
            )),
        };
        if let Some(change) = world.raft_of(node).and_then(|(raft, _)| raft.read(plan)) {
            drop(
                write(
                    &world,
                    OUTSIDE,
                    node,
                    client_command(&world, Change::Move(change)),
                )
                .await,
            );
        }
    }
}

/// Number of the guest on the old node, and the count of steps that this guest has executed.
type Origin = (usize, u64);

/// Request of the new node of a live migration.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sending {
    Describe,
    Begin,
    Pause,
    Complete,
}

fn clock_ms(world: &World, node: NodeId) -> u64 {
    world.with_host(node.0, |host| host.hardware.boot_ms())
}

/// Answers a request on the old node.
fn send(
    world: &World,
    state: &State,
    vm: VmId,
    migration: Migration,
    request: Sending,
) -> Result<Origin, &'static str> {
    let node = migration.from.node;
    let id = migration.id.into();
    state.check_sending(vm, id, node, migration.to, guards::holder(world, node.0))?;
    let now_ms = clock_ms(world, node);
    world.with_fleet(|fleet| {
        let host = fleet.hosts.entry(node.0).or_default();
        let guard = fleet
            .guards
            .iter_mut()
            .find(|guard| guard.is_of(node.0, vm));
        let guard = guard.ok_or("the guest does not run")?;
        match request {
            Sending::Describe => {}
            Sending::Begin => {
                host.followed.note(vm);
                let leaving = Leaving {
                    id,
                    is_paused: false,
                    held_ms: None,
                };
                host.leaving.insert(vm, leaving);
            }
            Sending::Pause => {
                let leaving = host.leaving.get_mut(&vm).filter(|leaving| leaving.id == id);
                leaving.ok_or("the stream has ended")?.is_paused = true;
            }
            Sending::Complete if true_ms() < host.guards_stopped_until_ms => {
                return Err("the guard does not answer");
            }
            Sending::Complete => {
                let leaving = host.leaving.get_mut(&vm).filter(|leaving| leaving.id == id);
                leaving.ok_or("the stream has ended")?.held_ms = Some(now_ms);
                guard.enforcer.hold();
                guard.held_for = Some(migration.id);
                guard.executes = false;
            }
        }
        Ok((
            guard.guest.number,
            fleet.oracle.steps_of(guard.guest.number),
        ))
    })
}

fn release(guard: &mut Guard) {
    guard.enforcer.end_hold();
    guard.held_for = None;
    guard.look_ms = Some(0);
}

impl Worker {
    /// Changes each guard of a VM on this host that holds its guest for a migration.
    fn for_held_guards(&self, vm: VmId, change: impl FnMut(&mut Guard)) {
        self.world.with_fleet(|fleet| {
            let guards = fleet
                .guards
                .iter_mut()
                .filter(|guard| guard.is_held_on(self.number));
            guards.filter(|guard| guard.guest.vm == vm).for_each(change);
        });
    }

    /// Drops the migration state that an earlier process of this node had in memory, and follows the VMs whose guests
    /// that process has left paused.
    pub(super) fn note_unfinished_migrations(&self) {
        self.world.with_fleet(|fleet| {
            let mut followed = FollowedMigrations::default();
            for guard in fleet
                .guards
                .iter()
                .filter(|guard| guard.is_held_on(self.number))
            {
                followed.note(guard.guest.vm);
            }
            fleet.host(self.number).followed = followed;
            fleet.host(self.number).leaving.clear();
        });
    }

    pub(super) async fn follow_migration(&self, vm: VmId) -> Repeat {
        let me = self.me();
        let role = self
            .raft
            .read(|state| self.with_files(|host| host.followed.next_role(state, vm, me)));
        let ended = |id| {
            self.runner
                .until(move |state| !state.takes_part_in(vm, id, me))
        };
        match role {
            Some(MigrationRole::NewNode(migration)) => tokio::select! {
                biased;
                () = ended(migration.id.into()) => {}
                () = self.arrive(vm, migration) => {}
            },
            Some(MigrationRole::OldNode(migration)) => self.watch_departure(vm, migration).await,
            Some(MigrationRole::Suspended) | None => {}
        }

        self.with_files(|host| host.followed.begin_clean_up(vm));
        self.clean_up(vm).await;
        if self.with_files(|host| host.followed.end_clean_up(vm)) {
            return Repeat::After(Duration::ZERO);
        }
        self.runner.wake();
        Repeat::Later
    }

    async fn clean_up(&self, vm: VmId) {
        let _locks = self.lock(vm).await;
        let sending = self.with_files(|host| Some(host.leaving.get(&vm)?.id));
        let plan = self
            .raft
            .read(|state| state.plan_clean_up(vm, self.me(), sending));
        if plan.resumed_epoch.is_some() {
            self.with_files(|host| host.leaving.remove(&vm));
        }
        self.for_held_guards(vm, |guard| {
            if guard.is_arriving {
                guard.has_ended = true;
            } else if plan.resumed_epoch == Some(guard.guest.epoch) {
                release(guard);
            }
        });
    }

    async fn watch_departure(&self, vm: VmId, migration: Migration) {
        let id = migration.id.into();
        let now_ms = || clock_ms(&self.world, self.me());
        let heard_ms = AtomicU64::new(0);
        let mut watch = DepartureWatch::new(vm, migration, now_ms()).with_bug(self.bug());
        let take_steps = async {
            loop {
                watch.heard(heard_ms.load(Ordering::Relaxed));
                let held_ms = self.with_files(|host| {
                    host.leaving
                        .get(&vm)
                        .filter(|leaving| leaving.id == id)?
                        .held_ms
                });
                match self.raft.read(|state| watch.next(state, held_ms, now_ms())) {
                    DepartureStep::Wait => runtime::sleep(POLL_EVERY).await,
                    DepartureStep::CloseStream => {
                        self.with_files(|host| host.leaving.retain(|_, leaving| leaving.id != id))
                    }
                    DepartureStep::Propose(step) => drop(self.runner.take_step(vm, id, step).await),
                    DepartureStep::CleanUp => return,
                }
            }
        };
        tokio::select! {
            biased;
            () = take_steps => {}
            never = self.probe(migration.to, &heard_ms) => match never {},
        }
    }

    /// Records the time of each answer of a node.
    async fn probe(&self, node: NodeId, heard_ms: &AtomicU64) -> Infallible {
        loop {
            runtime::sleep(ASK_EVERY).await;
            if self.answers(node).await {
                heard_ms.store(clock_ms(&self.world, self.me()), Ordering::Relaxed);
            }
        }
    }

    async fn await_silence(&self, node: NodeId) {
        let mut heard_ms = self.runner.now_ms();
        while self.runner.now_ms() < heard_ms + SILENCE_MS_MAX {
            runtime::sleep(ASK_EVERY).await;
            if self.answers(node).await {
                heard_ms = self.runner.now_ms();
            }
        }
    }

    async fn arrive(&self, vm: VmId, migration: Migration) {
        let mut applied = self.raft.watch();
        let mut arrival = Arrival::new(vm, migration).with_bug(self.bug());
        let mut silence = std::pin::pin!(self.await_silence(migration.from.node));
        loop {
            applied.notice();
            let step = self
                .raft
                .read(|state| arrival.next(state, self.runner.now_ms()));
            if step == ArrivalStep::CleanUp {
                return;
            }
            let result = tokio::select! {
                biased;
                result = self.take_arrival_step(vm, migration, step, &mut applied) => result,
                () = &mut silence, if arrival.needs_old_node() => {
                    arrival.give_up();
                    continue;
                }
            };
            let result = result.unwrap_or_else(|error| ArrivalResult::Failed {
                reason: error.to_string(),
                is_lasting: false,
            });
            arrival.record(result, self.runner.now_ms());
        }
    }

    async fn take_arrival_step(
        &self,
        vm: VmId,
        migration: Migration,
        step: ArrivalStep,
        applied: &mut AppliedWatch,
    ) -> io::Result<ArrivalResult> {
        let rng = &self.world.rng;
        let copied = |point| ArrivalResult::Copied {
            point,
            has_snapshots: true,
        };
        let ask = |request| {
            self.ask(migration.from.node, move |world, state| {
                send(world, state, vm, migration, request)
            })
        };
        match step {
            ArrivalStep::AwaitImage
            | ArrivalStep::AwaitShutdown
            | ArrivalStep::AwaitState
            | ArrivalStep::CleanUp => {
                applied.changed().await;
            }
            ArrivalStep::Sleep(ms) => runtime::sleep(Duration::from_millis(ms)).await,
            ArrivalStep::CheckGuest => {
                // The old node of the product waits until it knows the migration.
                runtime::sleep(rng.millis(50, 200)).await;
                ask(Sending::Describe).await?;
            }
            ArrivalStep::CopyDisks(source) => return self.copy_once(*source).await.map(copied),
            ArrivalStep::ReceiveGuest => {
                self.start_held_guest(vm, migration, ask(Sending::Begin).await?)
            }
            ArrivalStep::AwaitPause => {
                runtime::sleep(rng.millis(1, 300)).await;
                ask(Sending::Pause).await?;
            }
            ArrivalStep::CopyLastWrites(source) => {
                let round = CopyRound::of_last_writes(self.me(), *source);
                return self.take_copy_steps(round).await.map(copied);
            }
            ArrivalStep::HoldGuest => {
                let origin = ask(Sending::Complete).await?;
                self.load_guest(vm, origin)?;
                // Delays some commits so long that they race with the old node's cancellation.
                let delay_ms_max = if rng.percent(30) {
                    SLOW_COMMIT_MS_MAX
                } else {
                    50
                };
                runtime::sleep(rng.millis(0, delay_ms_max)).await;
            }
            ArrivalStep::Propose(step) => {
                let is_last = matches!(step, MigrationStep::Arrived(_));
                self.world
                    .with_oracle(|oracle| oracle.tally.moves += u64::from(is_last));
                let outcome = self.runner.take_step(vm, migration.id.into(), step).await;
                outcome.map_err(io::Error::other)?;
            }
            ArrivalStep::Promote => return self.promote(vm).await.map(ArrivalResult::Promoted),
            // Each simulated VM has a disk.
            ArrivalStep::PromoteFolder => {}
            ArrivalStep::Resume(_) => {
                self.for_held_guards(vm, |guard| {
                    if !guard.is_arriving && guard.guest.epoch > migration.from.epoch {
                        release(guard);
                    }
                });
                return Ok(ArrivalResult::Resumed(None));
            }
            ArrivalStep::Report(report) => {
                if !self.runner.report(report).await {
                    return Err(io::Error::other("the cluster does not answer"));
                }
            }
        }
        Ok(ArrivalResult::Done)
    }

    /// Starts a paused copy of a guest in the folder of its replica.
    fn start_held_guest(&self, vm: VmId, migration: Migration, origin: Origin) {
        self.for_held_guards(vm, |guard| guard.has_ended |= guard.is_arriving);
        let protection = self
            .raft
            .read(|state| Some(state.availability.protections.get(&vm)?.number));
        self.world.with_fleet(|fleet| {
            let guest = Guest {
                vm,
                host: self.number,
                epoch: migration.from.epoch + 1,
                number: fleet.guards.len(),
            };
            let mut guard = Guard::new(guest, Enforcer::held(protection));
            guard.held_for = Some(migration.id);
            guard.is_arriving = true;
            fleet.oracle.arrives(guest.number, origin);
            fleet.guards.push(guard);
        });
    }

    /// Gives the arriving guest the final memory of the guest on the old node.
    fn load_guest(&self, vm: VmId, origin: Origin) -> io::Result<()> {
        let mut number = None;
        self.for_held_guards(vm, |guard| {
            if guard.is_arriving {
                number = Some(guard.guest.number);
            }
        });
        let number = number.ok_or_else(|| io::Error::other("the hypervisor has ended"))?;
        self.world
            .with_fleet(|fleet| fleet.oracle.arrives(number, origin));
        Ok(())
    }

    /// Moves the guest that waits in the folder of a replica to that of its VM. Returns false if there is none.
    pub(super) fn adopt_arriving_guest(&self, vm: VmId) -> bool {
        let present_migration = self
            .raft
            .read(|state| Some(state.moves.active.get(&vm)?.id));
        self.world.with_fleet(|fleet| {
            let mut has_guest = false;
            for guard in &mut fleet.guards {
                guard.has_ended |= guard.is_of(self.number, vm);
                if guard.is_arriving
                    && guard.is_held_on(self.number)
                    && guard.held_for == present_migration
                {
                    guard.is_arriving = false;
                    has_guest = true;
                }
            }
            has_guest
        })
    }
}
