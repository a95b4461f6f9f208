//! Keeps track of the streams of this node's VMs, and lets a VM go on when its stream has ended.
//!
//! The guard of a VM holds flushes until [`Streams::leave`] releases its stream. That function is the only one that does,
//! and it does so only after the cluster has applied `LeaveSync`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use blixard_api::{ReplicaView, SyncState, SyncView};
use blixard_consensus::runner::Repeat;
use blixard_core::steps::{LeaveStep, NodeStep};
use blixard_core::stream::WriteLogStatus;
use blixard_core::{Change, DiskId, DiskStep, NodeId, Placement, State, StreamId, VmId};
use blixard_hypervisor::GuestError;
use blixard_runtime::{backoff, tasks};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedMutexGuard};

use crate::context::Context;
use crate::failure::driver_error;
use crate::wire::Request;

/// Interval at which a VM with a stream is checked. The end of the stream ends this wait.
const STREAMING_POLL: Duration = Duration::from_secs(60);
/// Interval at which a VM is checked whose guest has not started, or whose HA is not active yet.
const STARTING_POLL: Duration = Duration::from_millis(500);
/// Shortest and longest wait after a stream that has failed, and between two invitations of the replicas.
const RETRY_WAIT_MIN: Duration = Duration::from_millis(250);
const RETRY_WAIT_MAX: Duration = Duration::from_secs(30);
/// A stream that was in sync for less than this time has failed. Its end may have cost the guest a slow flush.
const STABLE_TIME: Duration = Duration::from_secs(5);
const INVITE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which a new stream waits until the last one has been released.
const TURN_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for leaving all streams at a start or stop of the node.
const LEAVE_ALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The streams of this node's VMs. Clones share their state.
#[derive(Clone)]
pub(crate) struct Streams {
    pub(super) context: Arc<Context>,
    /// The VMs whose guards may have a stream or a log.
    vms: Arc<Mutex<BTreeMap<VmId, VmStream>>>,
    is_stopping: Arc<AtomicBool>,
}

/// What this node knows about the streams of one VM.
struct VmStream {
    /// Held during a stream, and while a stream is left.
    turn: Arc<tokio::sync::Mutex<()>>,
    active: Option<ActiveStream>,
    /// Reason why the last stream has ended or could not begin.
    reason: Option<String>,
    /// End of the last stream that was in sync, or the time at which this node has learned of the VM.
    degraded_since: Instant,
    /// Number of streams that have failed in a row, and the time before which no further one begins.
    failures: u32,
    not_before: Instant,
    /// Number of invitations since the last stream, and the time of the next.
    invitations: u32,
    invite_at: Instant,
}

struct ActiveStream {
    replica: NodeId,
    /// Smoothed time from an entry to its confirmation.
    wait: Option<Duration>,
    entered_at: Option<Instant>,
    ended: Arc<Notify>,
}

/// The right to run the one stream of a VM. Its drop has the VM leave that stream.
pub(super) struct StreamTurn {
    streams: Streams,
    vm: VmId,
    /// Notified when the stream has to end.
    pub(super) ended: Arc<Notify>,
    turn: Option<OwnedMutexGuard<()>>,
}

impl VmStream {
    fn new() -> Self {
        Self {
            turn: Arc::default(),
            active: None,
            reason: None,
            degraded_since: Instant::now(),
            failures: 0,
            not_before: Instant::now(),
            invitations: 0,
            invite_at: Instant::now(),
        }
    }

    fn end(&mut self) {
        let now = Instant::now();
        let entered_at = self.active.take().and_then(|active| active.entered_at);
        if entered_at.is_some() {
            self.degraded_since = now;
        }
        if entered_at.is_some_and(|at| now >= at + STABLE_TIME) {
            self.failures = 0;
            self.not_before = now;
        } else {
            self.failures += 1;
            self.not_before = now + backoff::doubled(self.failures, RETRY_WAIT_MIN, RETRY_WAIT_MAX);
        }
        self.invitations = 0;
        self.invite_at = self.not_before;
    }

    /// Returns the number of the invitation that is due, counted from 1, and plans the next.
    fn take_invitation(&mut self) -> Option<u32> {
        let now = Instant::now();
        if now < self.invite_at {
            return None;
        }
        self.invitations += 1;
        self.invite_at = now + backoff::doubled(self.invitations, RETRY_WAIT_MIN, RETRY_WAIT_MAX);
        Some(self.invitations)
    }
}

