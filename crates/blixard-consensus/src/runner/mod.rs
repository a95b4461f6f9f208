//! Runs the steps that the state gives to this node: jobs, work on volumes and replicas, migrations and imports.
//!
//! The runner starts a step when the state lists it, repeats its attempts, and drops it when the state no longer lists
//! it. It also has what all steps share: the barrier, the locks of disks, progress and the last failure. It does not
//! know what an attempt does. This is no interface for other programs.

mod locks;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_core::steps::{AwaitedFacts, NodeStep};
use blixard_core::{
    Actor, Change, Command, MigrationChange, MigrationStep, NodeId, OperationId, Outcome, State,
    StorageReport, VmId,
};
use blixard_runtime::backoff;
use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::environment::{TaskGuard, spawn_tied};
use crate::{Environment, Raft, Real};
pub use locks::{DiskLock, DiskLocks, HeldLocks};

/// Minimum time between two reads of the state, and between two tries to reach the leader.
const POLL_WAIT_MIN: Duration = Duration::from_millis(50);
/// Time between two reads of the state, for each VM or step of the node, if that adds up to more than `POLL_WAIT_MIN`.
/// The reads then take a small share of a CPU.
const POLL_WAIT_PER_ITEM: Duration = Duration::from_micros(200);
/// Least time between two checks of the facts that a step waits for.
const FACTS_EVERY: Duration = Duration::from_millis(500);
/// Shortest and longest wait of [`Repeat::Later`].
const LATER_MIN: Duration = Duration::from_millis(200);
const LATER_MAX: Duration = Duration::from_secs(5);

/// Time of the next attempt, after an attempt that has not failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Repeat {
    /// After this time.
    After(Duration),
    /// After a wait that grows. The step is done, or waits for a condition.
    Later,
}

/// One attempt at a step.
pub type Attempt = BoxFuture<'static, io::Result<Repeat>>;

/// Runner of one node. `A` describes what a step is doing, for its users. Clones share their state.
pub struct Runner<A, E: Environment = Real> {
    raft: Raft<E>,
    shared: Arc<Shared<A>>,
}

struct Shared<A> {
    started_at: Instant,
    locks: DiskLocks,
    statuses: Mutex<BTreeMap<NodeStep, StepStatus<A>>>,
    has_local_change: Notify,
}

struct StepStatus<A> {
    activity: Option<A>,
    /// Error of the last attempt.
    failure: Option<String>,
    hurry: Arc<Notify>,
}

impl<A, E: Environment> Clone for Runner<A, E> {
    fn clone(&self) -> Self {
        Self {
            raft: self.raft.clone(),
            shared: self.shared.clone(),
        }
    }
}

