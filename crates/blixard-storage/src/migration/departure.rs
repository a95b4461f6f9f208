//! The old node of a migration: answers the new node, and carries out the steps of [`DepartureWatch`].

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use blixard_api::MigrationProgress;
use blixard_core::steps::{DepartureStep, DepartureWatch, FollowedMigrations, SILENCE_MS_MAX};
use blixard_core::{DiskId, Migration, NodeId, OperationId, RunHardware, State, VmId};
use blixard_hypervisor::{Departure, GuestDescription};
use blixard_repository::Progress;
use blixard_runtime::tasks;
use parking_lot::{Mutex, MutexGuard};

use super::blocks;
use crate::context::Context;
use crate::wire::flow::AnswerStreams;
use crate::wire::{Asker, Request};

/// Longest wait for this node's state to show the migration that the new node asks about.
const LAG_MAX: Duration = Duration::from_secs(10);
/// Interval at which the new node is asked whether it is alive, and the time limit of its answer.
const ASK_EVERY: Duration = Duration::from_secs(1);
const ASK_TIMEOUT: Duration = Duration::from_millis(SILENCE_MS_MAX / 4);
/// Interval at which the deadlines of a migration are checked.
const WATCH_EVERY: Duration = Duration::from_millis(250);
/// Time for which an answer waits for the pause of the guest.
const ANSWER_AFTER: Duration = Duration::from_millis(250);
/// Intervals at which the pause is checked: slowly at first, and fast once little memory is left.
const SLOW_POLL: Duration = Duration::from_millis(20);
const FAST_POLL: Duration = Duration::from_millis(5);
const FAST_POLL_BELOW_BYTES: u64 = 64 << 20;

/// Stream of a guest's memory. Dropping this ends it, even while the hypervisor waits for the link.
struct MemoryStream(UnixStream);

