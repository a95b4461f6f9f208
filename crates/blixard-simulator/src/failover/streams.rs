//! The node of a VM with an RPO of zero. It takes the product's steps into and out of sync, with the product's log of
//! the guard. A replica pulls the entries here, so that a stream needs no connection.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use blixard_consensus::runner::Repeat;
use blixard_core::steps::{EnterStep, LeaveStep, NodeStep, SyncPlan};
use blixard_core::stream::{Entry, EntryKind, Log, Order};
use blixard_core::{Change, NodeId, State, StreamId, SyncAttempt, VmId};

use super::worker::Worker;
use crate::fleet::{DISK, Sending};
use crate::planted::Planted;
use crate::{guards, runtime};

const POLL_EVERY: Duration = Duration::from_millis(200);
const MARKER_POLL_EVERY: Duration = Duration::from_millis(20);
/// A replica that is silent for this time is given up.
const STALL_MS: u64 = 2_000;

/// Request of a replica for further entries.
#[derive(Clone, Copy)]
pub(super) struct Pull {
    pub(super) vm: VmId,
    pub(super) stream: StreamId,
    pub(super) confirmed: u64,
    pub(super) wants_checkpoint: bool,
}

fn has_ended() -> io::Error {
    io::Error::other("the stream has ended")
}

impl Worker {
    /// Calls `act` with the log of a VM's guard. Returns `None` if the VM has no guest here.
    fn with_log<T>(&self, vm: VmId, act: impl FnOnce(&mut Log<bool>) -> T) -> Option<T> {
        self.world.with_fleet(|fleet| {
            let mut guards = fleet.guards.iter_mut();
            let guard = guards.find(|guard| guard.is_of(self.number, vm))?;
            Some(act(&mut guard.writer.log))
        })
    }

    fn held_stream(&self, vm: VmId) -> Option<StreamId> {
        self.with_log(vm, |log| log.status().stream)?
    }

    fn clock_ms(&self) -> u64 {
        self.world
            .with_host(self.number, |host| host.hardware.boot_ms())
    }

    /// Returns a step for each VM that wants a stream, or whose guard still has one.
    pub(super) fn stream_steps(&self, state: &State) -> Vec<NodeStep> {
        let mut vms = self.world.with_fleet(|fleet| fleet.lossless.clone());
        vms.retain(|vm| state.wants_stream(*vm, self.me()) || self.held_stream(*vm).is_some());
        vms.into_iter().map(NodeStep::Lossless).collect()
    }

    /// Ends the streams of an earlier process of this node.
    pub(super) fn end_earlier_streams(&self) {
        for vm in self.with_files(|host| Vec::from_iter(host.sending.keys().copied())) {
            self.end_stream(vm);
        }
    }

    fn end_stream(&self, vm: VmId) {
        let sending = self.with_files(|host| host.sending.remove(&vm));
        if let Some(stream) = sending.and_then(|sending| sending.stream) {
            self.with_log(vm, |log| log.disconnect(stream));
        }
    }

    /// Takes the right to change the stream of a VM. Returns false if another task has it.
    fn take_turn(&self, vm: VmId) -> bool {
        self.with_files(|host| {
            let is_free = !host.sending.contains_key(&vm);
            host.sending.entry(vm).or_default();
            is_free
        })
    }

    /// Leaves a stream that has ended.
    pub(super) async fn leave_ended_stream(&self, vm: VmId) -> io::Result<Repeat> {
        if self.held_stream(vm).is_some() && self.take_turn(vm) {
            // The runner may drop this step, but the turn has to end.
            let worker = self.clone();
            let left = runtime::spawn(async move {
                let left = worker.leave(vm).await;
                worker.end_stream(vm);
                left
            });
            left.await.map_err(io::Error::other)??;
        }
        Ok(Repeat::After(POLL_EVERY))
    }

    async fn leave(&self, vm: VmId) -> io::Result<()> {
        let held = self.held_stream(vm);
        let plan = |state: &State| state.plan_leaving(vm, self.me(), held, "a simulated fault");
        let plan = self.raft.read(plan).ok_or_else(has_ended)?;
        let epoch = self.raft.read(|state| state.vms[&vm].epoch);

        for step in plan.with_bug(self.bug()).steps() {
            match step {
                LeaveStep::Record(change) => {
                    let outcome = self.runner.propose(Change::Availability(change)).await;
                    let outcome = outcome.ok_or_else(has_ended)?;
                    // The planted bug of apply is imitated here, by a forged answer.
                    let is_forged = self.world.is_planted(Planted::LeaveFromOldEpoch)
                        && self.newest_epoch(vm) > epoch;
                    if !is_forged {
                        outcome.map_err(io::Error::other)?;
                    }
                }
                LeaveStep::Release(stream) => self.release(vm, stream),
            }
        }
        Ok(())
    }

    fn newest_epoch(&self, vm: VmId) -> u64 {
        let nodes = self.world.numbers().into_iter();
        let rafts = nodes.filter_map(|number| self.world.raft_of(number));
        let epochs =
            rafts.filter_map(|(raft, _)| raft.read(|state| Some(state.vms.get(&vm)?.epoch)));
        epochs.max().unwrap_or(0)
    }

    fn release(&self, vm: VmId, stream: StreamId) {
        if self.held_stream(vm) == Some(stream) {
            let judged = self
                .world
                .with_fleet(|fleet| fleet.flushes.releases(self.number, stream));
            guards::judge(&self.world, judged);
        }
        self.with_log(vm, |log| log.release(stream));
    }

