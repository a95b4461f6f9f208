//! Requests moves, and takes their steps in the order of the product. Apply, the agent's plan and the guards are the
//! product's.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blixard_core::{
    Change, DiskId, Enforcer, LocalVmState, Migration, MoveChange, MoveStage, MoveStep, PointId,
    State, VmId,
};
use openraft::AsyncRuntime;
use openraft_rt_sim::SimRuntime;

use super::replicas::{Worker, with_copy};
use crate::clients::{any_node, client_command, write};
use crate::fleet::{Guard, Guest, true_ms};
use crate::member::Raft;
use crate::node::{OUTSIDE, propose_once};
use crate::planted::Planted;
use crate::runtime::{self, wall_clock};
use crate::world::{World, id, within};

const LOOK_EVERY: Duration = Duration::from_millis(100);
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// Times after which the old node cancels a move: with a held guest, and at all.
const HELD_MS_MAX: u64 = 2_000;
const MOVE_MS_MAX: u64 = 20_000;

/// Moves would only delay the search for other planted bugs.
pub(super) fn are_wanted(world: &World) -> bool {
    world
        .planted
        .is_none_or(|bug| bug == Planted::ResumeWithoutCancel)
}

/// Begins and cancels moves of the VMs up to this number, until the faults end.
pub(super) async fn request(world: Arc<World>, vms: u8) {
    while !world.faults_ended() {
        SimRuntime::sleep(world.rng.millis(200, 2_500)).await;
        let vm = super::vm_id(world.rng.between(1, vms.into()) as u8);
        let node = any_node(&world);
        let new_id = PointId(world.rng.between(0, u64::MAX - 1).to_be_bytes());
        let is_live = world.rng.percent(80);
        let plan = |state: &State| match state.moves.active.get(&vm) {
            Some(active) => Some(MoveChange::Step(
                vm,
                active.id,
                MoveStep::Cancel("a user has asked".to_owned()),
            )),
            None => Some(MoveChange::Begin(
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

/// Never returns.
pub(super) async fn run(world: Arc<World>, raft: Raft, number: u64) {
    while raft.barrier().await.is_err() {}
    let side = Side {
        world: &world,
        raft: &raft,
        number,
    };
    futures::future::join(side.arrivals(), side.departures()).await;
}

struct Side<'a> {
    world: &'a Arc<World>,
    raft: &'a Raft,
    number: u64,
}

fn release(guard: &mut Guard) {
    guard.enforcer.end_hold();
    guard.held_for = None;
    guard.is_arriving = false;
    guard.look_ms = Some(0);
}

impl Side<'_> {
    fn moves(&self, is_own: impl Fn(&Migration) -> bool) -> Vec<(VmId, Migration)> {
        self.raft.read(|state| {
            state
                .moves
                .active
                .iter()
                .filter(|(_, it)| is_own(it))
                .map(|(vm, it)| (*vm, *it))
                .collect()
        })
    }

    fn with_held<T>(&self, act: impl FnOnce(&mut dyn Iterator<Item = &mut Guard>) -> T) -> T {
        let is_held =
            |it: &&mut Guard| !it.has_ended && it.of_original.is_none() && it.held_for.is_some();
        self.world.with_fleet(|fleet| {
            act(&mut fleet
                .guards
                .iter_mut()
                .filter(is_held)
                .filter(|it| it.guest.host == self.number))
        })
    }

    async fn step(&self, vm: VmId, migration: Migration, step: MoveStep) {
        propose_once(
            self.raft,
            Change::Move(MoveChange::Step(vm, migration.id, step)),
        )
        .await;
    }

    async fn departures(&self) {
        let mut deadlines = BTreeMap::new();
        loop {
            runtime::sleep(LOOK_EVERY).await;
            self.raft.read(|state| {
                self.with_held(|held| held.for_each(|guard| self.clean_up(state, guard)))
            });
            for (vm, migration) in
                self.moves(|it| it.from.node == id(self.number) && !it.is_committed())
            {
                let is_held = self.with_held(|held| {
                    held.filter_map(|it| it.held_for)
                        .any(|id| id == migration.id)
                });
                let limit_ms = true_ms() + if is_held { HELD_MS_MAX } else { MOVE_MS_MAX };
                let deadline_ms = deadlines.entry(migration.id).or_insert(limit_ms);
                *deadline_ms = limit_ms.min(*deadline_ms);
                if true_ms() < *deadline_ms {
                    continue;
                }
                if !is_held || !self.world.is_planted(Planted::ResumeWithoutCancel) {
                    self.step(
                        vm,
                        migration,
                        MoveStep::Cancel("the new node is late".to_owned()),
                    )
                    .await;
                } else if self.raft.barrier().await.is_ok()
                    && !self.moves(|it| *it == migration).is_empty()
                {
                    self.with_held(|held| {
                        held.filter(|it| it.held_for == Some(migration.id))
                            .for_each(release)
                    });
                }
            }
        }
    }

    /// Ends a guest that has not arrived, and resumes one that has not left.
    fn clean_up(&self, state: &State, guard: &mut Guard) {
        let Guest { vm, epoch, .. } = guard.guest;
        let at = state
            .vms
            .get(&vm)
            .and_then(|vm| vm.placement)
            .map(|at| (at.node.0, at.epoch));
        match guard.held_for.and_then(|id| state.migration(vm, id)) {
            None if guard.is_arriving => guard.has_ended = true,
            None if at == Some((self.number, epoch)) => release(guard),
            _ => {}
        }
    }

    async fn arrivals(&self) {
        loop {
            runtime::sleep(LOOK_EVERY).await;
            let own = self.moves(|it| it.to == id(self.number));
            futures::future::join_all(
                own.into_iter()
                    .map(|(vm, migration)| self.arrive(vm, migration)),
            )
            .await;
        }
    }

    /// Takes the next step of a move to this node.
    async fn arrive(&self, vm: VmId, migration: Migration) -> Option<()> {
        let disk = DiskId::of_vm(vm);
        let worker = Worker {
            world: self.world,
            raft: self.raft,
            number: self.number,
        };
        let report = |report| {
            propose_once(
                self.raft,
                Change::ReportStorage {
                    node: id(self.number),
                    report,
                },
            )
        };
        if migration.is_committed() {
            if let Some(promoted) = self.raft.read(|state| worker.promote(state, disk)) {
                self.take_over(vm, migration);
                report(promoted).await;
            } else if self
                .raft
                .read(|state| !state.storage.promotions.contains_key(&disk))
            {
                self.step(vm, migration, MoveStep::Arrived(None)).await;
                let has_ended = self
                    .raft
                    .read(|state| state.migration(vm, migration.id).is_none());
                self.world
                    .with_oracle(|oracle| oracle.tally.moves += u64::from(has_ended));
            }
            return None;
        }

        let begun = Some(wall_clock());
        self.raft.read(|state| {
            state
                .images
                .get(&state.vms.get(&vm)?.image())?
                .holders
                .get(&migration.to)
                .copied()
        })?;
        if let Some(copied) = worker.replicate(disk).await {
            report(copied).await;
            return None;
        }
        with_copy(self.world, self.number, vm, |copy| copy.confirmed >= begun).then_some(())?;
        match (migration.stage, migration.is_live) {
            (MoveStage::Copying, true) => self.receive(vm, migration).await?,
            (MoveStage::Copying, false) => {
                self.step(vm, migration, MoveStep::ShutDown).await;
                return None;
            }
            (stage, _) => (stage == MoveStage::Stopped).then_some(())?,
        }
        // Some commits meet the cancellation by the old node.
        runtime::sleep(self.world.rng.millis(
            0,
            if self.world.rng.percent(30) {
                2 * HELD_MS_MAX
            } else {
                50
            },
        ))
        .await;
        let commit = MoveStep::Commit {
            disks: vec![disk],
            point: Some((migration.id, wall_clock())),
        };
        self.step(vm, migration, commit).await;
        None
    }

    /// Has the old node hold its guest, and starts a held copy of it.
    async fn receive(&self, vm: VmId, migration: Migration) -> Option<()> {
        if self.with_held(|held| {
            held.filter_map(|it| it.held_for)
                .any(|id| id == migration.id)
        }) {
            return Some(());
        }
        let world = self.world.clone();
        let from = migration.from;
        let hold = move |raft: Raft| async move {
            raft.read(|state| {
                state
                    .migration(vm, migration.id)
                    .filter(|it| !it.is_committed())
            })?;
            let holder = crate::guards::holder(&world, from.node.0);
            raft.read(|state| state.check_handover(vm, holder)).ok()?;
            world.with_fleet(|fleet| {
                let is_stopped = true_ms() < fleet.host(from.node.0).guards_stopped_until_ms;
                let guard = fleet
                    .guards
                    .iter_mut()
                    .find(|it| it.is_of(from.node.0, vm) && !is_stopped)?;
                guard.enforcer.hold();
                guard.held_for = Some(migration.id);
                guard.executes = false;
                Some((
                    guard.guest.number,
                    fleet.oracle.steps_of(guard.guest.number),
                ))
            })
        };
        let origin = within(
            ANSWER_TIMEOUT,
            self.world.ask(self.number, from.node.0, hold),
        )
        .await
        .ok()??;
        let protection = self
            .raft
            .read(|state| Some(state.availability.protections.get(&vm)?.number));
        self.world.with_fleet(|fleet| {
            let guest = Guest {
                vm,
                host: self.number,
                epoch: from.epoch + 1,
                number: fleet.guards.len(),
            };
            let guard = Guard::new(guest, Enforcer::held(protection));
            fleet.oracle.arrives(guest.number, origin);
            fleet.guards.push(Guard {
                held_for: Some(migration.id),
                is_arriving: true,
                ..guard
            });
        });
        Some(())
    }

    /// Lets the guest of a promoted disk continue, unless the host has lost it.
    fn take_over(&self, vm: VmId, migration: Migration) {
        let has_guest = self.world.with_fleet(|fleet| {
            let is_awaited =
                |it: &Guard| it.is_arriving && !it.has_ended && it.held_for == Some(migration.id);
            let position = fleet.guards.iter().position(is_awaited)?;
            fleet
                .guards
                .iter_mut()
                .for_each(|it| it.has_ended |= it.is_of(self.number, vm));
            release(&mut fleet.guards[position]);
            Some(())
        });
        self.world.with_host(self.number, |host| {
            if let Some(found) = has_guest.and(host.guests.vms.get_mut(&vm)) {
                found.state = LocalVmState::Running {
                    stopping: false,
                    since: wall_clock(),
                };
            }
        });
    }
}
