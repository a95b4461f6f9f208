//! Carries out this node's part in the migrations of VMs.
//!
//! ```text
//! mod.rs           follows each migration to its end, and removes what it has left
//! arrival.rs       the new node: copies the disks, and takes the VM over
//! memory.rs        the new node: receives a running guest
//! convergence.rs   judges whether the copy of the guest's memory will end
//! departure.rs     the old node: sends the guest
//! blocks.rs        compresses the memory on its way
//! ```

mod arrival;
mod blocks;
mod convergence;
mod departure;
mod memory;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use blixard_consensus::runner::Repeat;
use blixard_core::steps::{FollowedMigrations, MigrationRole, NodeStep};
use blixard_core::{DiskId, OperationId, State, VmId};
use parking_lot::{Mutex, MutexGuard};

use crate::context::Context;
use crate::replica::ReplicaCopier;
pub(crate) use departure::Departures;

/// The migrations of one node. Clones share their state.
#[derive(Clone)]
pub(crate) struct Migrations {
    context: Arc<Context>,
    copier: ReplicaCopier,
    departures: Departures,
    followed: Arc<Mutex<FollowedMigrations>>,
}

impl Migrations {
    pub(crate) fn new(context: Arc<Context>, copier: ReplicaCopier) -> Self {
        let followed = Arc::<Mutex<FollowedMigrations>>::default();
        Self {
            departures: Departures::new(context.clone(), followed.clone()),
            context,
            copier,
            followed,
        }
    }

    pub(crate) fn departures(&self) -> Departures {
        self.departures.clone()
    }

    fn followed(&self) -> MutexGuard<'_, FollowedMigrations> {
        self.followed.lock()
    }

    /// Follows the VMs that an earlier process was sending or receiving, or that have saved memory.
    pub(crate) async fn note_unfinished(&self) {
        let unfinished = self
            .context
            .with_migrator(|migrator| Ok(migrator.unfinished()?));
        for name in unfinished.await.unwrap_or_default() {
            if let Ok(vm) = name.parse() {
                self.followed().note(vm);
            }
        }
    }

    pub(crate) fn steps(&self, state: &State) -> Vec<NodeStep> {
        self.followed().tasks(state, self.context.me).collect()
    }

    /// Follows one migration of a VM, or its suspension, and cleans up after it.
    pub(crate) async fn follow(&self, vm: VmId) -> io::Result<Repeat> {
        let Context {
            raft, runner, me, ..
        } = &*self.context;

        match raft.read(|state| self.followed().next_role(state, vm, *me)) {
            Some(MigrationRole::NewNode(migration)) => tokio::select! {
                () = self.await_end(vm, migration.id.into()) => {}
                () = arrival::arrive(&self.context, &self.copier, vm, migration) => {}
            },
            Some(MigrationRole::OldNode(migration)) => tokio::select! {
                () = self.await_end(vm, migration.id.into()) => {}
                () = self.departures.watch(vm, migration) => {}
            },
            Some(role @ MigrationRole::Suspended) => {
                runner
                    .until(|state| state.move_role(vm, *me) != Some(role))
                    .await
            }
            None => {}
        }

        runner.show(NodeStep::Moves(vm), |activity| *activity = None);
        self.followed().begin_clean_up(vm);
        self.clean_up(vm).await?;
        if self.followed().end_clean_up(vm) {
            return Ok(Repeat::After(Duration::ZERO));
        }
        runner.wake();
        Ok(Repeat::Later)
    }

    /// Waits until this node no longer takes part in a migration.
    async fn await_end(&self, vm: VmId, id: OperationId) {
        let Context { runner, me, .. } = &*self.context;
        runner
            .until(|state| !state.takes_part_in(vm, id, *me))
            .await;
    }

    /// Ends a guest that has not arrived, resumes a guest that has not left, and deletes saved memory that no start
    /// needs.
    async fn clean_up(&self, vm: VmId) -> io::Result<()> {
        let context = &self.context;
        // A request of the new node may hold the lock while it waits for the memory stream, so the stream is closed
        // first. The second call covers a stream that was opened during the wait for the lock.
        self.departures.close_ended_stream(vm);
        let _locks = context.lock(&[DiskId::of_vm(vm)]).await;
        let sending = self.departures.close_ended_stream(vm);
        let plan = context
            .raft
            .read(|state| state.plan_clean_up(vm, context.me, sending));

        let name = vm.to_string();
        context
            .with_migrator(move |migrator| {
                migrator.abandon(&name)?;
                if let Some(epoch) = plan.resumed_epoch {
                    migrator.stay(&name, epoch)?;
                }
                if plan.discards_memory {
                    migrator.discard_memory(&name)?;
                }
                Ok(())
            })
            .await
    }
}
