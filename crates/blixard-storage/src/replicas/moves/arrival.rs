//! The new node of a move: copies the disks as a replica, commits the move, and takes the VM over.

use std::future::pending;
use std::io;
use std::time::{Duration, Instant};

use blixard_api::TrashReason;
use blixard_api::{MoveActivity, MoveProgress};
use blixard_core::{DiskId, Migration, MoveStage, MoveStep, NodeId, State, VmId};
use blixard_hypervisor::{GuestError, Place};
use blixard_runtime::backoff;

use super::super::pull::Wanted;
use super::super::wire::{PointInfo, Request};
use super::super::{LOOK_WAIT_MIN, RETRY_WAITS, Replicas, ids_of};
use super::{ASK_EVERY, SILENCE_MAX, cancellation, lock};
use crate::points::{driver_error, replica_receiver};
use blixard_agent::trash::Disposal;

/// Time for which the copy of the disks may fail again and again.
const FAILING_MAX: Duration = Duration::from_secs(30);
/// Duration of a point below which the next one fits into a switchover.
const SHORT_POINT: Duration = Duration::from_millis(1500);
/// Points in a row that may be nearly as long as the one before.
const SLOW_POINTS_MAX: u32 = 3;

impl Replicas {
    /// Never returns.
    pub(super) async fn arrive(&self, vm: VmId, migration: Migration) {
        let id = migration.id;
        let mut paused_at = None;
        self.show(vm, MoveActivity::Disks);
        if !migration.is_committed() {
            let copied = tokio::select! {
                copied = self.copy(vm, migration) => copied,
                error = self.watch_source(vm, migration.from.node) => Err(error),
            };
            let failure = match copied {
                Ok((point, at)) => {
                    paused_at = at;
                    let disks = self
                        .inner
                        .raft
                        .read(|state| state.disk_group(DiskId::of_vm(vm)));
                    let disks = disks
                        .filter(|_| point.is_some())
                        .as_ref()
                        .map(ids_of)
                        .unwrap_or_default();
                    let commit = MoveStep::Commit {
                        disks,
                        point: point.map(|point| (point.mark, point.at)),
                    };
                    self.take_step(vm, id, commit).await.err().map(cancellation)
                }
                Err(error) => Some(cancellation(error)),
            };
            if let Some(cancel) = failure {
                // The cluster rejects this if an earlier try has committed the move.
                let _ = self.take_step(vm, id, cancel).await;
            }
            self.until(|state| state.migration(vm, id).is_some_and(|it| it.is_committed()))
                .await;
        }

        self.show(vm, MoveActivity::Switchover);
        let mut pause_ms = None;
        for tries in 1.. {
            let mut resumed = || {
                pause_ms = pause_ms.or(paused_at.map(|at: Instant| at.elapsed().as_millis() as u64))
            };
            let Err(error) = self.take_over(vm, migration, &mut resumed).await else {
                break;
            };
            if tries == 1 {
                tracing::warn!(%vm, %error, "cannot take a VM over; retrying");
            }
            self.note_progress(vm, |progress| progress.warning = Some(error.to_string()));
            tokio::time::sleep(backoff::after(tries, RETRY_WAITS.0, RETRY_WAITS.1)).await;
        }
        // A rejection means that the move has ended.
        let _ = self.take_step(vm, id, MoveStep::Arrived(pause_ms)).await;
        pending().await
    }

    pub(super) fn show(&self, vm: VmId, activity: MoveActivity) {
        self.note_progress(vm, |progress| progress.activity = activity);
    }

    pub(super) fn note_progress(&self, vm: VmId, change: impl FnOnce(&mut MoveProgress)) {
        change(lock(&self.inner.sides.arriving).entry(vm).or_default());
    }

    /// Returns what this node does for the move of a VM to it.
    pub(in crate::replicas) fn own_progress(&self, vm: VmId) -> MoveProgress {
        lock(&self.inner.sides.arriving)
            .get(&vm)
            .cloned()
            .unwrap_or_default()
    }

    /// Asks the new node of a move for its progress.
    pub async fn move_progress(
        &self,
        vm: VmId,
        node: NodeId,
        limit: Duration,
    ) -> io::Result<MoveProgress> {
        if node == self.inner.me {
            Ok(self.own_progress(vm))
        } else {
            self.ask(node, &Request::Arrival { vm }, limit).await
        }
    }

    pub(super) fn wanted_for(&self, vm: VmId) -> Option<Wanted> {
        self.inner
            .raft
            .read(|state| Wanted::of(state, DiskId::of_vm(vm), self.inner.me))
    }

    /// Tells the old node that the replica is alive. Returns when that node has been silent for too long.
    async fn watch_source(&self, vm: VmId, node: NodeId) -> io::Error {
        let mut heard_at = Instant::now();
        while heard_at.elapsed() < SILENCE_MAX {
            tokio::time::sleep(ASK_EVERY).await;
            if self.move_progress(vm, node, SILENCE_MAX / 4).await.is_ok() {
                heard_at = Instant::now();
            }
            if let Some(wanted) = self
                .wanted_for(vm)
                .filter(|wanted| !wanted.is_listed_as_whole)
            {
                self.confirm(&wanted, None, false).await;
            }
        }
        io::Error::other(format!("node {node} does not answer"))
    }

