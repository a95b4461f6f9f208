//! Keeps the replicas on this node up to date: asks each group's node for a point twice within the RPO, and copies the
//! VM's snapshots in between. While the guest writes nothing, `idle.rs` takes the replica over. A VM with an RPO of
//! zero sends a stream to one replica instead, which `lossless/` follows.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use blixard_consensus::runner::{HeldLocks, Repeat};
use blixard_core::steps::{CopyRound, CopyStep, PointInfo, ReceiveMode, ReplicaSource};
use blixard_core::{DiskId, PointId, State, StorageReport, VmId};
use blixard_repository::{Object, Progress, VmStore};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};

use super::idle::{self, IdleReplicas};
use super::receive::{self, Received};
use crate::context::Context;
use crate::ids::random_id;
use crate::wire::client::Session;
use crate::wire::{News, Request};

/// Limits on the replicas of this node that are updated at the same time: with a whole disk, and with only its changes.
/// More would only share the same disk and link.
const WHOLE_COPIES_MAX: usize = 2;
const UPDATES_MAX: usize = 8;
/// Interval at which a waiting or working replica checks for changes of its group.
const POLL_EVERY: Duration = Duration::from_millis(500);
/// Interval at which a replica that works on one point for long tells the group's node that it is alive.
const HEARTBEAT_EVERY: Duration = Duration::from_secs(5);
/// A replica asks for a stream once a round takes less than this time, or no less than the round before.
const QUICK_ROUND_TIME: Duration = Duration::from_secs(5);
/// Kind of the error with which the copy of a snapshot makes way for the next point.
const TIME_IS_OVER: io::ErrorKind = io::ErrorKind::WouldBlock;

/// Updates the replicas of one node. Clones share their state.
#[derive(Clone)]
pub(crate) struct ReplicaCopier {
    context: Arc<Context>,
    whole_copies: Arc<Semaphore>,
    updates: Arc<Semaphore>,
    /// Disk space that is reserved for the journals that are being applied.
    promised_bytes: Arc<AtomicU64>,
    pub(crate) idle: Arc<IdleReplicas>,
}

/// Result of a round.
struct RoundEnd {
    point: Option<PointInfo>,
    /// True if the source has answered that the point still has all writes.
    is_idle: bool,
}

/// Differences between the snapshots of a VM and those of its replica.
pub(super) struct SnapshotWork {
    unwanted: Vec<PointId>,
    missing: Vec<PointId>,
}

impl SnapshotWork {
    /// Compares the folder of a replica with its source. It blocks.
    pub(super) fn find(context: &Context, source: &ReplicaSource) -> io::Result<Self> {
        let store = context.snapshots_in_replica(source.group.id)?;
        let present = store.points()?;
        let mut unwanted = store.points_with_lists()?;
        unwanted.extend(&present);
        unwanted.retain(|id| !source.snapshots.contains(id) && !source.uncollected.contains(id));
        let mut missing = source.snapshots.clone();
        missing.retain(|id| !present.contains(id));
        Ok(Self { unwanted, missing })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unwanted.is_empty() && self.missing.is_empty()
    }
}

