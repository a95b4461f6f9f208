//! Carries out the work of a node on disks: snapshots, backups, volumes, replicas and migrations.
//!
//! The runner of `blixard-consensus` starts the steps, and `steps/` of `blixard-core` decides their order. This crate
//! moves the data.
//!
//! ```text
//! point/             snapshots, backups, restores, clones and exports
//! attachment/        serves snapshots and backups to guests as read-only disks
//! volume.rs          creates volumes, and takes them from guests
//! replica/           updates, serves, promotes and deletes replicas
//! migration/         both sides of the migration of a VM
//! pool/              watches the pools, and moves disks between them
//! queries.rs         questions to any node about its replicas, migrations and trash
//! server.rs          answers other nodes
//! wire/              the messages between nodes, and their streams
//! replica_files.rs   records and journals of replicas
//! segment.rs         the journals of a stream
//! confirmations.rs   the times at which idle replicas still had all writes
//! stamps.rs          reports the stamps of own disks, and describes all copies of a VM
//! space.rs           checks the free space before and during writes
//! context.rs         the parts of the node that all of these use
//! ```
//!
//! This crate is a part of `blixard-node`, which re-exports the items that other programs may rely on.

mod attachment;
mod confirmations;
mod context;
mod failure;
mod ids;
mod migration;
mod point;
mod pool;
mod queries;
mod replica;
mod replica_files;
mod segment;
mod server;
mod space;
mod stamps;
mod volume;
mod wire;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use blixard_consensus::runner::Repeat;
use blixard_core::steps::NodeStep;
use blixard_core::{DiskId, DiskStep, OperationId, State, VmId};
use blixard_runtime::tasks;
use blixard_transport::Handler;

pub use attachment::Attachments;
use context::Context;
pub use context::{Activity, Runner, StorageServices};
pub use failure::driver_error;
use migration::Migrations;
pub use point::{PointWorker, pacing};
pub use pool::PoolWorker;
pub use queries::Queries;
use replica::lossless::Streams;
use replica::{Receivers, ReplicaCopier, collect, discard, promote, salvage};
use server::Server;
pub use wire::Status;
#[doc(hidden)]
pub use wire::{reread_answer, reread_request};

/// The work of one node on disks. Clones share their state.
#[derive(Clone)]
pub struct Storage {
    context: Arc<Context>,
    /// Snapshots, backups and exports.
    pub points: PointWorker,
    /// Snapshots and backups that guests read.
    pub attachments: Attachments,
    /// The pools, and the relocation of disks between them.
    pub pools: PoolWorker,
    /// Questions to any node.
    pub queries: Queries,
    copier: ReplicaCopier,
    receivers: Receivers,
    streams: Streams,
    migrations: Migrations,
}

impl Storage {
    /// Connects the parts. They do nothing before the runner starts their steps.
    pub fn new(services: StorageServices) -> Self {
        let sockets = services.attachments.clone();
        let context = Arc::new(Context::new(services));
        let copier = ReplicaCopier::new(context.clone());
        let streams = Streams::new(context.clone());
        let receivers = Receivers::new(context.clone(), streams.clone());
        Self {
            points: PointWorker::new(context.clone()),
            attachments: Attachments::new(context.clone(), sockets),
            pools: PoolWorker::new(context.clone()),
            queries: Queries::new(context.clone(), receivers.clone()),
            migrations: Migrations::new(context.clone(), copier.clone()),
            copier,
            receivers,
            streams,
            context,
        }
    }

    /// Returns the handler of the protocol for replicas, migrations and the trash.
    pub fn handler(&self) -> Handler {
        let server = Server {
            context: self.context.clone(),
            queries: self.queries.clone(),
            receivers: self.receivers.clone(),
            streams: self.streams.clone(),
            departures: self.migrations.departures(),
        };
        blixard_transport::handler(move |connection| server.clone().serve(connection))
    }

    /// Cleans up after an earlier process of this node. Call this before the first step.
    pub async fn recover(&self) {
        // This comes first. QEMU answers no command about a point while a flush of its guest waits for the stream.
        self.streams.leave_earlier().await;
        self.points.end_points_of_earlier_process().await;
        let context = self.context.clone();
        let removed = tasks::blocking(move || context.files.remove_partial_journals()).await;
        if let Ok(Err(error)) = removed {
            tracing::warn!(%error, "cannot delete the incomplete journals of replicas");
        }
        let loaded = self
            .context
            .blocking(|context| context.confirmations.load());
        if let Err(error) = loaded.await {
            tracing::warn!(%error, "cannot read the ages of idle replicas; they count from their last sync");
        }
        self.migrations.note_unfinished().await;
        self.attachments.note_earlier();
    }

