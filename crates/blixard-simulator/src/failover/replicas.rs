//! Carries out the duties that the product lists for disks. The content of a disk is the time of its point.

use std::sync::Arc;
use std::time::Duration;

use blixard_core::{
    Change, CopyAge, DiskDuty, DiskId, LocalVm, LocalVmState, MoveChange, NodeId, PointId, State,
    StorageReport, VmId,
};

use crate::fleet::Copy;
use crate::member::Raft;
use crate::node::propose_once;
use crate::planted::Planted;
use crate::runtime::{self, wall_clock};
use crate::world::{World, exited, id, within};

const ROUND_WAIT: Duration = Duration::from_millis(300);
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) fn with_copy<T>(
    world: &World,
    number: u64,
    vm: VmId,
    act: impl FnOnce(&mut Copy) -> T,
) -> T {
    world.with_fleet(|fleet| act(fleet.host(number).replicas.entry(vm).or_default()))
}

/// Asks a node for the point of its replica.
pub(super) async fn copy_age(
    world: Arc<World>,
    from: u64,
    node: NodeId,
    vm: VmId,
) -> Option<CopyAge> {
    let there = world.clone();
    let read = move |_| async move {
        let at = with_copy(&there, node.0, vm, |copy| copy.confirmed)?;
        Some(CopyAge::new(at, wall_clock().since_ms(at)))
    };
    within(ANSWER_TIMEOUT, world.ask(from, node.0, read))
        .await
        .ok()?
}

fn has_disk(world: &World, state: &State, vm: VmId) -> bool {
    let Some(at) = state.vms.get(&vm).and_then(|vm| vm.placement) else {
        return false;
    };
    world.with_host(at.node.0, |host| {
        host.guests
            .vms
            .get(&vm)
            .is_some_and(|found| found.epoch == at.epoch)
    })
}

/// Never returns.
pub(super) async fn run(world: Arc<World>, raft: Raft, number: u64) {
    while raft.barrier().await.is_err() {}
    let worker = Worker {
        world: &world,
        raft: &raft,
        number,
    };
    loop {
        let duties = raft.read(|state| state.disk_duties(id(number)));
        futures::future::join_all(duties.into_iter().map(|duty| worker.carry_out(duty))).await;
        runtime::sleep(ROUND_WAIT).await;
    }
}

pub(super) struct Worker<'a> {
    pub(super) world: &'a World,
    pub(super) raft: &'a Raft,
    pub(super) number: u64,
}