/// Reason why a round waits, for the status of its replica.
#[derive(Default)]
struct Delay(Mutex<Option<&'static str>>);

impl Delay {
    fn set(&self, reason: Option<&'static str>) {
        *self.0.lock() = reason;
    }

    fn get(&self) -> Option<String> {
        let reason = self.0.lock();
        reason.map(str::to_owned)
    }
}

impl ReplicaCopier {
    pub(crate) fn new(context: Arc<Context>) -> Self {
        Self {
            idle: Arc::new(IdleReplicas::new(context.clone())),
            context,
            whole_copies: Arc::new(Semaphore::new(WHOLE_COPIES_MAX)),
            updates: Arc::new(Semaphore::new(UPDATES_MAX)),
            promised_bytes: Arc::default(),
        }
    }

    pub(crate) fn source_of(&self, group: DiskId) -> Option<ReplicaSource> {
        let Context { raft, me, .. } = &*self.context;
        raft.read(|state| state.replica_source(group, *me))
    }

    /// Updates the replica of a group once, and returns the time until its next point.
    pub(crate) async fn update(&self, group: DiskId) -> io::Result<Repeat> {
        self.idle.remove(group);
        let Some(source) = self.source_of(group) else {
            return Ok(Repeat::After(POLL_EVERY));
        };
        let started = Instant::now();
        let delay = Delay::default();
        let result = tokio::select! {
            result = self.round_and_stream(&source, &delay) => result,
            () = self.send_heartbeats(&source, &delay) => return Ok(Repeat::After(Duration::ZERO)),
        };

        let end = match result {
            Ok(Some(end)) => end,
            // The replica lacks the writes since the end of its stream.
            Ok(None) => return Ok(Repeat::After(Duration::ZERO)),
            Err(error) => {
                self.report_failure(&source, &error).await;
                return Err(error);
            }
        };

        // Only a round repeats a lost report, and takes over a volume that moves here.
        let has_more_work = !source.is_listed_as_whole || source.group.destination.is_some();
        let period = Duration::from_millis(source.period_ms());
        if let Some(point) = end.point
            && end.is_idle
            && !has_more_work
            && period < idle::SYNC_EVERY
        {
            self.idle.add(source, point.mark, started);
            return Ok(Repeat::After(idle::SYNC_EVERY));
        }
        Ok(Repeat::After(period.saturating_sub(started.elapsed())))
    }

    /// Updates a replica once. If its VM has an RPO of zero, it then follows a stream. Returns `None` at the end of such
    /// a stream.
    async fn round_and_stream(
        &self,
        source: &ReplicaSource,
        delay: &Delay,
    ) -> io::Result<Option<RoundEnd>> {
        let Context { raft, me, .. } = &*self.context;
        let vm = source.group.id.owning_vm();
        let mut earlier_time = Duration::MAX;
        loop {
            let started = Instant::now();
            let end = self.round(source, delay).await?;
            if raft.read(|state| state.sync_attempt(vm, source.node, *me).is_err()) {
                return Ok(Some(end));
            }

            // The replica stores a stream without applying it, until it has one more point. So that point should be small.
            let time = started.elapsed();
            if time < QUICK_ROUND_TIME || time >= earlier_time {
                let has_followed = super::lossless::follow(&self.context, self, source).await?;
                return Ok(if has_followed { None } else { Some(end) });
            }
            earlier_time = time;
        }
    }

    /// Fetches one point, and nothing else.
    pub(crate) async fn copy_point(&self, source: &ReplicaSource) -> io::Result<Option<PointInfo>> {
        let _turn = self.updates.acquire().await;
        let Some(received) = receive::receive(&self.context, source, false).await? else {
            return Ok(None);
        };
        let point = received.point();
        received
            .flush(&self.context, self.promised_bytes.clone())
            .await?;
        Ok(Some(point))
    }

    /// Keeps the snapshots of a replica up to date until a time, or until `ended` is notified. The caller has the locks
    /// of its disks.
    pub(crate) async fn copy_snapshots_until(
        &self,
        group: DiskId,
        locks: &Arc<HeldLocks>,
        until: Instant,
        ended: &Notify,
    ) {
        let mut copied = None;
        while Instant::now() < until {
            if let Some(source) = self.source_of(group)
                && copied.as_ref() != Some(&source)
            {
                let vm = group.owning_vm();
                // The next call tries again. The replica's status shows the snapshots that it lacks.
                let synced = self.sync_snapshots(vm, &source, Some(locks.clone()), until);
                if let Err(error) = synced.await {
                    tracing::debug!(%vm, %error, "cannot copy the snapshots of a replica");
                }
                copied = Some(source);
            }
            tokio::select! {
                () = tokio::time::sleep(POLL_EVERY) => {}
                () = ended.notified() => return,
            }
        }
    }

    /// Tells the source that the replica is alive. Returns when the group has another node or other disks.
    async fn send_heartbeats(&self, source: &ReplicaSource, delay: &Delay) {
        let mut told_at = Instant::now();
        while self
            .source_of(source.group.id)
            .is_some_and(|present| present.continues(source))
        {
            if told_at.elapsed() >= HEARTBEAT_EVERY {
                self.send_heartbeat(source, delay.get()).await;
                told_at = Instant::now();
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
    }

    /// Tells the source that the replica is alive, and why it waits.
    pub(crate) async fn send_heartbeat(&self, source: &ReplicaSource, delay: Option<String>) {
        let news = News {
            point: self.context.own_point(&source.group).await,
            delay,
            ..News::default()
        };
        self.tell(source, news).await;
    }

    async fn report_failure(&self, source: &ReplicaSource, error: &io::Error) {
        let context = &self.context;
        let point = context.own_point(&source.group).await;
        // The cluster may have missed the report that the replica is whole, and with a dead source no later round
        // repeats it. So it is sent here, before the news to the source, which take seconds to fail if the source is
        // dead.
        let report = context
            .raft
            .read(|state| state.report_of_whole_replica(&source.group, context.me));
        if point.is_some()
            && let Some(report) = report
        {
            context.runner.report(report).await;
        }

        let news = News {
            point,
            delay: Some(error.to_string()),
            has_failed: true,
            ..News::default()
        };
        self.tell(source, news).await;
    }

    /// Sends news to the source, together with the snapshots that the replica has. Returns true if the source answers
    /// that the replica's point still has all writes.
    async fn tell(&self, source: &ReplicaSource, mut news: News) -> bool {
        let group = source.group.id;
        news.snapshots = self.context.own_snapshots(group).await;
        let request = Request::Confirm { group, news };
        // An error is ignored, because the next message replaces a lost one.
        let answer = self
            .context
            .peers
            .ask(source.node, &request, HEARTBEAT_EVERY);
        matches!(answer.await, Ok(Some(true)))
    }

    /// Updates a replica for a migration. Returns its point.
    pub(crate) async fn copy_once(&self, source: &ReplicaSource) -> io::Result<Option<PointInfo>> {
        Ok(self.round(source, &Delay::default()).await?.point)
    }

    /// Gets the last writes of a paused guest, and nothing else.
    pub(crate) async fn copy_last_writes(
        &self,
        source: ReplicaSource,
    ) -> io::Result<Option<PointInfo>> {
        let round = CopyRound::of_last_writes(self.context.me, source);
        Ok(self.take_steps(round, &Delay::default()).await?.point)
    }

    /// Returns true if the replica has all snapshots of its VM.
    pub(crate) async fn has_snapshots(&self, source: &ReplicaSource) -> io::Result<bool> {
        let present = self.context.own_snapshots(source.group.id).await;
        let present = present.ok_or_else(|| io::Error::other("cannot list the snapshots"))?;
        Ok(source.snapshots.iter().all(|id| present.contains(id)))
    }

    async fn round(&self, source: &ReplicaSource, delay: &Delay) -> io::Result<RoundEnd> {
        let context = &self.context;
        let point = context.own_replica(&source.group).await?;
        let lacks_stamps = point
            .as_ref()
            .is_some_and(|point| point.stamps.len() < source.group.disks.len());
        let needs_stamps = context.raft.read(State::has_stamps) && lacks_stamps;
        let round = CopyRound::new(context.me, source.clone(), point.map(|point| point.info))
            .with_missing_stamps(needs_stamps);
        self.take_steps(round, delay).await
    }

    async fn take_steps(&self, mut round: CopyRound, delay: &Delay) -> io::Result<RoundEnd> {
        let context = &self.context;
        let source = round.source().clone();
        let started = Instant::now();
        // A point that has arrived keeps its turn and its locks until it is flushed.
        let mut unflushed: Option<(Received, Option<SemaphorePermit<'_>>)> = None;
        let mut is_idle = false;

        while let Some(step) = context
            .raft
            .read(|state| round.next(state))
            .map_err(io::Error::other)?
        {
            match step {
                CopyStep::Report(report) => _ = context.runner.report(report).await,
                CopyStep::AwaitImage => {
                    while context.agent.base_of(source.group.id).await.is_err() {
                        delay.set(Some("its node is fetching the VM's image"));
                        tokio::time::sleep(POLL_EVERY).await;
                    }
                }
                CopyStep::Receive(mode) => {
                    let turn = self.await_turn(mode, delay).await;
                    let compares = mode == ReceiveMode::Comparison;
                    let received = receive::receive(context, &source, compares).await?;
                    let point = received.as_ref().map(Received::point);
                    round.received(point).map_err(io::Error::other)?;
                    unflushed = received.map(|received| (received, turn));
                }
                CopyStep::Flush => {
                    let (received, _turn) = unflushed.take().expect("a flush follows its point");
                    received.flush(context, self.promised_bytes.clone()).await?;
                }
                CopyStep::Confirm(point) => {
                    delay.set(None);
                    let news = News {
                        point: Some(point),
                        ..News::default()
                    };
                    is_idle = self.tell(&source, news).await;
                }
                CopyStep::TakeVolume(releases) => {
                    self.take_volume(source.group.id, releases).await?
                }
                CopyStep::CopySnapshots => self.copy_snapshots(&source, started).await?,
            }
        }
        Ok(RoundEnd {
            point: round.point(),
            is_idle,
        })
    }

    async fn await_turn(&self, mode: ReceiveMode, delay: &Delay) -> Option<SemaphorePermit<'_>> {
        let turns = match mode {
            ReceiveMode::FirstCopy | ReceiveMode::Comparison => &self.whole_copies,
            ReceiveMode::Changes => &self.updates,
            // The guest is paused during this copy, so the copy does not wait for a turn.
            ReceiveMode::LastWrites => return None,
        };
        delay.set(Some("other replicas of its node come first"));
        let turn = turns.acquire().await.ok();
        if mode == ReceiveMode::Comparison {
            delay.set(Some("it is being compared with the disks"));
        } else {
            delay.set(None);
        }
        turn
    }

    async fn take_volume(&self, volume: DiskId, releases: u64) -> io::Result<()> {
        let promotion = random_id()?;
        let report = StorageReport::VolumeArrived {
            volume,
            releases,
            promotion,
        };
        if !self.context.runner.report(report).await {
            return Err(io::Error::other(
                "the cluster has not accepted the move of the volume",
            ));
        }
        Ok(())
    }

    /// Copies snapshots until the next point is due, but for at least half a period.
    async fn copy_snapshots(&self, source: &ReplicaSource, started: Instant) -> io::Result<()> {
        let Some(vm) = source.group.vm() else {
            return Ok(());
        };
        let period = Duration::from_millis(source.period_ms());
        let until = (started + period).max(Instant::now() + period / 2);
        match self.sync_snapshots(vm, source, None, until).await {
            Err(error) if error.kind() == TIME_IS_OVER => Ok(()),
            Err(error) => Err(io::Error::new(
                error.kind(),
                format!("copy a snapshot: {error}"),
            )),
            Ok(()) => Ok(()),
        }
    }

    /// Gives the replica of a VM exactly the snapshots of the VM. Takes the locks of its disks, unless the caller has them.
    async fn sync_snapshots(
        &self,
        vm: VmId,
        source: &ReplicaSource,
        locks: Option<Arc<HeldLocks>>,
        until: Instant,
    ) -> io::Result<()> {
        let context = &self.context;
        let group = source.group.id;
        let wanted = source.clone();
        let work = context.blocking(move |context| SnapshotWork::find(context, &wanted));
        let work = work.await?;
        if work.is_empty() {
            return Ok(());
        }

        let SnapshotWork { unwanted, missing } = work;
        let locks = match locks {
            Some(locks) => locks,
            None => Arc::new(context.lock(&source.group.disk_ids()).await),
        };
        let (progress, _cancel_on_drop) = context.guarded_progress(&[group]);
        let session = context.peers.session(source.node, progress).await?;
        let copied = context.blocking(move |context| {
            let _locks = locks;
            let folder = context
                .files
                .folder(blixard_hypervisor::Place::Replicas, group);
            let store = context.snapshots_to_write(&folder, group)?;
            if !unwanted.is_empty() {
                store.delete(&unwanted)?;
                store.free_space(&Progress::new(|| Ok(())))?;
            }
            fetch_snapshots(&session, &store, vm, &missing, until)
        });
        copied.await?;
        self.send_heartbeat(source, None).await;
        Ok(())
    }
}

/// Fetches snapshots, the newest first. It blocks.
fn fetch_snapshots(
    session: &Session,
    store: &VmStore,
    vm: VmId,
    snapshots: &[PointId],
    until: Instant,
) -> io::Result<()> {
    // Each round fetches at least one chunk, so a snapshot arrives even over a link on which a chunk takes longer than
    // a round. The batches double in size, and the deadline is checked only between them, so every requested chunk is
    // stored.
    let mut fetched = 0;
    let mut fetch = |mut objects: &[Object], each: &mut dyn FnMut(Vec<u8>) -> io::Result<()>| {
        if !matches!(objects.first(), Some(Object::Chunk(_))) {
            return session.fetch(vm, objects, each);
        }
        while !objects.is_empty() {
            if fetched > 0 && Instant::now() >= until {
                return Err(TIME_IS_OVER.into());
            }
            let (batch, rest) = objects.split_at(objects.len().min(fetched.max(1)));
            session.fetch(vm, batch, each)?;
            fetched += batch.len();
            objects = rest;
        }
        Ok(())
    };
    for id in snapshots.iter().rev() {
        store.copy_point(*id, &mut fetch)?;
    }
    Ok(())
}
