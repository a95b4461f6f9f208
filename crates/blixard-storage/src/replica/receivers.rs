//! Tracks the replicas of this node's own VMs and volumes. The state is only in memory, and the next confirmation of a
//! replica restores it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use blixard_agent::login_authority;
use blixard_api::ReplicaView;
use blixard_core::steps::PointInfo;
use blixard_core::{
    BlobHash, DiskGroup, DiskId, NodeId, PointId, PointMark, Replica, State, StorageReport, VmId,
};
use blixard_repository::Progress;
use blixard_runtime::{clock, tasks};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::OwnedMutexGuard;

use crate::context::Context;
use crate::point::replica_receiver;
use crate::replica::lossless::Streams;
use crate::wire::{IdlePoint, News, Request, Status, Unchanged};

/// Shortest and longest interval at which the ages of a group's replicas are checked.
const WATCH_EVERY: Duration = Duration::from_secs(2);
const WATCH_EVERY_MAX: Duration = Duration::from_secs(10);
/// Interval at which a replica is asked for a last point.
const REFRESH_EVERY: Duration = Duration::from_millis(500);
/// A replica has fallen behind when it is older than twice the RPO and this time, which covers a restart of a node.
const BEHIND_MARGIN_MS: u64 = 10_000;

/// The replicas of a VM with an RPO of zero have fallen behind when none has been in sync for this time.
const DEGRADED_TIME_MAX: Duration = Duration::from_secs(30);

/// Number of sent points whose times the source remembers for each replica. A replica's confirmation of one point may
/// arrive after the next point has begun.
const SENT_POINTS_MAX: usize = 2;

/// State of one replica. Its times are this host's uptime, so that no change of the wall clock affects them.
struct Receiver {
    news: News,
    /// The last points that this node has sent, each with its instant.
    sent: VecDeque<(PointMark, u64)>,
    /// Time at which the replica's point was taken. `None` if that point was not in `sent`.
    point_ms: Option<u64>,
    /// A time, and the age that the replica had then, both in milliseconds. The present age is computed from them.
    last_age: Option<(u64, u64)>,
    /// Time of the last news that reported no failure, or at which this node began to track the replica.
    heard_ms: u64,
    progress: Option<Progress>,
    /// Held while a point is read for this replica, so that only one is read at a time.
    turn: Arc<tokio::sync::Mutex<()>>,
}

fn now_ms() -> u64 {
    clock::uptime().ms
}

impl Receiver {
    fn new() -> Self {
        Self {
            news: News::default(),
            sent: VecDeque::new(),
            point_ms: None,
            last_age: None,
            heard_ms: now_ms(),
            progress: None,
            turn: Arc::default(),
        }
    }

    /// Records that the replica has another point. That may be an older one, which has returned with its pool.
    fn change_point(&mut self, point: Option<PointInfo>) {
        self.point_ms = None;
        self.last_age = None;
        let Some(point) = point else { return };

        let sent = self.sent.iter().find(|(mark, _)| *mark == point.mark);
        self.point_ms = sent.map(|(_, ms)| *ms);
        self.last_age = Some(match self.point_ms {
            Some(ms) => (ms, 0),
            // The point is not in `sent`, as after a restart of this node, so only the wall clock gives its age.
            None => (now_ms(), clock::now().since_ms(point.at)),
        });
    }

    /// Returns the point that the replica has last reported, if it has this mark and the replica has no trouble.
    fn point_with(&self, mark: PointMark) -> Option<PointInfo> {
        if self.news.delay.is_some() {
            return None;
        }
        self.news.point.filter(|point| point.mark == mark)
    }

    /// Returns the time for which the replica has lacked writes, if its point is known.
    fn age_ms(&mut self, version: Option<BlobHash>, now_ms: u64) -> Option<u64> {
        if self.news.point?.is_current(version) {
            self.last_age = Some((now_ms, 0));
        }
        let (at_ms, age_ms) = self.last_age?;
        Some(age_ms + now_ms.saturating_sub(at_ms))
    }
}

/// The replicas of this node's groups, by group and node. Clones share their state.
#[derive(Clone)]
pub(crate) struct Receivers {
    context: Arc<Context>,
    streams: Streams,
    known: Arc<Mutex<BTreeMap<(DiskId, NodeId), Receiver>>>,
}

/// A group with its replicas, as the state has them.
struct Listed {
    group: DiskGroup,
    version: Option<BlobHash>,
    replicas: BTreeMap<NodeId, Replica>,
}