impl Drop for MemoryStream {
    fn drop(&mut self) {
        // The hypervisor may have closed it already.
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

/// Returns true if the state has a migration, in progress or as the last one of its VM.
fn knows_migration(state: &State, vm: VmId, id: OperationId) -> bool {
    let last = state.moves.ended.get(&vm);
    last.is_some_and(|ended| ended.id == id.into()) || state.migration(vm, id.into()).is_some()
}

/// Guest that is being sent.
struct Leaving {
    id: OperationId,
    _stream: MemoryStream,
    /// Time at which the new node has asked for the rest of the guest.
    held_ms: Option<u64>,
}

/// The guests that leave this node. Clones share their state.
#[derive(Clone)]
pub(crate) struct Departures {
    context: Arc<Context>,
    followed: Arc<Mutex<FollowedMigrations>>,
    leaving: Arc<Mutex<BTreeMap<VmId, Leaving>>>,
}

impl Departures {
    pub(super) fn new(context: Arc<Context>, followed: Arc<Mutex<FollowedMigrations>>) -> Self {
        Self {
            context,
            followed,
            leaving: Arc::default(),
        }
    }

    fn leaving(&self) -> MutexGuard<'_, BTreeMap<VmId, Leaving>> {
        self.leaving.lock()
    }

    /// Ends the memory stream of a VM, unless its migration goes on. Returns the id of the migration whose stream stays
    /// open, if any.
    pub(super) fn close_ended_stream(&self, vm: VmId) -> Option<OperationId> {
        let Context { raft, me, .. } = &*self.context;
        let id = self.leaving().get(&vm)?.id;
        if raft.read(|state| state.takes_part_in(vm, id, *me)) {
            return Some(id);
        }
        self.close_stream(id);
        None
    }

    /// Returns the time at which the new node of a migration has asked for the rest of the guest.
    fn held_ms(&self, vm: VmId, id: OperationId) -> Option<u64> {
        match self.leaving().get(&vm) {
            Some(leaving) if leaving.id == id => leaving.held_ms,
            _ => None,
        }
    }

    fn close_stream(&self, id: OperationId) {
        self.leaving().retain(|_, leaving| leaving.id != id);
    }

    /// Cancels a migration whose new node is silent or slow. Returns when the migration has ended.
    pub(super) async fn watch(&self, vm: VmId, migration: Migration) {
        let Context { raft, runner, .. } = &*self.context;
        let id = OperationId::from(migration.id);
        let heard_ms = AtomicU64::new(0);
        let mut watch = DepartureWatch::new(vm, migration, runner.now_ms());
        let take_steps = async {
            loop {
                watch.heard(heard_ms.load(Ordering::Relaxed));
                let held_ms = self.held_ms(vm, id);
                match raft.read(|state| watch.next(state, held_ms, runner.now_ms())) {
                    DepartureStep::Wait => tokio::time::sleep(WATCH_EVERY).await,
                    DepartureStep::CloseStream => self.close_stream(id),
                    DepartureStep::Propose(step) => drop(runner.take_step(vm, id, step).await),
                    DepartureStep::CleanUp => return,
                }
            }
        };
        tokio::select! {
            () = take_steps => {}
            never = self.probe(vm, migration.to, &heard_ms) => match never {},
        }
    }

    /// Records the time of each answer of the new node.
    async fn probe(&self, vm: VmId, node: NodeId, heard_ms: &AtomicU64) -> Infallible {
        let Context { peers, runner, .. } = &*self.context;
        loop {
            tokio::time::sleep(ASK_EVERY).await;
            let request = Request::Arrival { vm };
            let answer = peers.ask::<MigrationProgress>(node, &request, ASK_TIMEOUT);
            if answer.await.is_ok() {
                heard_ms.store(runner.now_ms(), Ordering::Relaxed);
            }
        }
    }

    /// Checks that a guest of this node is migrating live to the node that asks.
    async fn check_migration(&self, vm: VmId, id: OperationId, asking: NodeId) -> io::Result<()> {
        let Context {
            raft,
            runner,
            agent,
            me,
            ..
        } = &*self.context;
        let is_known = runner.until(|state| knows_migration(state, vm, id));
        // The check below fails if the time is over.
        let _ = tokio::time::timeout(LAG_MAX, is_known).await;
        let holder = agent.lease_holder();
        let checked = raft.read(|state| state.check_sending(vm, id, *me, asking, holder));
        checked.map_err(io::Error::other)
    }

    pub(crate) async fn describe(
        &self,
        vm: VmId,
        id: OperationId,
        asking: NodeId,
    ) -> io::Result<(RunHardware, GuestDescription)> {
        self.check_migration(vm, id, asking).await?;
        self.context
            .with_migrator(move |migrator| migrator.describe(&vm.to_string()))
            .await
    }

    pub(crate) async fn send_memory(
        &self,
        vm: VmId,
        id: OperationId,
        guest: GuestDescription,
        asker: Asker,
        mut streams: AnswerStreams,
    ) -> io::Result<()> {
        // A task of its own keeps the lock until the hypervisor has answered, even if the connection ends.
        let begun = tasks::spawn(self.clone().begin_sending(vm, id, guest, asker.node)).await?;
        streams.begin(begun.as_ref().map(drop)).await?;
        let stream = begun?;

        let link = self
            .context
            .peers
            .link(asker.peer, Progress::new(|| Ok(())));
        let mut outgoing = streams.rest(link);
        tasks::blocking(move || {
            // The closure owns the whole value, whose drop ends the stream.
            let stream = stream;
            blocks::pack(&stream.0, |frame| outgoing.send_counted(frame))?;
            outgoing.finish()
        })
        .await?
    }

    async fn begin_sending(
        self,
        vm: VmId,
        id: OperationId,
        guest: GuestDescription,
        asking: NodeId,
    ) -> io::Result<MemoryStream> {
        let context = &self.context;
        let _locks = context.lock(&[DiskId::of_vm(vm)]).await;
        self.check_migration(vm, id, asking).await?;
        // Makes sure that a clean-up follows. Otherwise a migration that ends before the runner has seen it would leave
        // the guest paused.
        self.followed.lock().note(vm);
        context.runner.wake();

        let sending = context.with_migrator(move |migrator| migrator.send(&vm.to_string(), &guest));
        let stream = MemoryStream(sending.await?);
        let leaving = Leaving {
            id,
            _stream: MemoryStream(stream.0.try_clone()?),
            held_ms: None,
        };
        self.leaving().insert(vm, leaving);
        Ok(stream)
    }

    /// Returns the progress of a guest as soon as it is paused, or after a moment.
    pub(crate) async fn progress(
        &self,
        vm: VmId,
        id: OperationId,
        asking: NodeId,
    ) -> io::Result<Departure> {
        self.check_migration(vm, id, asking).await?;
        let deadline = Instant::now() + ANSWER_AFTER;
        self.context
            .with_migrator(move |migrator| {
                loop {
                    let seen = migrator.departure(&vm.to_string())?;
                    if seen.is_paused || Instant::now() >= deadline {
                        return Ok(seen);
                    }
                    let is_near = seen.remaining_bytes <= FAST_POLL_BELOW_BYTES;
                    std::thread::sleep(if is_near { FAST_POLL } else { SLOW_POLL });
                }
            })
            .await
    }

    /// Sends the rest of a paused guest. Returns the time for which the guest has been paused, and the duration of this
    /// call. The new node estimates the start of the pause from both.
    pub(crate) async fn complete(
        &self,
        vm: VmId,
        id: OperationId,
        asking: NodeId,
    ) -> io::Result<(Duration, Duration)> {
        let begun = Instant::now();
        let paused_for = tasks::spawn(self.clone().hold(vm, id, asking)).await??;
        Ok((paused_for, begun.elapsed()))
    }

    async fn hold(self, vm: VmId, id: OperationId, asking: NodeId) -> io::Result<Duration> {
        let context = &self.context;
        let asked_ms = context.runner.now_ms();
        let _locks = context.lock(&[DiskId::of_vm(vm)]).await;
        self.check_migration(vm, id, asking).await?;
        match self.leaving().get_mut(&vm) {
            Some(leaving) if leaving.id == id => leaving.held_ms = Some(asked_ms),
            _ => return Err(io::Error::other("the move has ended")),
        }
        context
            .with_migrator(move |migrator| migrator.complete(&vm.to_string()))
            .await
    }
}
