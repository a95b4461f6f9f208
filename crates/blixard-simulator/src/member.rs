//! A member of the simulated Raft group: the product's log, state machine, server and forwarding, on a simulated disk
//! and network. Two thin wrappers around the log and the state machine show each applied entry to an observer, and can
//! inject bugs.

use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use blixard_consensus::{
    Batch, Entry, Environment, FeedBug, Group, Link, LogId, LogStore, Logged, Machine, RaftConfig,
    Snapshot, SnapshotMeta, StoredMembership, Stores, Vote, settings,
};
use blixard_core::{Actor, Capacity, Change, Command, Node, NodeId, State, UnixMs};
use blixard_runtime::metrics::Metrics;
use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use openraft::entry::RaftEntry;
use openraft::storage::{EntryResponder, IOFlushed, LogState, RaftLogStorage, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftLogReader, RaftSnapshotBuilder};
use parking_lot::Mutex;
use redb::{Database, StorageBackend};
use tokio::sync::mpsc;

use super::executor::{self, virtual_ns};
use super::planted::Planted;
use super::process::{HostInstant, Process, current};
use super::runtime::{self, Runtime, wall_clock};

/// This cluster's member of the Raft group, on a simulated host.
pub(crate) type Raft = blixard_consensus::Raft<Simulated>;

/// Called for each applied entry, with its index, the hash of its content in the log, and the state after it.
pub(crate) type Observer = Arc<dyn Fn(u64, [u8; 32], &State) + Send + Sync>;

/// Called for each command that is appended to the log.
pub(crate) type OnAppend = Arc<dyn Fn(Command) + Send + Sync>;

/// Size of the journal. It is small, so that it is often full.
const JOURNAL_BYTES: u64 = 64 << 10;

/// Additions to one simulated node: the bug to inject, if any, and the observer.
#[derive(Clone)]
pub(crate) struct Hooks {
    pub(crate) planted: Option<Planted>,
    pub(crate) observer: Observer,
    pub(crate) on_append: OnAppend,
}

/// Opens the stores in their files, and joins the group that they name, if any.
pub(crate) async fn start(
    node: NodeId,
    config: RaftConfig,
    link: Arc<dyn Link>,
    files: [impl StorageBackend; 3],
    hooks: Hooks,
) -> anyhow::Result<Raft> {
    let metrics = Arc::new(Metrics::default());
    let [log, journal, state] = files;
    let log_metrics = metrics.clone();
    let open = move || {
        let db = Database::builder().create_with_backend(log)?;
        anyhow::Ok(LogStore::open_with_journal(
            db,
            journal,
            JOURNAL_BYTES,
            log_metrics,
        )?)
    };
    // A real process waits for these flushes before it writes to the journal.
    let log = Simulated::blocking(open).await??;
    let machine = Machine::open(
        Database::builder().create_with_backend(state)?,
        PathBuf::from("state"),
    )?;
    let stores = Stores {
        log: log.clone(),
        machine: machine.clone(),
    };
    let log = FaultyLog {
        log,
        planted: hooks.planted,
        on_append: hooks.on_append.clone(),
        vote: Arc::default(),
    };
    let raft = Raft::assemble(
        node,
        settings(config),
        link,
        stores,
        Applier { machine, hooks },
        log,
        metrics,
    )
    .await?;
    raft.start_feed(config.direct_members);
    Ok(raft)
}

/// Returns true if a node takes itself for the leader. Tasks outside of its process need this in place of `is_leader`,
/// which would compare times of the node's clock with their own clock. The two drift apart.
pub(crate) fn is_elected(raft: &Raft) -> bool {
    // Only a leader knows how far the members match its log.
    !raft.view().matched.is_empty()
}

/// The log, with an optional bug.
#[derive(Clone)]
struct FaultyLog {
    log: LogStore<Simulated>,
    planted: Option<Planted>,
    on_append: OnAppend,
    /// A vote that is kept only in memory. This is the bug [`Planted::ForgottenVote`].
    vote: Arc<Mutex<Option<Vote>>>,
}

