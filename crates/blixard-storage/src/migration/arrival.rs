//! The new node of a migration: carries out the steps of [`Arrival`].

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_agent::trash::Disposal;
use blixard_api::{MigrationActivity, MigrationProgress, TrashReason};
use blixard_consensus::AppliedWatch;
use blixard_core::steps::{Arrival, ArrivalResult, ArrivalStep, NodeStep};
use blixard_core::{DiskId, Migration, PointMark, VmId};
use blixard_hypervisor::{Departure, GuestError, Place};

use super::convergence::Convergence;
use super::memory::{ANSWER_TIMEOUT, IncomingGuest, describe_guest};
use crate::context::{Activity, Context};
use crate::failure::driver_error;
use crate::point::replica_receiver;
use crate::replica::{ReplicaCopier, promote};
use crate::wire::Request;

/// Interval at which the old node is asked whether it is alive.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// Least time between two points while the memory is copied.
const POINT_EVERY: Duration = Duration::from_millis(500);

/// One migration to this node.
#[derive(Clone, Copy)]
struct NewNode<'a> {
    context: &'a Arc<Context>,
    copier: &'a ReplicaCopier,
    vm: VmId,
    migration: Migration,
}

/// State that the steps of a migration share.
struct ArrivalState {
    applied: AppliedWatch,
    guest: Option<IncomingGuest>,
    paused_at: Option<Instant>,
}

impl ArrivalState {
    fn guest(&mut self) -> &mut IncomingGuest {
        self.guest
            .as_mut()
            .expect("an earlier step receives the guest")
    }
}

/// Takes the steps of a migration until it has ended.
pub(super) async fn arrive(
    context: &Arc<Context>,
    copier: &ReplicaCopier,
    vm: VmId,
    migration: Migration,
) {
    let node = NewNode {
        context,
        copier,
        vm,
        migration,
    };
    let mut shared = ArrivalState {
        applied: context.raft.watch(),
        guest: None,
        paused_at: None,
    };
    let mut arrival = Arrival::new(vm, migration);
    let mut silence = std::pin::pin!(node.await_silence());
    let mut has_warned = false;
    node.show(MigrationActivity::Disks);

    loop {
        shared.applied.notice();
        let step = context
            .raft
            .read(|state| arrival.next(state, context.runner.now_ms()));
        if step == ArrivalStep::CleanUp {
            return;
        }
        // Dropping the `IncomingGuest` ends the memory stream from the old node.
        if !arrival.needs_old_node() {
            shared.guest = None;
        }

        let is_proposal = matches!(step, ArrivalStep::Propose(_));
        let result = tokio::select! {
            result = node.take(step, &mut shared) => result,
            () = &mut silence, if arrival.needs_old_node() => {
                arrival.give_up();
                continue;
            }
        };
        // Only failures after the old node's part are shown as warnings, because those steps are retried. A failure
        // before that cancels the migration, and is shown as its result.
        if let Err(error) = &result
            && !is_proposal
            && !arrival.needs_old_node()
        {
            if !has_warned {
                has_warned = true;
                tracing::warn!(%vm, %error, "cannot take a VM over; retrying");
            }
            node.change_progress(|progress| progress.warning = Some(error.to_string()));
        }

        let result = result.unwrap_or_else(|error| ArrivalResult::Failed {
            reason: error.to_string(),
            is_lasting: error.kind() == io::ErrorKind::StorageFull,
        });
        arrival.record(result, context.runner.now_ms());
    }
}