    /// Returns all steps of this node.
    pub fn tasks(&self, state: &State) -> BTreeSet<NodeStep> {
        self.receivers.forget_others(state);
        let mut steps = state.steps_of(self.context.me);
        steps.extend(self.streams.steps(state, &steps));
        steps.extend(self.migrations.steps(state));
        steps.extend(self.attachments.steps());
        steps
    }

    /// Makes an attempt at the job of a VM, after `failures` failed attempts.
    pub async fn attempt_job(
        &self,
        vm: VmId,
        id: OperationId,
        failures: u32,
    ) -> io::Result<Repeat> {
        self.points.attempt_job(vm, id, failures).await
    }

    /// Adds one job that the schedule of a VM asks for.
    pub async fn begin_due_job(&self) -> io::Result<Repeat> {
        let has_copy = |vm, node, id| self.receivers.has_snapshot(vm, node, id);
        self.points.begin_due_job(has_copy).await
    }

    /// Gives a disk of this node (not a replica) the stamp for its present use, and reports the stamp to the cluster.
    pub async fn update_stamp(&self, disk: DiskId) -> io::Result<Repeat> {
        stamps::update(&self.context, disk).await
    }

    /// Lets a VM with an RPO of zero go on if its stream has ended, and invites its replicas to a new stream.
    #[doc(hidden)]
    pub async fn attempt_lossless(&self, vm: VmId) -> io::Result<Repeat> {
        self.streams.attempt(vm).await
    }

    /// Lets all VMs with an RPO of zero go on without their replicas, because this node stops.
    #[doc(hidden)]
    pub async fn leave_streams(&self) {
        self.streams.leave_all().await;
    }

    /// Follows the migration or suspension of a VM to its end.
    pub async fn follow_migration(&self, vm: VmId) -> io::Result<Repeat> {
        self.migrations.follow(vm).await
    }

    #[doc(hidden)]
    #[deprecated(since = "0.5.0", note = "renamed to `follow_migration`")]
    pub async fn follow_move(&self, vm: VmId) -> io::Result<Repeat> {
        self.follow_migration(vm).await
    }

    #[doc(hidden)]
    #[deprecated(since = "0.5.0", note = "renamed to `attempt_disk_step`")]
    pub async fn attempt_duty(&self, step: DiskStep, failures: u32) -> io::Result<Repeat> {
        self.attempt_disk_step(step, failures).await
    }

    /// Makes an attempt at the work on a volume or replica, after `failures` failed attempts.
    pub async fn attempt_disk_step(&self, step: DiskStep, failures: u32) -> io::Result<Repeat> {
        let context = &self.context;
        let report = match step {
            DiskStep::Replicate(group) => return self.copier.update(group).await,
            DiskStep::Watch(group) => match self.receivers.watch(group).await {},
            DiskStep::Create(volume) => volume::create(context, volume).await?,
            DiskStep::Release(volume, vm) => volume::release(context, volume, vm).await?,
            DiskStep::Promote(group) => promote::attempt(context, group, failures).await?,
            DiskStep::Delete(disk) => discard::delete(context, disk).await?,
            DiskStep::Salvage(id) => salvage::salvage(context, id, failures).await?,
            DiskStep::Collect(id) => collect::collect(context, &self.points, id).await?,
            DiskStep::Vacate(id) => {
                salvage::vacate(context, id).await?;
                None
            }
            _ => return Err(io::Error::other("this node does not know the work")),
        };
        if let Some(report) = report {
            // The state lists the step until it has this report.
            context.runner.report(report).await;
        }
        Ok(Repeat::Later)
    }

    /// Moves the folders for which the state has no use to the trash. Never returns.
    pub async fn discard_strays(self) {
        discard::discard_strays(self.context).await;
    }

    /// Keeps the replicas of idle guests and of disks at rest young. Never returns.
    #[doc(hidden)]
    pub async fn check_idle_replicas(self) {
        self.copier.idle.run().await;
    }

    /// Sets what this node answers when another asks whether it is handing its VMs over.
    #[doc(hidden)]
    pub fn set_handing_over(&self, is_handing_over: bool) {
        let flag = &self.context.is_handing_over;
        flag.store(is_handing_over, std::sync::atomic::Ordering::Relaxed);
    }

    /// Waits until the in-sync replicas of a VM on nodes that answer have a point from after this call.
    pub async fn refresh_replicas(&self, vm: VmId) {
        self.receivers.refresh(vm).await;
    }
}