impl<A: Clone + Send + 'static, E: Environment> Runner<A, E> {
    /// Creates a runner. It starts no step before [`run`](Self::run).
    pub fn new(raft: Raft<E>) -> Self {
        let shared = Shared {
            started_at: E::now(),
            locks: DiskLocks::default(),
            statuses: Mutex::default(),
            has_local_change: Notify::new(),
        };
        Self {
            raft,
            shared: Arc::new(shared),
        }
    }

    fn statuses(&self) -> MutexGuard<'_, BTreeMap<NodeStep, StepStatus<A>>> {
        self.shared.statuses.lock()
    }

    /// Runs the steps that `list` returns. `attempt` gets a step, and the number of its attempts that have failed in a
    /// row. Never returns.
    pub async fn run(
        self,
        list: impl Fn(&State) -> BTreeSet<NodeStep>,
        attempt: impl Fn(NodeStep, u32) -> Attempt + Clone + Send + Sync + 'static,
    ) {
        self.catch_up().await;
        let mut applied = self.raft.watch();
        let mut running = BTreeMap::<NodeStep, TaskGuard>::new();
        loop {
            applied.notice();
            let steps = self.raft.read(&list);
            running.retain(|step, _| steps.contains(step));
            self.statuses().retain(|step, _| steps.contains(step));
            for step in steps {
                running
                    .entry(step)
                    .or_insert_with(|| spawn_tied::<E>(self.start(step, attempt.clone())));
            }

            let vms = self.raft.read(|state| state.count_vms_on(self.node()));
            let items = u32::try_from(running.len().max(vms)).unwrap_or(u32::MAX);
            E::sleep(POLL_WAIT_MIN.max(POLL_WAIT_PER_ITEM.saturating_mul(items))).await;
            tokio::select! {
                biased;
                () = applied.changed() => {}
                () = self.shared.has_local_change.notified() => {}
            }
        }
    }

    /// Gives a step its status, and returns its work.
    fn start(
        &self,
        step: NodeStep,
        attempt: impl Fn(NodeStep, u32) -> Attempt + Send + Sync + 'static,
    ) -> BoxFuture<'static, ()> {
        let hurry = Arc::new(Notify::new());
        let status = StepStatus {
            activity: None,
            failure: None,
            hurry: hurry.clone(),
        };
        self.statuses().insert(step, status);
        Box::pin(self.clone().repeat(step, attempt, hurry))
    }

    /// Repeats a step until the runner drops it, also after a success: the state may remove a finished step and list it
    /// again between two reads of the runner.
    async fn repeat(
        self,
        step: NodeStep,
        attempt: impl Fn(NodeStep, u32) -> Attempt,
        hurry: Arc<Notify>,
    ) {
        let mut failures = 0;
        let mut idle_attempts = 0;
        loop {
            let facts = self.awaited_facts(step);
            let result = attempt(step, failures).await;
            self.record(step, &result);

            failures = if result.is_err() { failures + 1 } else { 0 };
            let wait = match result {
                Ok(Repeat::After(wait)) => {
                    idle_attempts = 0;
                    wait
                }
                Ok(Repeat::Later) => {
                    idle_attempts += 1;
                    E::with_jitter(backoff::doubled(idle_attempts, LATER_MIN, LATER_MAX))
                }
                Err(_) => E::with_jitter(Duration::from_millis(step.retry_wait_ms(failures))),
            };
            tokio::select! {
                biased;
                () = E::sleep(wait) => {}
                () = hurry.notified() => {}
                () = self.await_change(step, facts) => {}
            }
        }
    }

    /// Stores the result of an attempt. It logs a failure once, and not at each retry.
    fn record(&self, step: NodeStep, result: &io::Result<Repeat>) {
        let failure = result.as_ref().err().map(ToString::to_string);
        let earlier = match self.statuses().get_mut(&step) {
            Some(status) => std::mem::replace(&mut status.failure, failure.clone()),
            None => return,
        };

        match (earlier, failure) {
            (None, Some(error)) => {
                tracing::warn!(%error, "cannot {}; retrying", self.describe(step))
            }
            (Some(_), Some(error)) => {
                tracing::debug!(%error, "cannot {}; retrying", self.describe(step))
            }
            (Some(_), None) => tracing::info!("no longer fails to {}", self.describe(step)),
            (None, None) => {}
        }
    }

    fn describe(&self, step: NodeStep) -> String {
        self.raft.read(|state| state.describe_task(step))
    }

    fn awaited_facts(&self, step: NodeStep) -> Option<AwaitedFacts> {
        self.raft
            .read(|state| state.awaited_facts(step, self.node()))
    }

    /// Waits until the facts that a step waits for differ from `facts`. Never returns for a step without such facts.
    async fn await_change(&self, step: NodeStep, facts: Option<AwaitedFacts>) {
        if facts.is_none() {
            return std::future::pending().await;
        }
        let mut applied = self.raft.watch();
        while self.awaited_facts(step) == facts {
            E::sleep(FACTS_EVERY).await;
            applied.changed().await;
        }
    }

    /// Has the runner list the steps again, after a change that is not in the state.
    pub fn wake(&self) {
        self.shared.has_local_change.notify_one();
    }

    /// Ends the present or next wait of a step.
    pub fn hurry(&self, step: NodeStep) {
        if let Some(status) = self.statuses().get(&step) {
            status.hurry.notify_one();
        }
    }

    /// Updates the activity that users see for a step.
    pub fn show(&self, step: NodeStep, change: impl FnOnce(&mut Option<A>)) {
        if let Some(status) = self.statuses().get_mut(&step) {
            change(&mut status.activity);
        }
    }

    /// Returns what a step is doing.
    pub fn activity(&self, step: NodeStep) -> Option<A> {
        self.statuses().get(&step)?.activity.clone()
    }

    /// Returns the steps whose last attempt has failed, each with the error.
    pub fn failures(&self) -> Vec<(NodeStep, String)> {
        let mut failures = Vec::new();
        for (step, status) in self.statuses().iter() {
            if let Some(error) = &status.failure {
                failures.push((*step, error.clone()));
            }
        }
        failures
    }

    /// Returns the locks of this node's disks.
    pub fn locks(&self) -> &DiskLocks {
        &self.shared.locks
    }

    /// Returns this node.
    pub fn node(&self) -> NodeId {
        self.raft.node
    }

    /// Reads the monotonic clock that the steps use.
    pub fn now_ms(&self) -> u64 {
        let elapsed = E::now().saturating_duration_since(self.shared.started_at);
        u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
    }

    /// Waits until this node has the current state. An older state may list a restore or a deletion that has ended.
    pub async fn catch_up(&self) {
        while self.raft.barrier().await.is_err() {
            E::sleep(POLL_WAIT_MIN).await;
        }
    }

    /// Waits until the state has a property.
    pub async fn until(&self, holds: impl Fn(&State) -> bool) {
        let mut applied = self.raft.watch();
        while !self.raft.read(&holds) {
            applied.changed().await;
        }
    }

    /// Proposes a change in the name of this node. Returns the cluster's answer, if there is one.
    pub async fn propose(&self, change: Change) -> Option<Outcome> {
        let command = Command {
            request: None,
            at: E::wall_clock(),
            by: Actor::Node(self.node()),
            change,
        };
        self.raft.propose(&command).await.ok()
    }

    /// Proposes a change until the cluster has answered.
    pub async fn insist(&self, change: Change) -> Outcome {
        loop {
            match self.propose(change.clone()).await {
                Some(outcome) => return outcome,
                None => E::sleep(POLL_WAIT_MIN).await,
            }
        }
    }

    /// Proposes a step of a migration until the cluster has answered.
    pub async fn take_step(&self, vm: VmId, id: OperationId, step: MigrationStep) -> Outcome {
        let change = MigrationChange::Step(vm, id.into(), step);
        self.insist(Change::Move(change)).await
    }

    /// Proposes a report about disks once. Returns true if the cluster has accepted it.
    pub async fn report(&self, report: StorageReport) -> bool {
        let node = self.node();
        let outcome = self.propose(Change::ReportStorage { node, report }).await;
        matches!(outcome, Some(Ok(_)))
    }
}
