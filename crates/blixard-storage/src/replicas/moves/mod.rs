//! Carries out this node's part in the moves of VMs.
//!
//! ```text
//! mod.rs         follows each move to its end, and removes what it has left
//! arrival.rs     the new node: copies the disks, commits the move, and takes the VM over
//! memory.rs      the new node: receives a running guest
//! departure.rs   the old node: sends the guest, and turns its disks into a replica
//! blocks.rs      compresses the memory on its way
//! ```
//!
//! Neither node ends its paused guest, or resumes it, before it has applied the end of the move.

mod arrival;
mod blocks;
mod departure;
mod memory;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use blixard_api::MoveProgress;
use blixard_core::limits::EVENT_REASON_BYTES_MAX;
use blixard_core::{
    Actor, Change, Command, DiskId, Migration, MoveChange, MoveStep, Outcome, PointId, State, VmId,
};
use blixard_hypervisor::{GuestError, Migrator};
use blixard_runtime::{backoff, clock, tasks};
use tokio::task::JoinSet;

use super::{LOOK_WAIT_MIN, RETRY_WAITS, Replicas};
use crate::points::driver_error;

/// Time for which the other node of a move may not answer, as during its restart, and the interval at which it is asked.
const SILENCE_MAX: Duration = Duration::from_secs(20);
const ASK_EVERY: Duration = Duration::from_secs(1);

/// What this process knows of its moves.
#[derive(Default)]
pub(super) struct Sides {
    arriving: Mutex<BTreeMap<VmId, MoveProgress>>,
    leaving: Mutex<BTreeMap<VmId, departure::Leaving>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn cancellation(reason: impl ToString) -> MoveStep {
    let reason = reason.to_string().replace(char::is_control, " ");
    MoveStep::Cancel(reason[..reason.floor_char_boundary(EVENT_REASON_BYTES_MAX)].to_owned())
}

impl Replicas {
    /// Follows the moves and the suspended guests of this node. Never returns.
    pub async fn run_moves(self) {
        while self.inner.raft.barrier().await.is_err() {
            tokio::time::sleep(LOOK_WAIT_MIN).await;
        }
        let left = self
            .with_migrator(|migrator| Ok(migrator.unfinished()?))
            .await
            .unwrap_or_default();
        let mut due: Vec<VmId> = left.iter().filter_map(|vm| vm.parse().ok()).collect();

        let mut applied = self.inner.raft.watch();
        let mut followed = BTreeSet::new();
        let mut tasks = JoinSet::new();
        loop {
            applied.notice();
            self.inner.raft.read(|state| {
                let all = state
                    .moves
                    .active
                    .keys()
                    .chain(state.moves.suspended.keys());
                due.extend(all.filter(|vm| {
                    self.own_move(state, **vm).is_some() || self.is_suspended_here(state, **vm)
                }));
            });
            for vm in due.drain(..).filter(|vm| followed.insert(*vm)) {
                tasks.spawn(self.clone().follow(vm));
            }
            tokio::select! {
                () = applied.changed() => {}
                Some(ended) = tasks.join_next() => { followed.remove(&ended.expect("the task of a move does not panic")); }
            }
        }
    }

    fn own_move(&self, state: &State, vm: VmId) -> Option<Migration> {
        let me = self.inner.me;
        state
            .moves
            .active
            .get(&vm)
            .copied()
            .filter(|it| it.to == me || it.from.node == me && !it.is_committed())
    }

    fn epoch_here(&self, state: &State, vm: VmId) -> Option<u64> {
        Some(
            state
                .vms
                .get(&vm)?
                .placement
                .filter(|at| at.node == self.inner.me)?
                .epoch,
        )
    }

    fn is_suspended_here(&self, state: &State, vm: VmId) -> bool {
        state.moves.suspended.contains_key(&vm) && self.epoch_here(state, vm).is_some()
    }

    /// Follows one move of a VM, or its suspension, and cleans up after it.
    async fn follow(self, vm: VmId) -> VmId {
        match self.inner.raft.read(|state| self.own_move(state, vm)) {
            Some(migration) => {
                let ended = self.until(|state| {
                    self.own_move(state, vm)
                        .is_none_or(|it| it.id != migration.id)
                });
                tokio::select! {
                    () = ended => {}
                    () = self.arrive(vm, migration), if migration.to == self.inner.me => {}
                    () = self.watch_departure(vm, migration), if migration.to != self.inner.me => {}
                }
            }
            None => self.until(|state| !self.is_suspended_here(state, vm)).await,
        }

        for tries in 1.. {
            let Err(error) = self.clean_up(vm).await else {
                break;
            };
            if tries == 1 {
                tracing::warn!(%vm, %error, "cannot clean up after a move; retrying");
            }
            tokio::time::sleep(backoff::after(tries, RETRY_WAITS.0, RETRY_WAITS.1)).await;
        }
        vm
    }

    /// Ends a guest that has not arrived, resumes one that has not left, and deletes saved memory that no start needs.
    async fn clean_up(&self, vm: VmId) -> io::Result<()> {
        lock(&self.inner.sides.arriving).remove(&vm);
        let sends_another = || {
            let active = self.inner.raft.read(|state| self.own_move(state, vm));
            let mut leaving = lock(&self.inner.sides.leaving);
            leaving.retain(|of, it| *of != vm || active.is_some_and(|active| active.id == it.id));
            leaving.contains_key(&vm)
        };
        // This closes the stream, for which a request with the lock may be waiting.
        sends_another();

        let _locks = self.lock(&[DiskId::of_vm(vm)]).await;
        let (epoch, needs_memory) = self.inner.raft.read(|state| {
            let should_run = state.vms.get(&vm).is_some_and(|vm| vm.should_run());
            (
                self.epoch_here(state, vm),
                should_run || state.moves.suspended.contains_key(&vm),
            )
        });
        let epoch = epoch.filter(|_| !sends_another());
        let id = vm.to_string();
        self.with_migrator(move |migrator| {
            migrator.abandon(&id)?;
            epoch.map(|epoch| migrator.stay(&id, epoch)).transpose()?;
            Ok(if needs_memory {
                Ok(())
            } else {
                migrator.discard_memory(&id)
            }?)
        })
        .await
    }

    /// Waits until the state has a property.
    async fn until(&self, holds: impl Fn(&State) -> bool) {
        let mut applied = self.inner.raft.watch();
        loop {
            applied.notice();
            if self.inner.raft.read(&holds) {
                return;
            }
            applied.changed().await;
        }
    }

    async fn with_migrator<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Migrator) -> Result<T, GuestError> + Send + 'static,
    ) -> io::Result<T> {
        let driver = self.inner.files.driver.clone();
        tasks::blocking(move || work(driver.migrator()))
            .await?
            .map_err(driver_error)
    }

    /// Returns the cluster's answer, if there is one.
    async fn propose_move(&self, change: MoveChange) -> Option<Outcome> {
        let command = Command {
            request: None,
            at: clock::now(),
            by: Actor::Node(self.inner.me),
            change: Change::Move(change),
        };
        self.inner.raft.propose(&command).await.ok()
    }

    /// Proposes a step until the cluster has answered.
    async fn take_step(&self, vm: VmId, id: PointId, step: MoveStep) -> Outcome {
        loop {
            match self
                .propose_move(MoveChange::Step(vm, id, step.clone()))
                .await
            {
                Some(outcome) => return outcome,
                None => tokio::time::sleep(LOOK_WAIT_MIN).await,
            }
        }
    }
}