impl RaftLogReader<Group<Simulated>> for FaultyLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        self.log.try_get_log_entries(range).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.log.limited_get_log_entries(start, end).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        let remembered = *self.vote.lock();
        Ok(remembered.or(self.log.read_vote().await?))
    }
}

impl RaftLogStorage<Group<Simulated>> for FaultyLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Group<Simulated>>> {
        self.log.get_log_state().await
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        if self.planted == Some(Planted::ForgottenVote) {
            *self.vote.lock() = Some(*vote);
            return Ok(());
        }
        self.log.save_vote(vote).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.log.save_committed(committed).await
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        if self.planted == Some(Planted::CommittedAhead) {
            return Ok(self.log.get_log_state().await?.last_log_id);
        }
        self.log.read_committed().await
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<Group<Simulated>>,
    ) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter().inspect(|entry| {
            if let EntryPayload::Normal(logged) = &entry.payload {
                Batch::decode(&logged.0)
                    .into_iter()
                    .flat_map(|batch| batch.commands)
                    .for_each(&*self.on_append);
            }
        });
        let entries = Vec::from_iter(entries);
        self.log.append(entries, callback).await
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.log.truncate_after(last).await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.log.purge(upto).await
    }
}

/// The state machine, with an observer and an optional bug.
#[derive(Clone)]
pub(crate) struct Applier {
    machine: Machine<Simulated>,
    hooks: Hooks,
}

impl Applier {
    /// Returns the entries to apply instead of this one.
    fn distort(&self, entry: Entry) -> Vec<Entry> {
        let EntryPayload::Normal(logged) = &entry.payload else {
            return vec![entry];
        };
        if self.hooks.planted.is_none() {
            return vec![entry];
        }
        let Ok(mut batch) = Batch::decode(&logged.0) else {
            return vec![entry];
        };
        let with = |bytes| Entry::new(entry.log_id, EntryPayload::Normal(Logged(bytes, None)));
        let commands = std::mem::take(&mut batch.commands).into_iter();
        let commands = commands.flat_map(|command| self.distort_command(command));
        if Batch::is_format_of(&logged.0) {
            batch.commands = commands.collect();
            return vec![with(batch.encode())];
        }
        commands
            .map(|command| with(Bytes::from(command.encode())))
            .collect()
    }

    /// Returns the commands to apply instead of this one.
    fn distort_command(&self, command: Command) -> Vec<Command> {
        match (self.hooks.planted, &command.change) {
            (Some(Planted::LocalClock), _) => vec![Command {
                at: wall_clock(),
                ..command
            }],
            (Some(Planted::NoCapacityCheck), Change::PlaceVm { node, .. }) => {
                let Some(known) = self.machine.read(|state| state.nodes.get(node).cloned()) else {
                    return vec![command];
                };
                // Skips the check by raising the node's capacity before the placement, and restoring it afterwards.
                let mut endless = known.capacity;
                endless.overcommit_vcpus_percent = 10_000;
                endless.overcommit_memory_percent = 10_000;
                endless.overcommit_disk_percent = 10_000;
                let offering = |capacity: Capacity| Command {
                    request: None,
                    by: Actor::Node(*node),
                    change: Change::UpdateNode(Node {
                        capacity,
                        ..known.clone()
                    }),
                    ..command.clone()
                };
                vec![offering(endless), command.clone(), offering(known.capacity)]
            }
            (Some(Planted::NoCopiesCheck), Change::ReleaseCopy { image, node }) => {
                let change = Change::ReportCopy {
                    image: *image,
                    node: *node,
                    present: false,
                };
                vec![Command { change, ..command }]
            }
            _ => vec![command],
        }
    }

    fn distort_snapshot(&self, snapshot: Snapshot) -> Snapshot {
        if self.hooks.planted != Some(Planted::SnapshotLosesField) {
            return snapshot;
        }
        let Ok(mut state) = State::decode(&snapshot.snapshot) else {
            return snapshot;
        };
        state.answered.clear();
        Snapshot {
            snapshot: Bytes::from(state.encode()),
            ..snapshot
        }
    }
}

impl RaftSnapshotBuilder<Group<Simulated>> for Applier {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let snapshot = self.machine.build_snapshot().await?;
        Ok(self.distort_snapshot(snapshot))
    }
}