    /// Gets all that the guest has written. Returns the last point, and the time at which a live guest was paused.
    async fn copy(
        &self,
        vm: VmId,
        migration: Migration,
    ) -> io::Result<(Option<PointInfo>, Option<Instant>)> {
        if migration.is_live {
            // A refusal comes before the disks are copied.
            self.describe_guest(vm, migration).await?;
            if !self.copy_disks(vm).await? {
                return Err(io::Error::other(
                    "the guest writes faster than the link copies, or a host is overloaded: try again later, or with --cold",
                ));
            }
            let (point, paused_at) = self.receive_guest(vm, migration).await?;
            return Ok((point, Some(paused_at)));
        }

        if migration.stage == MoveStage::Copying {
            self.copy_disks(vm).await?;
            // An earlier try may have taken this step.
            let _ = self.take_step(vm, migration.id, MoveStep::ShutDown).await;
        }
        self.show(vm, MoveActivity::Shutdown);
        self.until(|state| {
            state
                .migration(vm, migration.id)
                .is_some_and(|it| it.stage == MoveStage::Stopped)
        })
        .await;
        loop {
            self.copy_disks(vm).await?;
            let Some(wanted) = self.wanted_for(vm) else {
                return Ok((None, None));
            };
            // The old node may not have known yet that its guest has ended for good.
            if let Some(point) = self
                .own_point(&wanted.group)
                .await
                .filter(|point| point.is_current(wanted.version))
            {
                return Ok((Some(point), None));
            }
            tokio::time::sleep(LOOK_WAIT_MIN).await;
        }
    }

    /// Gets the image, the snapshots, and points until one is short. Returns false if they do not get shorter.
    async fn copy_disks(&self, vm: VmId) -> io::Result<bool> {
        let id = DiskId::of_vm(vm);
        let me = self.inner.me;
        self.show(vm, MoveActivity::Image);
        let has_image = |state: &State| {
            let is_here = |image| {
                state
                    .images
                    .get(&image)
                    .is_some_and(|image| image.holders.contains(&me))
            };
            state
                .vms
                .get(&vm)
                .is_some_and(|vm| state.images_of(vm).all(is_here))
        };
        self.until(has_image).await;

        self.show(vm, MoveActivity::Disks);
        let mut last = Duration::MAX;
        let mut slow = 0;
        let mut worked_at = Instant::now();
        while self.inner.raft.read(|state| state.disk_group(id).is_some()) {
            let started = Instant::now();
            let round = async {
                let wanted = self
                    .wanted_for(vm)
                    .ok_or_else(|| io::Error::other("an old replica is still being deleted"))?;
                self.round(&wanted, started, &|_| ()).await?;
                self.has_snapshots(&wanted).await
            };
            match round.await {
                Err(error)
                    if worked_at.elapsed() > FAILING_MAX
                        || error.kind() == io::ErrorKind::StorageFull =>
                {
                    return Err(io::Error::other(format!("copy its disks: {error}")));
                }
                Err(_) => {
                    tokio::time::sleep(LOOK_WAIT_MIN.max(worked_at.elapsed() / 8)).await;
                    continue;
                }
                Ok(false) => {}
                Ok(true) if started.elapsed() < SHORT_POINT => break,
                Ok(true) => {
                    slow = if started.elapsed() > last.saturating_mul(4) / 5 {
                        slow + 1
                    } else {
                        0
                    };
                    last = started.elapsed();
                }
            }
            if slow >= SLOW_POINTS_MAX {
                return Ok(false);
            }
            worked_at = Instant::now();
        }
        Ok(true)
    }

    /// Promotes the replicas of a committed move, and lets its guest continue. Each step can be repeated.
    async fn take_over(
        &self,
        vm: VmId,
        migration: Migration,
        resumed: &mut (dyn FnMut() + Send),
    ) -> io::Result<()> {
        let id = DiskId::of_vm(vm);
        let files = &self.inner.files;
        let (report, mark) = self.promote(id).await?.unzip();
        if migration.is_live {
            let has_disk = self.inner.raft.read(|state| state.is_disk_made(vm));
            if !has_disk && files.folder(Place::Replicas, id).exists() {
                let mut launch = self
                    .inner
                    .agent
                    .describe_disks(vm)
                    .await
                    .map_err(io::Error::other)?;
                launch.arrival = Some(migration.id.to_string());
                let trash = files.trash.clone();
                self.with_locks(&[id], move || {
                    trash
                        .promote(id, Some(&launch), Disposal::new(TrashReason::Forgotten))
                        .map_err(driver_error)
                })
                .await?;
            }

            let keeps_replicas = self
                .inner
                .raft
                .read(|state| state.disk_group(id).is_some_and(|it| it.replicas > 0));
            let mark = mark.filter(|_| keeps_replicas).map(|mark| mark.to_string());
            let receiver = replica_receiver(migration.from.node);
            let resume = move |migrator: &dyn blixard_hypervisor::Migrator| {
                match migrator.take_over(
                    &vm.to_string(),
                    mark.as_deref().map(|mark| (receiver.as_str(), mark)),
                ) {
                    // The agent reports the end of the guest, and restarts it.
                    Err(GuestError::NotRunning) => Ok(true),
                    resumed => resumed,
                }
            };
            if !self.with_migrator(resume).await? {
                return Err(io::Error::other(
                    "the guest waits for the lease of its new node",
                ));
            }
            resumed();
        }

        match report {
            Some(report) if !self.report(report.clone()).await => {
                Err(io::Error::other("the cluster does not answer"))
            }
            _ => Ok(()),
        }
    }
}