impl Worker<'_> {
    async fn carry_out(&self, duty: DiskDuty) {
        let report = match duty {
            DiskDuty::Replicate(disk) => self.replicate(disk).await,
            DiskDuty::Promote(disk) => self.raft.read(|state| self.promote(state, disk)),
            DiskDuty::Delete(disk) => self.raft.read(|state| self.delete(state, disk)),
            DiskDuty::Salvage(failover) => self.raft.read(|state| {
                let salvage = state.storage.salvages.get(&failover)?;
                self.remove_old_disk(salvage.vm, salvage.at.epoch)
                    .then_some(StorageReport::Salvaged(failover, None))
            }),
            DiskDuty::Vacate(id) => return self.vacate(id).await,
            _ => None,
        };
        if let Some(report) = report {
            propose_once(
                self.raft,
                Change::ReportStorage {
                    node: id(self.number),
                    report,
                },
            )
            .await;
        }
    }

    /// Gets a point. Returns the report that the state still lacks.
    pub(super) async fn replicate(&self, disk: DiskId) -> Option<StorageReport> {
        let &Self {
            world,
            raft,
            number,
        } = self;
        let vm = disk.owning_vm();
        let asked_at = Some(wall_clock());
        let source = raft.read(|state| state.disk_group(disk)?.node)?;
        let ask = world.ask(number, source.0, |raft| async move { raft });
        let there = within(ANSWER_TIMEOUT, ask).await.ok()?;
        there.read(|state| {
            state
                .disk_group(disk)?
                .node
                .filter(|node| *node == source && has_disk(world, state, vm))
        })?;

        let has_lost_point = with_copy(world, number, vm, |copy| {
            let has_lost_point = copy.written < copy.confirmed;
            copy.flushed = copy.written;
            copy.written = copy.written.max(asked_at);
            has_lost_point
        });
        if has_lost_point {
            world.with_oracle(|oracle| {
                oracle.violation(format!(
                    "host {number} has lost a point that it had confirmed"
                ))
            });
        }
        if !world.is_planted(Planted::ConfirmedBeforeFlush) {
            runtime::sleep(world.rng.millis(1, 50)).await;
            // The product's lock keeps a deletion from meeting the point of a move.
            with_copy(world, number, vm, |copy| {
                (copy.written == asked_at).then(|| copy.flushed = asked_at)
            })?;
        }
        with_copy(world, number, vm, |copy| copy.confirmed = asked_at);

        let is_listed = raft.read(|state| {
            state
                .replica(disk, id(number))
                .is_some_and(|it| it.is_whole())
        });
        (!is_listed).then(|| StorageReport::Copied {
            disks: vec![disk],
            is_whole: true,
        })
    }

    pub(super) fn promote(&self, state: &State, disk: DiskId) -> Option<StorageReport> {
        let vm = state.vm_with_disk(disk)?;
        let promotion = state.storage.promotions.get(&disk)?;
        if !has_disk(self.world, state, vm.id) {
            self.remove_old_disk(vm.id, vm.epoch - 1).then_some(())?;
            let copy = self
                .world
                .with_fleet(|fleet| fleet.host(self.number).replicas.remove(&vm.id));
            if copy.is_none_or(|copy| copy.written.is_none() || copy.written < copy.confirmed) {
                let text = format!(
                    "{} has failed over to host {}, which lacks its point",
                    vm.name, self.number
                );
                self.world.with_oracle(|oracle| oracle.violation(text));
            }
            let is_move = state.moves.active.contains_key(&vm.id);
            let state = exited("it has not run here", true, wall_clock());
            let found = LocalVm {
                epoch: vm.epoch,
                run: vm.desired.run,
                restarts: 0,
                state,
                for_ms: 0,
            };
            self.world
                .with_host(self.number, |host| host.guests.vms.insert(vm.id, found));
            self.world
                .with_oracle(|oracle| oracle.tally.failovers += u64::from(!is_move));
        }
        Some(StorageReport::Promoted {
            id: promotion.id,
            snapshots: Vec::new(),
            login: None,
        })
    }

    async fn vacate(&self, id: PointId) {
        let Some(left) = self
            .raft
            .read(|state| state.moves.departures.get(&id).cloned())
        else {
            return;
        };
        if self.remove_old_disk(left.vm, left.at.epoch) {
            let at = left.point.map(|_| wall_clock());
            with_copy(self.world, self.number, left.vm, |copy| {
                *copy = Copy {
                    written: at,
                    flushed: at,
                    confirmed: at,
                }
            });
            propose_once(self.raft, Change::Move(MoveChange::Vacated(id))).await;
        }
    }

    fn delete(&self, state: &State, disk: DiskId) -> Option<StorageReport> {
        let order = state.replica(disk, id(self.number))?;
        let vm = disk.owning_vm();
        self.world
            .with_fleet(|fleet| fleet.host(self.number).replicas.remove(&vm));
        if state
            .storage
            .promotions
            .get(&disk)
            .is_some_and(|promotion| promotion.node == id(self.number))
        {
            let text = format!(
                "host {} has deleted the newest disk of vm {}",
                self.number,
                vm.short()
            );
            self.world.with_oracle(|oracle| oracle.violation(text));
        }
        Some(StorageReport::Deleted(disk, order))
    }

    /// Removes the disk of a placement up to this epoch. Returns false while its guest runs.
    fn remove_old_disk(&self, vm: VmId, epoch: u64) -> bool {
        self.world.with_host(self.number, |host| {
            let is_old = |id: &VmId, found: &LocalVm| *id == vm && found.epoch <= epoch;
            host.guests.vms.retain(|id, it| {
                !is_old(id, it) || matches!(it.state, LocalVmState::Running { .. })
            });
            !host.guests.vms.iter().any(|(id, found)| is_old(id, found))
        })
    }
}
