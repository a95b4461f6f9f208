//! Keeps the idle replicas on this node young, with one request to each other node.
//!
//! ```text
//!          the source says that the point lacks no write
//!   syncs -------------------------------------------------> idle: checked twice within the RPO
//!     ^                                                        |
//!     +--------------------------------------------------------+
//!       a write, other files, another state, an error, no answer in time, or `SYNC_EVERY` has passed
//! ```
//!
//! The step of an idle replica waits in the runner. This module repairs and reports nothing: in any doubt it wakes that
//! step, which then syncs as usual.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_core::steps::{NodeStep, ReplicaSource};
use blixard_core::{DiskId, DiskStep, NodeId, PointMark};
use blixard_runtime::clock;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::copier::SnapshotWork;
use crate::confirmations::Confirmation;
use crate::context::Context;
use crate::wire::{IdlePoint, Request, Unchanged};

/// Time after which an idle replica syncs anyway. Only a sync compares the stamps of the source and checks the image.
pub(super) const SYNC_EVERY: Duration = Duration::from_secs(15 * 60);
/// Time limit of a check, unless that is more than half the period of one of its replicas. A replica without a
/// confirmation still has to sync within its RPO, which is two periods.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
struct IdleReplica {
    /// Source of its last round.
    source: ReplicaSource,
    mark: PointMark,
    schedule: Schedule,
}

#[derive(Clone, Copy)]
struct Schedule {
    /// Node that is asked.
    node: NodeId,
    period: Duration,
    /// Latest time for the next check.
    due: Instant,
}

/// Returns the groups to check now, by the node to ask. A check that is due takes along all replicas of that node which
/// have waited for half of their period. They are then due together, so the checks of a node merge into one.
fn plan_checks(schedules: &[(DiskId, Schedule)], now: Instant) -> BTreeMap<NodeId, Vec<DiskId>> {
    let mut checks = BTreeMap::new();
    for (_, schedule) in schedules {
        if schedule.due <= now {
            checks.insert(schedule.node, Vec::new());
        }
    }
    for (group, schedule) in schedules {
        if schedule.due <= now + schedule.period / 2
            && let Some(groups) = checks.get_mut(&schedule.node)
        {
            groups.push(*group);
        }
    }
    checks
}

/// The idle replicas of one node.
pub(crate) struct IdleReplicas {
    context: Arc<Context>,
    replicas: Mutex<BTreeMap<DiskId, IdleReplica>>,
    has_new_replica: Notify,
    has_new_confirmations: Notify,
}

impl IdleReplicas {
    pub(crate) fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            replicas: Mutex::default(),
            has_new_replica: Notify::new(),
            has_new_confirmations: Notify::new(),
        }
    }

    /// Takes over a replica that has the point `mark`. Its first check is one period after `synced_at`.
    pub(super) fn add(&self, source: ReplicaSource, mark: PointMark, synced_at: Instant) {
        let period = Duration::from_millis(source.period_ms());
        let schedule = Schedule {
            node: source.node,
            period,
            due: synced_at + period,
        };
        let group = source.group.id;
        let replica = IdleReplica {
            source,
            mark,
            schedule,
        };
        self.replicas.lock().insert(group, replica);
        self.has_new_replica.notify_one();
    }

    pub(super) fn remove(&self, group: DiskId) {
        self.replicas.lock().remove(&group);
    }

    /// Checks the replicas when they are due, and saves their confirmations. Never returns.
    pub(crate) async fn run(&self) {
        tokio::join!(self.check_when_due(), self.save_confirmations());
    }

    async fn check_when_due(&self) {
        // The checks run concurrently, so that a lost node delays no other.
        let mut checks = FuturesUnordered::new();
        loop {
            let now = Instant::now();
            for (node, replicas) in self.begin_due_checks(now) {
                checks.push(self.check(node, replicas));
            }

            let next = self.next_due().unwrap_or(now + SYNC_EVERY);
            tokio::select! {
                () = tokio::time::sleep_until(next.into()) => {}
                () = self.has_new_replica.notified() => {}
                Some(()) = checks.next() => {}
            }
        }
    }

    fn next_due(&self) -> Option<Instant> {
        let replicas = self.replicas.lock();
        replicas.values().map(|replica| replica.schedule.due).min()
    }

    /// Returns the replicas to check now, and schedules their following checks.
    fn begin_due_checks(&self, now: Instant) -> BTreeMap<NodeId, Vec<IdleReplica>> {
        let mut replicas = self.replicas.lock();
        let schedules = replicas
            .iter()
            .map(|(group, replica)| (*group, replica.schedule));

        let mut checks = BTreeMap::<_, Vec<_>>::new();
        for (node, groups) in plan_checks(&Vec::from_iter(schedules), now) {
            for group in groups {
                let replica = replicas.get_mut(&group).expect("the plan has only these");
                replica.schedule.due = now + replica.schedule.period;
                checks.entry(node).or_default().push(replica.clone());
            }
        }
        checks
    }

    /// Checks some replicas of one node, and wakes the steps of those that get no confirmation.
    async fn check(&self, node: NodeId, replicas: Vec<IdleReplica>) {
        let periods = replicas.iter().map(|replica| replica.schedule.period / 2);
        let limit = periods.fold(CHECK_TIMEOUT, Duration::min);
        let confirming = self.confirm(node, replicas.clone(), limit);
        // The sync of each replica meets the same error, and reports it.
        let confirmed = match tokio::time::timeout(limit, confirming).await {
            Ok(Ok(confirmed)) => confirmed,
            _ => BTreeSet::new(),
        };

        let mut present = self.replicas.lock();
        for replica in replicas {
            let group = replica.source.group.id;
            // The replica may have synced during the check.
            let has_same_point = present
                .get(&group)
                .is_some_and(|other| other.mark == replica.mark);
            if has_same_point && !confirmed.contains(&group) {
                present.remove(&group);
                let step = NodeStep::Disk(DiskStep::Replicate(group));
                self.context.runner.hurry(step);
            }
        }
    }

    /// Asks a node about the replicas that need no work here. Records its confirmations, and returns their groups.
    async fn confirm(
        &self,
        node: NodeId,
        mut replicas: Vec<IdleReplica>,
        limit: Duration,
    ) -> io::Result<BTreeSet<DiskId>> {
        let context = &self.context;
        let intact = context.blocking(move |context| {
            replicas.retain(|replica| needs_no_work(context, replica).unwrap_or(false));
            Ok(replicas)
        });
        let replicas = intact.await?;
        if replicas.is_empty() {
            return Ok(BTreeSet::new());
        }

        let points = replicas.iter().map(|replica| IdlePoint {
            group: replica.source.group.id,
            disks: replica.source.group.disk_ids(),
            mark: replica.mark,
        });
        let request = Request::Idle {
            points: points.collect(),
        };
        // The source checks its guests after this instant, however long the request and its answer take.
        let asked_at = clock::now();
        let asked_uptime = clock::uptime();
        let Unchanged { at, groups } = context.peers.ask(node, &request, limit).await?;

        let mut confirmed = BTreeSet::new();
        for IdleReplica { source, mark, .. } in replicas {
            if !groups.contains(&source.group.id) {
                continue;
            }
            confirmed.insert(source.group.id);
            // A point of disks at rest keeps its times. Its version shows that it has all data.
            if source.version.is_none() {
                let confirmation = Confirmation {
                    mark,
                    at,
                    asked_at,
                    asked_uptime,
                };
                context.confirmations.record(source.group.id, confirmation);
                self.has_new_confirmations.notify_one();
            }
        }
        Ok(confirmed)
    }

    async fn save_confirmations(&self) {
        let mut has_failed = false;
        loop {
            self.has_new_confirmations.notified().await;
            let saved = self.context.blocking(|context| {
                context
                    .confirmations
                    .save(|group| has_replica(context, group))
            });
            let saved = saved.await;
            if let Err(error) = &saved
                && !has_failed
            {
                tracing::warn!(%error, "cannot save the ages of idle replicas; retrying");
            }
            has_failed = saved.is_err();
        }
    }
}