impl StreamTurn {
    fn change(&self, change: impl FnOnce(&mut ActiveStream)) {
        self.streams
            .with(self.vm, |vm| vm.active.as_mut().map(change));
    }

    pub(super) fn note_entered(&self) {
        self.change(|active| active.entered_at = Some(Instant::now()));
    }

    pub(super) fn note_wait(&self, wait: Duration) {
        self.change(|active| {
            let before = active.wait.unwrap_or(wait);
            active.wait = Some((before * 7 + wait) / 8);
        });
    }
}

impl Drop for StreamTurn {
    fn drop(&mut self) {
        self.streams.with(self.vm, VmStream::end);
        // The step needs the turn.
        self.turn = None;
        let runner = &self.streams.context.runner;
        runner.hurry(NodeStep::Lossless(self.vm));
    }
}

impl Streams {
    pub(crate) fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            vms: Arc::default(),
            is_stopping: Arc::default(),
        }
    }

    fn with<T>(&self, vm: VmId, act: impl FnOnce(&mut VmStream) -> T) -> T {
        act(self.vms.lock().entry(vm).or_insert_with(VmStream::new))
    }

    /// Records why a stream has ended, or cannot begin.
    pub(super) fn note_reason(&self, vm: VmId, reason: impl ToString) {
        self.with(vm, |vm| vm.reason = Some(reason.to_string()));
    }

    /// Finds the guards to which an earlier process of this node has given a log, and tries to leave their streams.
    /// Their flushes may be waiting, whatever the state says about their VMs by now.
    pub(crate) async fn leave_earlier(&self) {
        let listed = self.context.blocking(|context| {
            let mut found = Vec::new();
            for guest in context.driver.list().map_err(io::Error::other)? {
                let has_log = match context.driver.write_log_status(&guest.vm) {
                    Ok(status) => status != WriteLogStatus::default(),
                    Err(GuestError::NotRunning) => false,
                    // The step asks again.
                    Err(_) => true,
                };
                if has_log && let Ok(vm) = guest.vm.parse::<VmId>() {
                    found.push(vm);
                }
            }
            Ok(found)
        });
        match listed.await {
            Ok(found) => {
                for vm in found {
                    self.note_reason(vm, "its node has restarted");
                }
            }
            Err(error) => {
                tracing::warn!(%error, "cannot list the guests that may wait for a replica")
            }
        }
        // The steps leave the other streams.
        self.try_to_leave_all().await;
    }

    /// Returns a step for each VM of this node with an RPO of zero, and for each guard that still has a log.
    pub(crate) fn steps(&self, state: &State, others: &BTreeSet<NodeStep>) -> Vec<NodeStep> {
        let mut vms = BTreeSet::from_iter(self.vms.lock().keys().copied());
        // Only a VM with replicas has this step, so the other VMs of the node cost no time here.
        for step in others {
            if let NodeStep::Disk(DiskStep::Watch(group)) = step
                && state.wants_stream(group.owning_vm(), self.context.me)
            {
                vms.insert(group.owning_vm());
            }
        }
        vms.into_iter().map(NodeStep::Lossless).collect()
    }

    /// Waits for the right to run a stream to a replica. Returns `None` while another replica has a stream, and shortly
    /// after a stream has failed.
    pub(super) async fn take_turn(&self, vm: VmId, replica: NodeId) -> Option<StreamTurn> {
        let turn = self.with(vm, |vm| match &vm.active {
            Some(active) if active.replica != replica => None,
            // The replica has lost its stream, which this node has not noticed yet.
            Some(active) => {
                active.ended.notify_one();
                Some(vm.turn.clone())
            }
            None if Instant::now() < vm.not_before => None,
            None => Some(vm.turn.clone()),
        })?;
        self.context.runner.wake();
        let turn = tokio::time::timeout(TURN_TIMEOUT, turn.lock_owned());
        let turn = turn.await.ok()?;
        if self.is_stopping.load(Ordering::Relaxed) {
            return None;
        }

        let ended = Arc::new(Notify::new());
        let active = ActiveStream {
            replica,
            wait: None,
            entered_at: None,
            ended: ended.clone(),
        };
        self.with(vm, |vm| vm.active = Some(active));
        Some(StreamTurn {
            streams: self.clone(),
            vm,
            ended,
            turn: Some(turn),
        })
    }

    /// Asks the guard of a VM for its log. Returns `None` if the VM has no guest.
    pub(super) async fn status_of_log(&self, vm: VmId) -> io::Result<Option<WriteLogStatus>> {
        let asked = self.context.blocking(move |context| {
            match context.driver.write_log_status(&vm.to_string()) {
                Err(GuestError::NotRunning) => Ok(None),
                status => status.map(Some).map_err(driver_error),
            }
        });
        asked.await
    }

    fn placement_here(&self, vm: VmId) -> Option<Placement> {
        let Context { raft, me, .. } = &*self.context;
        let placement = raft.read(|state| state.vms.get(&vm)?.placement);
        placement.filter(|at| at.node == *me)
    }

    /// Has the cluster record that a VM goes on without a replica, and then releases the stream that its guard has in
    /// `status`. The caller has the VM's turn.
    pub(super) async fn leave(&self, vm: VmId, status: WriteLogStatus) -> io::Result<()> {
        let Context { raft, me, .. } = &*self.context;
        let reason = self.with(vm, |vm| vm.reason.clone());
        let reason = reason.as_deref().unwrap_or("its stream has ended");
        let plan = raft.read(|state| state.plan_leaving(vm, *me, status.stream, reason));
        let plan = plan.ok_or_else(|| io::Error::other("the VM has another host"))?;

        for step in plan.steps() {
            match step {
                LeaveStep::Record(change) => {
                    let proposed = self.context.runner.propose(Change::Availability(change));
                    let outcome = proposed.await;
                    let outcome = outcome.ok_or_else(|| io::Error::other("no majority answers"))?;
                    outcome.map_err(io::Error::other)?;
                }
                LeaveStep::Release(stream) => self.release(vm, stream).await?,
            }
        }
        Ok(())
    }

    async fn release(&self, vm: VmId, stream: StreamId) -> io::Result<()> {
        let released = self.context.blocking(move |context| {
            match context.driver.release_stream(&vm.to_string(), stream) {
                Err(GuestError::NotRunning) => Ok(()),
                released => released.map_err(driver_error),
            }
        });
        released.await
    }

    /// Leaves a stream that has ended. Then invites the replicas to a new one, or removes a log that is no longer needed.
    pub(crate) async fn attempt(&self, vm: VmId) -> io::Result<Repeat> {
        let Ok(turn) = self.with(vm, |vm| vm.turn.clone()).try_lock_owned() else {
            return Ok(Repeat::After(STREAMING_POLL));
        };
        let is_wanted = self
            .context
            .raft
            .read(|state| state.wants_stream(vm, self.context.me));

        // The record outlasts a guest that has ended: its replica has all flushed writes, and may take over.
        let Some(status) = self.status_of_log(vm).await? else {
            if !is_wanted {
                self.forget(vm);
            }
            return Ok(Repeat::After(STARTING_POLL));
        };
        // The agent ends a guest whose VM has moved away. Its guard keeps holding until then.
        if self.placement_here(vm).is_none() {
            return Ok(Repeat::After(STARTING_POLL));
        }
        if status.stream.is_some() {
            self.leave(vm, status).await?;
        }

        if !is_wanted {
            self.stop_logging(vm, status).await?;
            self.forget(vm);
            return Ok(Repeat::After(STARTING_POLL));
        }
        drop(turn);
        Ok(Repeat::After(self.invite(vm)))
    }

    async fn stop_logging(&self, vm: VmId, status: WriteLogStatus) -> io::Result<()> {
        if !status.is_logging {
            return Ok(());
        }
        let stopped = self.context.blocking(move |context| {
            let stopped = context.driver.stop_logging(&vm.to_string());
            stopped.map_err(driver_error)
        });
        stopped.await
    }

    /// Ends the step of a VM. The caller has the VM's turn.
    fn forget(&self, vm: VmId) {
        // A stream that waits for the turn keeps the entry, so that the VM never has two turns.
        self.vms
            .lock()
            .retain(|id, known| *id != vm || Arc::strong_count(&known.turn) > 2);
        self.context.runner.wake();
    }

    /// Asks the replicas that could have a stream to sync now, after which they ask for one. Returns the time until the
    /// next invitation.
    fn invite(&self, vm: VmId) -> Duration {
        let Context { raft, me, .. } = &*self.context;
        let mut nodes = Vec::new();
        let mut obstacle = None;
        raft.read(|state| {
            let replicas = state.vms.get(&vm).map(|vm| state.whole_replicas(vm));
            for node in replicas.unwrap_or_default() {
                match state.sync_attempt(vm, *me, node) {
                    Ok(_) => nodes.push(node),
                    Err(reason) => obstacle = Some(reason),
                }
            }
        });
        if nodes.is_empty() {
            self.with(vm, |vm| {
                vm.invitations = 0;
                vm.invite_at = vm.not_before;
                vm.reason = obstacle.map(str::to_owned);
            });
            return STARTING_POLL;
        }

        if let Some(invitation) = self.with(vm, VmStream::take_invitation) {
            // The replica that asks first gets the stream, so the nearest has a head start.
            if invitation == 1 {
                nodes = Vec::from_iter(self.nearest_of(&nodes));
            }
            // The step does not wait for the answers, because it has to leave the next stream without delay.
            for node in nodes {
                tasks::spawn(send_invitation(self.context.clone(), vm, node));
            }
        }
        self.with(vm, |vm| {
            vm.invite_at.saturating_duration_since(Instant::now())
        })
    }

    fn nearest_of(&self, nodes: &[NodeId]) -> Option<NodeId> {
        let round_trips = BTreeMap::from_iter(self.context.peers.round_trips());
        let round_trip = |node: &NodeId| round_trips.get(node).copied().unwrap_or(Duration::MAX);
        nodes.iter().copied().min_by_key(round_trip)
    }

    /// Ends and leaves all streams, so that no flush waits while this node is stopped.
    pub(crate) async fn leave_all(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        if !self.try_to_leave_all().await {
            tracing::warn!("the flushes of a guest with an RPO of 0 wait until this node is back");
        }
    }

    /// Returns true if no guard holds flushes any longer.
    async fn try_to_leave_all(&self) -> bool {
        let vms = Vec::from_iter(self.vms.lock().keys().copied());
        let left = join_all(vms.into_iter().map(|vm| self.end_and_leave(vm)));
        let results = tokio::time::timeout(LEAVE_ALL_TIMEOUT, left).await;
        results.is_ok_and(|results| results.iter().all(Result::is_ok))
    }

    async fn end_and_leave(&self, vm: VmId) -> io::Result<()> {
        let turn = self.with(vm, |vm| {
            if let Some(active) = &vm.active {
                active.ended.notify_one();
            }
            vm.turn.clone()
        });
        let _turn = turn.lock().await;
        match self.status_of_log(vm).await? {
            Some(status) if status.stream.is_some() => self.leave(vm, status).await,
            _ => Ok(()),
        }
    }

    /// Returns the reason for which a stream was told to end.
    pub(super) fn reason_of_end(&self) -> &'static str {
        if self.is_stopping.load(Ordering::Relaxed) {
            return "its node stops";
        }
        "the replica has lost the stream"
    }

    /// Returns the time for which a VM with an RPO of zero has had no replica in sync. `None` for any other VM.
    pub(crate) fn degraded_for(&self, vm: VmId) -> Option<Duration> {
        let raft = &self.context.raft;
        if raft
            .read(|state| !state.wants_stream(vm, self.context.me) || state.sync_of(vm).is_some())
        {
            return None;
        }
        Some(self.with(vm, |vm| vm.degraded_since.elapsed()))
    }

    /// Adds to the view of a replica what its stream is doing.
    pub(crate) fn describe(&self, vm: VmId, view: &mut ReplicaView) {
        let degraded_for = self.degraded_for(vm);
        let record = self.context.raft.read(|state| state.sync_of(vm));
        let vms = self.vms.lock();
        let Some(known) = vms.get(&vm) else { return };
        let active = known.active.as_ref();
        let own = active.filter(|active| active.replica == view.node);

        if record.is_some_and(|record| record.replica == view.node) {
            let mut sync = SyncView::new(SyncState::InSync);
            let wait = own.and_then(|active| active.wait);
            sync.wait_us = wait.map(|wait| wait.as_micros() as u64);
            view.set_in_sync(sync);
        } else if let Some(degraded_for) = degraded_for {
            let mut sync = SyncView::new(SyncState::CatchingUp);
            if own.is_none() {
                sync.state = SyncState::Degraded;
                sync.reason.clone_from(&known.reason);
            }
            sync.degraded_ms = Some(degraded_for.as_millis() as u64);
            view.sync = Some(sync);
        }
    }
}

async fn send_invitation(context: Arc<Context>, vm: VmId, node: NodeId) {
    let group = DiskId::of_vm(vm);
    let request = Request::Refresh { group };
    // A replica that misses this asks for a stream after its next point.
    let _ = context
        .peers
        .ask::<()>(node, &request, INVITE_TIMEOUT)
        .await;
}