impl Listed {
    fn of(state: &State, id: DiskId) -> Option<Self> {
        let group = state.disk_group(id)?;
        Some(Self {
            version: state.version_at_rest(&group),
            replicas: state.replicas_of(&group),
            group,
        })
    }
}

/// Returns the group `id` if it is on this node and the node `asking` has to keep a replica of it. Fails otherwise.
pub(super) fn served_group(
    state: &State,
    id: DiskId,
    me: NodeId,
    asking: NodeId,
) -> io::Result<DiskGroup> {
    let group = state.served_group(id, me, asking);
    group.ok_or_else(|| io::Error::other(format!("node {me} does not know of this replica yet")))
}

/// Evidence that the point of a replica lacks no write.
enum Evidence {
    /// The disks are at rest, and have the point's version.
    Version,
    /// The driver must know that the guest has not written.
    Driver,
}

/// Returns the evidence that can confirm a point, or `None` if its replica has to sync.
fn evidence_for(
    state: &State,
    me: NodeId,
    asking: NodeId,
    idle: &IdlePoint,
    point: &PointInfo,
) -> Option<Evidence> {
    let group = state.served_group(idle.group, me, asking)?;
    if !state.has_stamps() || group.disk_ids() != idle.disks || state.check_source(&group).is_err()
    {
        return None;
    }
    let version = state.version_at_rest(&group);
    if point.is_current(version) {
        return Some(Evidence::Version);
    }

    let vm = state.vms.get(&group.vm()?)?;
    // A guest that migrates may already write on its new node.
    if version.is_some() || state.moves.active.contains_key(&vm.id) {
        return None;
    }
    // A rotation of the login authority may change the state after its last write to the guest.
    if point.login != login_authority::for_point(state, vm) {
        return None;
    }
    Some(Evidence::Driver)
}

/// Result of one check of a replica's age.
struct Lag {
    is_behind: bool,
    /// Time for which a replica that gets no further point stays in sync.
    margin: Duration,
}