    /// Answers the request of a replica for a stream.
    pub(super) async fn open_stream(self, vm: VmId, replica: NodeId) -> Option<StreamId> {
        self.attempt_of(vm, replica).ok()?;
        self.with_log(vm, |_| ())?;
        if !self.take_turn(vm) {
            return None;
        }
        let Ok((attempt, stream)) = self.begin_stream(vm, replica).await else {
            self.end_stream(vm);
            return None;
        };

        drop(runtime::spawn(async move {
            tokio::select! {
                biased;
                () = self.await_end(vm, attempt) => {}
                Err(_) = self.enter(vm, attempt, stream) => {}
            }
            self.end_stream(vm);
        }));
        Some(stream)
    }

    fn attempt_of(&self, vm: VmId, replica: NodeId) -> io::Result<SyncAttempt> {
        let attempt = self
            .raft
            .read(|state| state.sync_attempt(vm, self.me(), replica));
        attempt.map_err(io::Error::other)
    }

    async fn begin_stream(&self, vm: VmId, replica: NodeId) -> io::Result<(SyncAttempt, StreamId)> {
        let held = self.held_stream(vm);
        if self.raft.read(|state| state.leaves_before_stream(vm, held)) {
            self.leave(vm).await?;
        }
        self.raft.barrier().await.map_err(io::Error::other)?;
        let attempt = self.attempt_of(vm, replica)?;

        // The guest may be replaced meanwhile.
        runtime::sleep(self.world.rng.millis(1, 100)).await;
        let stream = StreamId(self.world.rng.between(0, u64::MAX - 1).to_be_bytes());
        let opened = self.with_log(vm, |log| log.open(stream, &[DISK.to_owned()]));
        opened.ok_or_else(has_ended)?.map_err(io::Error::other)?;

        let sending = Sending {
            stream: Some(stream),
            heard_ms: self.clock_ms(),
            ..Sending::default()
        };
        self.with_files(|host| host.sending.insert(vm, sending));
        Ok((attempt, stream))
    }

    /// Gets a VM in sync once its replica has confirmed the first checkpoint.
    async fn enter(
        &self,
        vm: VmId,
        attempt: SyncAttempt,
        stream: StreamId,
    ) -> io::Result<Infallible> {
        self.await_marker(vm, 0).await;
        let holder = guards::holder(&self.world, self.number).ok_or_else(has_ended)?;

        let plan = SyncPlan::entering(vm, attempt, holder, stream);
        for step in plan.with_bug(self.bug()).steps() {
            match step {
                EnterStep::Hold => {
                    self.with_log(vm, |log| log.obey(stream, Order::Hold));
                    self.await_marker(vm, 1).await;
                }
                EnterStep::Record(change) => {
                    let outcome = self.runner.insist(Change::Availability(change)).await;
                    outcome.map_err(io::Error::other)?;
                }
            }
        }
        std::future::pending().await
    }

    /// Waits until the replica has confirmed the marker with this index.
    async fn await_marker(&self, vm: VmId, index: usize) {
        let is_confirmed = |sending: &Sending| {
            let marker = sending.markers.get(index);
            marker.is_some_and(|position| *position <= sending.confirmed)
        };
        while !self.with_files(|host| host.sending.get(&vm).is_some_and(is_confirmed)) {
            runtime::sleep(MARKER_POLL_EVERY).await;
        }
    }

    /// Returns when the replica is silent, or the facts of the attempt have changed.
    async fn await_end(&self, vm: VmId, attempt: SyncAttempt) {
        while self.attempt_of(vm, attempt.replica).ok() == Some(attempt) {
            let heard_ms = self.with_files(|host| host.sending[&vm].heard_ms);
            if self.clock_ms() > heard_ms + STALL_MS {
                return;
            }
            runtime::sleep(POLL_EVERY).await;
        }
    }

    /// Passes a confirmation to the guard, and returns its new entries. `None` at the end of the stream.
    pub(super) fn answer_pull(&self, pull: Pull) -> Option<Vec<Vec<u8>>> {
        let Pull { vm, stream, .. } = pull;
        if self.with_files(|host| host.sending.get(&vm)?.stream) != Some(stream) {
            return None;
        }
        let entries = self.with_log(vm, |log| {
            log.obey(stream, Order::Confirm(pull.confirmed));
            if pull.wants_checkpoint {
                log.obey(stream, Order::Mark);
            }
            let entries = std::iter::from_fn(|| log.take_unsent(stream)).collect();
            log.is_connected(stream).then_some(entries)
        });
        let entries: Vec<Vec<u8>> = entries??;

        let now_ms = self.clock_ms();
        self.with_files(|host| {
            let sending = host.sending.get_mut(&vm)?;
            sending.confirmed = pull.confirmed;
            sending.heard_ms = now_ms;
            for entry in &entries {
                sending.sent += 1;
                if split(entry).0.kind == EntryKind::Marker {
                    sending.markers.push(sending.sent);
                }
            }
            Some(entries)
        })
    }
}

/// Splits an entry of a guard into its header and its content.
pub(super) fn split(entry: &[u8]) -> (Entry, &[u8]) {
    let (header, content) = entry.split_first_chunk().expect("an entry has a header");
    (
        Entry::decode(*header).expect("a guard sends valid entries"),
        content,
    )
}