impl NewNode<'_> {
    async fn take(self, step: ArrivalStep, shared: &mut ArrivalState) -> io::Result<ArrivalResult> {
        let Self {
            context,
            copier,
            vm,
            migration,
        } = self;
        match step {
            ArrivalStep::AwaitImage => {
                self.show(MigrationActivity::Image);
                shared.applied.changed().await;
            }
            ArrivalStep::AwaitShutdown => {
                self.show(MigrationActivity::Shutdown);
                shared.applied.changed().await;
            }
            ArrivalStep::AwaitState | ArrivalStep::CleanUp => shared.applied.changed().await,
            ArrivalStep::Sleep(ms) => tokio::time::sleep(Duration::from_millis(ms)).await,
            ArrivalStep::CheckGuest => drop(describe_guest(context, vm, migration).await?),
            ArrivalStep::CopyDisks(source) => {
                self.show(MigrationActivity::Disks);
                let point = copier.copy_once(&source).await?;
                let has_snapshots = copier.has_snapshots(&source).await?;
                return Ok(ArrivalResult::Copied {
                    point,
                    has_snapshots,
                });
            }
            ArrivalStep::ReceiveGuest => {
                shared.guest = Some(IncomingGuest::receive(context, vm, migration).await?)
            }
            ArrivalStep::AwaitPause => shared.guest().during(self.await_pause()).await?,
            ArrivalStep::CopyLastWrites(source) => {
                let point = shared
                    .guest()
                    .during(copier.copy_last_writes(*source))
                    .await?;
                return Ok(ArrivalResult::Copied {
                    point,
                    has_snapshots: true,
                });
            }
            ArrivalStep::HoldGuest => shared.paused_at = Some(shared.guest().complete().await?),
            ArrivalStep::Propose(step) => {
                let outcome = context
                    .runner
                    .take_step(vm, migration.id.into(), step)
                    .await;
                outcome.map_err(io::Error::other)?;
            }
            ArrivalStep::Promote => {
                self.show(MigrationActivity::Switchover);
                let promoted = promote::promote(context, DiskId::of_vm(vm)).await?;
                return Ok(ArrivalResult::Promoted(promoted));
            }
            ArrivalStep::PromoteFolder => self.promote_folder().await?,
            ArrivalStep::Resume(mark) => {
                self.resume(mark).await?;
                let pause_ms = shared.paused_at.map(|at| at.elapsed().as_millis() as u64);
                return Ok(ArrivalResult::Resumed(pause_ms));
            }
            ArrivalStep::Report(report) => {
                if !context.runner.report(report).await {
                    return Err(io::Error::other("the cluster does not answer"));
                }
            }
        }
        Ok(ArrivalResult::Done)
    }

    fn show(self, activity: MigrationActivity) {
        self.change_progress(|progress| progress.activity = activity);
    }

    fn change_progress(self, change: impl FnOnce(&mut MigrationProgress)) {
        self.context
            .runner
            .show(NodeStep::Moves(self.vm), |activity| {
                let mut progress = match activity.take() {
                    Some(Activity::Arriving(progress)) => progress,
                    _ => MigrationProgress::default(),
                };
                change(&mut progress);
                *activity = Some(Activity::Arriving(progress));
            });
    }

    /// Probes the old node, and returns when it has been silent for too long. While the replica here is not yet listed
    /// as whole, also sends the replica's heartbeats.
    async fn await_silence(self) {
        let request = Request::Arrival { vm: self.vm };
        let mut heard_at = Instant::now();
        while heard_at.elapsed() < ANSWER_TIMEOUT {
            tokio::time::sleep(ASK_EVERY).await;
            let answer = self.context.peers.ask::<MigrationProgress>(
                self.migration.from.node,
                &request,
                ANSWER_TIMEOUT / 4,
            );
            if answer.await.is_ok() {
                heard_at = Instant::now();
            }
            let source = self.copier.source_of(DiskId::of_vm(self.vm));
            if let Some(source) = source
                && !source.is_listed_as_whole
            {
                self.copier.send_heartbeat(&source, None).await;
            }
        }
    }

    /// Keeps the disks up to date until the old hypervisor has paused its guest.
    async fn await_pause(self) -> io::Result<()> {
        self.show(MigrationActivity::Memory);
        let from = self.migration.from.node;
        let request = Request::Departure {
            vm: self.vm,
            id: self.migration.id.into(),
        };
        let mut convergence = Convergence::new(Instant::now());
        let mut point_at = Instant::now();
        loop {
            let seen: Departure = self
                .context
                .peers
                .ask(from, &request, ANSWER_TIMEOUT)
                .await?;
            if seen.is_paused {
                self.show(MigrationActivity::Switchover);
                return Ok(());
            }
            let warning = convergence.judge(seen, Instant::now())?;
            self.change_progress(|progress| {
                progress.bytes_done = seen.total_bytes.saturating_sub(seen.remaining_bytes);
                progress.bytes_total = seen.total_bytes;
                if warning.is_some() {
                    progress.warning = warning;
                }
            });

            if point_at.elapsed() >= POINT_EVERY
                && let Some(source) = self.copier.source_of(DiskId::of_vm(self.vm))
            {
                point_at = Instant::now();
                // This copy only shortens the pause, so an error is ignored. `CopyLastWrites` later copies all
                // remaining changes, or fails the migration.
                let _ = self.copier.copy_once(&source).await;
            }
        }
    }

    /// Turns the folder in which a guest without a disk of its own has arrived into the folder of its VM. Does nothing
    /// if that is done already.
    async fn promote_folder(self) -> io::Result<()> {
        let context = self.context;
        let disk = DiskId::of_vm(self.vm);
        if !context.files.folder(Place::Replicas, disk).exists() {
            return Ok(());
        }
        let described = context.agent.describe_disks(self.vm).await;
        let mut launch = described.map_err(io::Error::other)?;
        launch.arrival = Some(self.migration.id.to_string());
        context
            .with_locks(&[disk], move |context| {
                let in_the_way = Disposal::new(TrashReason::Forgotten);
                let promoted = context.trash.promote(disk, Some(&launch), in_the_way);
                promoted.map_err(driver_error)
            })
            .await
    }

    async fn resume(self, mark: Option<PointMark>) -> io::Result<()> {
        let name = self.vm.to_string();
        let mark = mark.map(|mark| mark.to_string());
        let receiver = replica_receiver(self.migration.from.node);
        let is_resumed = self.context.with_migrator(move |migrator| {
            let tracking = mark.as_deref().map(|mark| (receiver.as_str(), mark));
            match migrator.take_over(&name, tracking) {
                // The agent reports the end of the guest, and restarts it.
                Err(GuestError::NotRunning) => Ok(true),
                resumed => resumed,
            }
        });
        if !is_resumed.await? {
            return Err(io::Error::other(
                "the guest waits for the lease of its new node",
            ));
        }
        Ok(())
    }
}