impl RaftStateMachine<Group<Simulated>> for Applier {
    type SnapshotData = Bytes;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        self.machine.applied_state().await
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Group<Simulated>>>> + Unpin + OptionalSend,
    {
        while let Some((entry, mut responder)) = entries.try_next().await? {
            let index = entry.index();
            let content = postcard::to_vec(&entry.payload).map_err(io::Error::other)?;
            let entries = self.distort(entry);
            // The bug may add entries around the command. The answer is that of the command itself, the one in the
            // middle.
            let middle = entries.len() / 2;
            for (position, entry) in entries.into_iter().enumerate() {
                let responder = if position == middle {
                    responder.take()
                } else {
                    None
                };
                self.machine
                    .apply(futures::stream::iter([Ok((entry, responder))]))
                    .await?;
            }
            let hash = *blake3::hash(&content).as_bytes();
            self.machine
                .read(|state| (self.hooks.observer)(index, hash, state));
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Bytes) -> io::Result<()> {
        self.machine.install_snapshot(meta, snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let snapshot = self.machine.get_current_snapshot().await?;
        Ok(snapshot.map(|snapshot| self.distort_snapshot(snapshot)))
    }
}

/// Waits until the disk of the current host has completed all requested flushes.
async fn flushed(process: Option<Arc<Process>>) {
    let until = process.map_or(0, |process| process.hardware.disk.busy_until());
    executor::sleep(Duration::from_nanos(until.saturating_sub(virtual_ns()))).await;
}

/// Simulated hosts. Each function concerns the host of the current task.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Simulated;

impl Environment for Simulated {
    type Runtime = Runtime;
    type StateMachine = Applier;

    /// With one receiver for each source, six hosts have a tree of several levels.
    const FEED_FAN_OUT: usize = 1;

    /// Shorter than most faults, so that receivers meet gaps too.
    const PURGED_KEPT_FOR: Duration = Duration::from_millis(500);

    fn has_feed_bug(bug: FeedBug) -> bool {
        current().is_some_and(|process| process.hardware.feed_bug == Some(bug))
    }

    fn now() -> Instant {
        // The product only compares and subtracts instants, so any start will do.
        static START: OnceLock<Instant> = OnceLock::new();
        *START.get_or_init(Instant::now) + HostInstant::now().since_epoch()
    }

    fn wall_clock() -> UnixMs {
        wall_clock()
    }

    fn spawn(task: impl Future<Output = ()> + Send + 'static) {
        drop(runtime::spawn(task));
    }

    fn sleep(time: Duration) -> impl Future<Output = ()> + Send {
        runtime::sleep(time)
    }

    /// The product pauses between sends to a learner only in a large cluster. Here five members count as large, so that
    /// runs cover those pauses.
    fn learner_pause(members: usize) -> Option<Duration> {
        (members >= 5).then_some(Duration::from_secs(1))
    }

    /// Does the work at once, then waits as long as the disk needs for it.
    async fn blocking<T: Send + 'static>(
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let process = current();
        let busy_until = || {
            process
                .as_ref()
                .map(|process| process.hardware.disk.busy_until())
        };
        let before = busy_until();
        let done = work();
        // Work without a flush, such as the encoding of a snapshot, does not wait for a disk that hangs.
        flushed(process.clone().filter(|_| busy_until() != before)).await;
        Ok(done)
    }

    /// Calls `write` in a task, and `answer` when the disk has flushed the written data.
    fn process_queue<Job: Send + 'static, Done: Send + 'static>(
        _: &str,
        mut queue: mpsc::UnboundedReceiver<Job>,
        batch_max: usize,
        mut write: impl FnMut(&[Job]) -> Done + Send + 'static,
        mut answer: impl FnMut(Vec<Job>, Done) + Send + 'static,
    ) -> io::Result<()> {
        let process = current();
        Self::spawn(async move {
            while let Some(first) = queue.recv().await {
                let mut batch = vec![first];
                while batch.len() < batch_max {
                    let Ok(next) = queue.try_recv() else { break };
                    batch.push(next);
                }
                let done = write(&batch);
                flushed(process.clone()).await;
                answer(batch, done);
            }
        });
        Ok(())
    }
}
