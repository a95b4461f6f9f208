//! Tracks the replicas of this node's own VMs and volumes. The state is only in memory, and the next confirmation of a
//! replica restores it.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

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
use crate::wire::{News, Request, Status};

/// Interval at which the ages of a group's replicas are checked.
const WATCH_EVERY: Duration = Duration::from_secs(2);
/// Interval at which a replica is asked for a last point.
const REFRESH_EVERY: Duration = Duration::from_millis(500);
/// A replica has fallen behind when it is older than twice the RPO and this time, which covers a restart of a node.
const BEHIND_MARGIN_MS: u64 = 10_000;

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

    /// Returns the time for which the replica has lacked writes, if its point is known.
    fn age_ms(&mut self, version: Option<BlobHash>) -> Option<u64> {
        let now_ms = now_ms();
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

impl Receivers {
    pub(crate) fn new(context: Arc<Context>) -> Self {
        Self {
            context,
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
    pub(super) async fn turn(&self, group: DiskId, node: NodeId) -> OwnedMutexGuard<()> {
        let turn = self.with(group, node, |receiver| receiver.turn.clone());
        turn.lock_owned().await
    }

    /// Records that a point for a replica is about to be taken.
    pub(super) fn note_sent(&self, group: DiskId, node: NodeId, mark: PointMark) {
        self.with(group, node, |receiver| {
            receiver.sent.push_front((mark, now_ms()));
            receiver.sent.truncate(SENT_POINTS_MAX);
        });
    }

    /// Records the progress of the point that is read for a replica.
    pub(super) fn set_progress(&self, group: DiskId, node: NodeId, progress: Option<Progress>) {
        self.with(group, node, |receiver| receiver.progress = progress);
    }

    /// Records the news that a replica has sent.
    pub(crate) fn note(&self, group: DiskId, node: NodeId, news: News) -> io::Result<()> {
        let Context { raft, me, .. } = &*self.context;
        raft.read(|state| served_group(state, group, *me, node))?;
        self.with(group, node, |receiver| {
            if !news.has_failed {
                receiver.heard_ms = now_ms();
            }
            let mark = news.point.map(|point| point.mark);
            let earlier_mark = receiver.news.point.map(|point| point.mark);
            if mark != earlier_mark {
                receiver.change_point(news.point);
            }
            receiver.news = news;
        });
        Ok(())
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
            view.age_ms = receiver.age_ms(listed.version);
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
        view
    }

    /// Reports the replicas of an own group that fall behind, and those that catch up.
    pub(crate) async fn watch(&self, group: DiskId) -> Infallible {
        let context = &self.context;
        let started_ms = now_ms();
        loop {
            // The sleep ends at a full second, so that the watches of all groups share one wake-up of their thread.
            tokio::time::sleep(WATCH_EVERY - Duration::from_secs(1) + tasks::until_next_second())
                .await;
            let Some(listed) = context.raft.read(|state| Listed::of(state, group)) else {
                continue;
            };
            for (node, replica) in &listed.replicas {
                let is_behind = self.is_behind(&listed, *node, *replica, started_ms);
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

    /// Returns true if a replica is behind. A replica falls behind at twice the RPO and a margin, and catches up only
    /// within the RPO.
    fn is_behind(
        &self,
        listed: &Listed,
        node: NodeId,
        replica: Replica,
        watched_since_ms: u64,
    ) -> bool {
        let rpo_ms = listed.group.rpo.ms();
        self.with(listed.group.id, node, |receiver| {
            let silent_ms = now_ms().saturating_sub(receiver.heard_ms);
            let age_ms = receiver.age_ms(listed.version).unwrap_or(silent_ms);
            if !replica.is_behind() {
                // A watch that has just begun, as after a restart, first gives the replica time to catch up.
                let watched_ms = now_ms().saturating_sub(watched_since_ms);
                return age_ms.min(watched_ms) > 2 * rpo_ms + BEHIND_MARGIN_MS;
            }
            let gets_first_copy = !replica.is_whole() && receiver.progress.is_some();
            let is_heard = receiver.news.point.is_some() || gets_first_copy;
            !is_heard || age_ms > rpo_ms
        })
    }
}