impl Receivers {
    pub(crate) fn new(context: Arc<Context>, streams: Streams) -> Self {
        Self {
            context,
            streams,
            known: Arc::default(),
        }
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<(DiskId, NodeId), Receiver>> {
        self.known.lock()
    }

    fn with<T>(&self, group: DiskId, node: NodeId, act: impl FnOnce(&mut Receiver) -> T) -> T {
        let mut known = self.known();
        act(known.entry((group, node)).or_insert_with(Receiver::new))
    }

    /// Forgets the replicas that the state no longer has.
    pub(crate) fn forget_others(&self, state: &State) {
        self.known().retain(|(group, node), receiver| {
            let is_being_served = Arc::strong_count(&receiver.turn) > 1;
            is_being_served || state.served_group(*group, self.context.me, *node).is_some()
        });
    }

    /// Waits until no other point is read for a replica.
    pub(crate) async fn turn(&self, group: DiskId, node: NodeId) -> OwnedMutexGuard<()> {
        let turn = self.with(group, node, |receiver| receiver.turn.clone());
        turn.lock_owned().await
    }

    /// Records that a point for a replica is about to be taken.
    pub(crate) fn note_sent(&self, group: DiskId, node: NodeId, mark: PointMark) {
        self.with(group, node, |receiver| {
            receiver.sent.push_front((mark, now_ms()));
            receiver.sent.truncate(SENT_POINTS_MAX);
        });
    }

    /// Records the progress of the point that is read for a replica.
    pub(super) fn set_progress(&self, group: DiskId, node: NodeId, progress: Option<Progress>) {
        self.with(group, node, |receiver| receiver.progress = progress);
    }

    /// Records the news that a replica has sent. Returns true if its point still has all writes.
    pub(crate) async fn note(&self, group: DiskId, node: NodeId, news: News) -> io::Result<bool> {
        let Context { raft, me, .. } = &*self.context;
        let disks = raft
            .read(|state| served_group(state, group, *me, node))?
            .disk_ids();
        let mark = news.point.map(|point| point.mark);
        self.with(group, node, |receiver| {
            if !news.has_failed {
                receiver.heard_ms = now_ms();
            }
            let earlier_mark = receiver.news.point.map(|point| point.mark);
            if mark != earlier_mark {
                receiver.change_point(news.point);
            }
            receiver.news = news;
        });

        let Some(mark) = mark else {
            return Ok(false);
        };
        let points = vec![IdlePoint { group, disks, mark }];
        Ok(!self.unchanged_among(node, points).await?.is_empty())
    }

    /// Returns the groups whose replicas on a node still have all writes. Their ages count from now.
    pub(crate) async fn confirm_idle(
        &self,
        node: NodeId,
        points: Vec<IdlePoint>,
    ) -> io::Result<Unchanged> {
        // The clocks are read before the check, so that no write before these times can escape it.
        let at = clock::now();
        let checked_ms = now_ms();
        let unchanged = self.unchanged_among(node, points).await?;

        let mut groups = BTreeSet::new();
        let mut known = self.known();
        for IdlePoint { group, mark, .. } in unchanged {
            // The replica may have reported another point during the check.
            if let Some(receiver) = known.get_mut(&(group, node))
                && receiver.point_with(mark).is_some()
            {
                receiver.last_age = Some((checked_ms, 0));
                receiver.heard_ms = checked_ms;
                groups.insert(group);
            }
        }
        Ok(Unchanged { at, groups })
    }

    /// Returns those points of a node's replicas that lack no write. Only a point that its replica has reported to this
    /// process counts, so all replicas sync after a restart of this node.
    async fn unchanged_among(
        &self,
        node: NodeId,
        points: Vec<IdlePoint>,
    ) -> io::Result<Vec<IdlePoint>> {
        let Context { raft, me, .. } = &*self.context;
        let mut unchanged = Vec::new();
        let mut running = Vec::new();
        for idle in points {
            let point = match self.known().get(&(idle.group, node)) {
                Some(receiver) => receiver.point_with(idle.mark),
                None => None,
            };
            let Some(point) = point else { continue };
            match raft.read(|state| evidence_for(state, *me, node, &idle, &point)) {
                Some(Evidence::Version) => unchanged.push(idle),
                Some(Evidence::Driver) => running.push(idle),
                None => {}
            }
        }
        if running.is_empty() {
            return Ok(unchanged);
        }

        let receiver = replica_receiver(node);
        let checked = self.context.blocking(move |context| {
            for idle in running {
                let vm = idle.group.to_string();
                if context
                    .driver
                    .is_unchanged(&vm, &receiver, &idle.mark.to_string())
                {
                    unchanged.push(idle);
                }
            }
            Ok(unchanged)
        });
        checked.await
    }

    /// Returns true if the last news from the replica of a VM lists this snapshot.
    pub(crate) fn has_snapshot(&self, vm: VmId, node: NodeId, snapshot: PointId) -> bool {
        let known = self.known();
        let Some(receiver) = known.get(&(DiskId::of_vm(vm), node)) else {
            return false;
        };
        let snapshots = receiver.news.snapshots.as_ref();
        snapshots.is_some_and(|snapshots| snapshots.contains(&snapshot))
    }

    /// Waits until the in-sync replicas of a VM on nodes that answer have a point from after this call.
    pub(crate) async fn refresh(&self, vm: VmId) {
        let group = DiskId::of_vm(vm);
        let asked_ms = now_ms();
        let nodes = self
            .context
            .raft
            .read(|state| state.vms.get(&vm).map(|vm| state.whole_replicas(vm)));
        let refreshes = nodes
            .into_iter()
            .flatten()
            .map(|node| self.await_point_after(group, node, asked_ms));
        futures::future::join_all(refreshes).await;
    }

    /// Asks a replica for points until it has a point from after an instant, or its node does not answer.
    async fn await_point_after(&self, group: DiskId, node: NodeId, instant_ms: u64) {
        while self.with(group, node, |receiver| receiver.point_ms) <= Some(instant_ms) {
            let request = Request::Refresh { group };
            let answer = self.context.peers.ask::<()>(node, &request, WATCH_EVERY);
            if answer.await.is_err() {
                return;
            }
            tokio::time::sleep(REFRESH_EVERY).await;
        }
    }

    /// Returns what this node knows of the replicas of a group.
    pub(crate) async fn status(&self, id: DiskId) -> Status {
        let context = &self.context;
        let found = context
            .raft
            .read(|state| Some((Listed::of(state, id)?, state.group_for_failover(id)?)));
        let Some((listed, for_failover)) = found else {
            return Status::default();
        };

        let mut status = Status::default();
        if listed.group.node == Some(context.me) {
            for (node, replica) in &listed.replicas {
                status
                    .replicas
                    .push(self.view(&listed, *node, *replica).await);
            }
        } else {
            match context.own_replica(&for_failover).await {
                Ok(Some(point)) => {
                    status.age_ms = point.info.age_ms(clock::uptime());
                    status.point = Some(point.info);
                    status.stamps = point.stamps;
                }
                Ok(None) => {}
                Err(error) => status.failure = Some(error.to_string()),
            }
            status.snapshots = context.own_snapshots(id).await;
        }
        status
    }

    async fn view(&self, listed: &Listed, node: NodeId, replica: Replica) -> ReplicaView {
        let context = &self.context;
        let id = listed.group.id;
        let mut view = ReplicaView::new(node, replica);
        let news = self.with(id, node, |receiver| {
            view.age_ms = receiver.age_ms(listed.version, now_ms());
            if let Some(progress) = &receiver.progress {
                (view.bytes_done, view.bytes_total) = progress.bytes();
            }
            receiver.news.clone()
        });
        view.delay = news.delay;
        let lacked = context
            .raft
            .read(|state| state.snapshots_lacked(&listed.group, news.snapshots.as_deref()));
        view.lacking_snapshots = lacked.len();

        view.bytes_at_risk = match news.point {
            Some(point) if point.is_current(listed.version) => Some(0),
            Some(point) => {
                let changed_bytes = context.blocking(move |context| {
                    let receiver = replica_receiver(node);
                    let mark = point.mark.to_string();
                    Ok(context
                        .driver
                        .changed_bytes(&id.to_string(), &receiver, &mark))
                });
                changed_bytes.await.ok().flatten()
            }
            None => None,
        };
        self.streams.describe(id.owning_vm(), &mut view);
        view
    }

    /// Reports the replicas of an own group that fall behind, and those that catch up.
    pub(crate) async fn watch(&self, group: DiskId) -> Infallible {
        let context = &self.context;
        let started_ms = now_ms();
        let mut wait = WATCH_EVERY;
        loop {
            // The sleep ends at a full second, so that the watches of all groups share one wake-up of their thread.
            let whole_seconds = Duration::from_secs(wait.as_secs() - 1);
            tokio::time::sleep(whole_seconds + tasks::until_next_second()).await;
            wait = WATCH_EVERY_MAX;
            let Some(listed) = context.raft.read(|state| Listed::of(state, group)) else {
                continue;
            };
            for (node, replica) in &listed.replicas {
                let Lag { is_behind, margin } = self.lag(&listed, *node, *replica, started_ms);
                wait = margin.clamp(WATCH_EVERY, wait);
                if is_behind != replica.is_behind() {
                    let report = StorageReport::Lag {
                        group,
                        replica: *node,
                        is_behind,
                    };
                    context.runner.report(report).await;
                }
            }
        }
    }

    /// Checks the age of a replica. A replica falls behind at twice the RPO and a margin, and catches up only within the
    /// RPO.
    fn lag(&self, listed: &Listed, node: NodeId, replica: Replica, watched_since_ms: u64) -> Lag {
        // A first copy takes its own time, and the VM's status already shows that HA is not active.
        if replica.is_whole()
            && let Some(degraded_for) = self.streams.degraded_for(listed.group.id.owning_vm())
        {
            let margin = DEGRADED_TIME_MAX.saturating_sub(degraded_for);
            let is_behind = margin.is_zero() || replica.is_behind();
            return Lag { is_behind, margin };
        }

        let rpo_ms = listed.group.rpo.ms();
        let now_ms = now_ms();
        self.with(listed.group.id, node, |receiver| {
            let silent_ms = now_ms.saturating_sub(receiver.heard_ms);
            let age_ms = receiver.age_ms(listed.version, now_ms).unwrap_or(silent_ms);
            if !replica.is_behind() {
                // A watch that has just begun, as after a restart, first gives the replica time to catch up.
                let age_ms = age_ms.min(now_ms.saturating_sub(watched_since_ms));
                let limit_ms = 2 * rpo_ms + BEHIND_MARGIN_MS;
                return Lag {
                    is_behind: age_ms > limit_ms,
                    margin: Duration::from_millis(limit_ms.saturating_sub(age_ms)),
                };
            }
            let gets_first_copy = !replica.is_whole() && receiver.progress.is_some();
            let is_heard = receiver.news.point.is_some() || gets_first_copy;
            Lag {
                is_behind: !is_heard || age_ms > rpo_ms,
                margin: Duration::ZERO,
            }
        })
    }
}