fn has_replica(context: &Context, group: DiskId) -> bool {
    context.raft.read(|state| match state.disk_group(group) {
        Some(group) => state.replicas_of(&group).contains_key(&context.me),
        None => false,
    })
}

/// Returns true if the state and the files of a replica are as its last round has left them, and complete. It blocks.
fn needs_no_work(context: &Context, replica: &IdleReplica) -> io::Result<bool> {
    let source = &replica.source;
    let present = context
        .raft
        .read(|state| state.replica_source(source.group.id, context.me));
    if present.as_ref() != Some(source) {
        return Ok(false);
    }

    let disks = source.group.disk_ids();
    let Some(point) = context.files.point_of(&disks)? else {
        return Ok(false);
    };
    // Without stamps, the point may not describe the data.
    if point.info.mark != replica.mark || point.stamps.len() < disks.len() {
        return Ok(false);
    }
    Ok(source.group.vm().is_none() || SnapshotWork::find(context, source)?.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Follows the schedules of replicas, each given as its node, its period and its first check in seconds. Returns
    /// the checks of the first minute, each as its second, its node and the number of its replicas.
    fn checks_of(replicas: &[(u64, u64, u64)]) -> Vec<(u64, u64, usize)> {
        let start = Instant::now();
        let mut schedules = Vec::new();
        for (number, (node, period_s, due_s)) in (0..).zip(replicas) {
            let schedule = Schedule {
                node: NodeId(*node),
                period: Duration::from_secs(*period_s),
                due: start + Duration::from_secs(*due_s),
            };
            schedules.push((DiskId([number; 16]), schedule));
        }

        let mut checks = Vec::new();
        for second in 0..60 {
            let now = start + Duration::from_secs(second);
            for (node, groups) in plan_checks(&schedules, now) {
                checks.push((second, node.0, groups.len()));
                for (group, schedule) in &mut schedules {
                    if groups.contains(group) {
                        schedule.due = now + schedule.period;
                    }
                }
            }
            let is_late = schedules.iter().any(|(_, schedule)| schedule.due <= now);
            assert!(!is_late, "a replica has missed its check at {second} s");
        }
        checks
    }

    #[test]
    fn the_checks_of_one_node_merge_and_none_is_late() {
        let spread = [(1, 20, 0), (1, 20, 5), (1, 20, 12), (1, 20, 19)];
        assert_eq!(
            checks_of(&spread),
            [(0, 1, 2), (12, 1, 4), (32, 1, 4), (52, 1, 4)]
        );

        let two_nodes = [(1, 40, 0), (2, 40, 1)];
        assert_eq!(
            checks_of(&two_nodes),
            [(0, 1, 1), (1, 2, 1), (40, 1, 1), (41, 2, 1)]
        );

        let short_and_long = [(1, 15, 0), (1, 80, 80)];
        assert_eq!(
            checks_of(&short_and_long),
            [(0, 1, 1), (15, 1, 1), (30, 1, 1), (45, 1, 2)]
        );
    }
}
