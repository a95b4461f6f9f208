//! The Raft log and vote.
//!
//! One thread owns the files (`disk.rs`). It writes all queued requests with one flush (group commit). Entries also
//! stay in memory until the next purge, and replication reads them there.

mod commit_mark;
mod disk;
mod journal;
mod purged;

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, RwLock, Weak};

use blixard_core::UnixMs;
use blixard_runtime::metrics::{Metrics, observe};
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend, RaftLogReader};
use redb::{Database, StorageBackend};
use tokio::sync::{mpsc, oneshot};

use super::batch::Batch;
use super::blocks::{BLOCK_ENTRIES, entry_bytes};
use super::environment::{Entry, Environment, Group, LogId, Vote};
use super::settings::APPEND_ENTRIES_MAX;
pub(super) use commit_mark::LogRequests;
pub(super) use disk::check_journal;
use disk::{Change, Disk};
use purged::PurgedEntries;

/// Maximum number of requests in one batch. It limits how long the first one waits for its fsync.
const BATCH_MAX: usize = 1024;

/// Maximum bytes of entries in one append request. The receiver has 30 s for a frame, and the slowest expected link
/// transfers this much in 16 s.
const BATCH_BYTES_MAX: usize = 512 << 10;

#[derive(Debug, Default)]
struct Memory {
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    entries: VecDeque<Entry>,
    purged_lately: PurgedEntries,
}

impl Memory {
    fn first_index(&self) -> u64 {
        match (self.entries.front(), self.purged) {
            (Some(first), _) => first.index(),
            (None, Some(purged)) => purged.index + 1,
            (None, None) => 0,
        }
    }

    fn last(&self) -> Option<LogId> {
        self.entries.back().map(RaftEntry::log_id).or(self.purged)
    }
}

/// A change, and the receiver of its result.
struct Write<E: Environment>(Change, Requester<E>);

enum Requester<E: Environment> {
    Raft(IOFlushed<Group<E>>),
    Task(oneshot::Sender<io::Result<()>>),
}

/// The log of one node.
#[derive(Clone)]
pub struct LogStore<E: Environment> {
    memory: Arc<RwLock<Memory>>,
    requests: mpsc::UnboundedSender<Write<E>>,
    /// True once the feature level allows a journal, and compressed entries.
    has_third_level: Arc<AtomicBool>,
    held: Weak<()>,
}

/// Read-only view of a log. It does not keep the file open.
#[derive(Clone)]
pub struct LogView(Arc<RwLock<Memory>>);

impl LogView {
    fn memory(&self) -> std::sync::RwLockReadGuard<'_, Memory> {
        self.0.read().expect("no holder of this lock panics")
    }

    pub(super) fn vote(&self) -> Option<Vote> {
        self.memory().vote
    }

    pub(super) fn last(&self) -> Option<LogId> {
        self.memory().last()
    }

    /// Returns two things: the last entry known to be committed, which is `applied` or a later entry, and the last
    /// entry of each term in the rest of the log.
    pub(super) fn ends(&self, applied: Option<LogId>) -> (Option<LogId>, Vec<LogId>) {
        let memory = self.memory();
        let agreed = memory.committed.max(memory.purged).max(applied);
        let mut tail: Vec<LogId> = Vec::new();
        for id in memory
            .entries
            .iter()
            .map(RaftEntry::log_id)
            .filter(|id| Some(*id) > agreed)
        {
            tail.pop_if(|last| last.leader_id == id.leader_id);
            tail.push(id);
        }
        (agreed, tail)
    }

    /// Index of the first entry that an excerpt can have.
    pub(super) fn first_index(&self) -> u64 {
        let memory = self.memory();
        let first_kept = memory.purged_lately.first_index();
        first_kept.unwrap_or_else(|| memory.first_index())
    }

    /// Returns as many entries of a range as one request may have. Returns `None` if the first one is gone.
    pub(super) fn excerpt(&self, first: u64, last: u64) -> Option<Excerpt> {
        let memory = self.memory();
        let (before, held) = if first < memory.first_index() {
            memory.purged_lately.parts()
        } else {
            (memory.purged, &memory.entries)
        };
        let skipped = usize::try_from(first.checked_sub(held.front()?.index())?).ok()?;
        let previous = match skipped.checked_sub(1) {
            Some(position) => Some(held.get(position)?.log_id()),
            None => before,
        };
        let end = end_of_request(first, last + 1);
        let wanted = held.range(skipped..);
        let wanted = wanted.take_while(|entry| entry.index() < end);
        let count = count_that_fits(wanted.clone());
        let entries = wanted.take(count).cloned().collect();
        Some(Excerpt { previous, entries })
    }

    /// Entries after an index.
    pub(super) fn after(&self, index: u64) -> Vec<Entry> {
        self.memory()
            .entries
            .iter()
            .filter(|entry| entry.index() > index)
            .cloned()
            .collect()
    }

    /// Request time of the last command that is still in the log.
    pub(super) fn last_change(&self) -> Option<UnixMs> {
        self.memory()
            .entries
            .iter()
            .rev()
            .find_map(|entry| match &entry.payload {
                EntryPayload::Normal(logged) => {
                    Some(Batch::decode(&logged.0).ok()?.commands.last()?.at)
                }
                EntryPayload::Blank | EntryPayload::Membership(_) => None,
            })
    }
}

/// Consecutive entries of a log.
pub(super) struct Excerpt {
    /// The entry before them.
    pub(super) previous: Option<LogId>,
    pub(super) entries: Vec<Entry>,
}

/// Entries and vote that a node adds to its log while the log is closed.
#[derive(Debug, Clone)]
pub struct Rewrite {
    /// Expected last entry of the log. If it differs, there has been a leader in the meantime.
    pub(super) after: LogId,
    pub(super) vote: Vote,
    pub(super) entries: Vec<Entry>,
}

/// Appends the entries of a recovery to a closed log and sets the vote, in one transaction.
pub(super) fn extend(db: Database, path: PathBuf, rewrite: &Rewrite) -> io::Result<()> {
    let (mut disk, memory) = Disk::open(db, path)?;
    disk.extend(&memory, rewrite)
}

fn encode<T: serde::Serialize>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(256);
    postcard::to_extend(value, &mut bytes).expect("plain data always encodes into memory");
    bytes
}

impl<E: Environment> LogStore<E> {
    /// Opens the log in a database, or creates one. Its journal is beside `path`, which errors name.
    pub fn open(db: Database, path: PathBuf, metrics: Arc<Metrics>) -> io::Result<Self> {
        Self::start(Disk::open(db, path)?, metrics)
    }

    /// Opens the log with a journal of `journal_bytes` in other storage, for the simulator.
    #[doc(hidden)]
    pub fn open_with_journal(
        db: Database,
        journal: impl StorageBackend,
        journal_bytes: u64,
        metrics: Arc<Metrics>,
    ) -> io::Result<Self> {
        Self::start(
            Disk::open_with(db, "log".into(), Box::new(journal), journal_bytes)?,
            metrics,
        )
    }

    fn start((disk, memory): (Disk, Memory), metrics: Arc<Metrics>) -> io::Result<Self> {
        let memory = Arc::new(RwLock::new(memory));
        let has_third_level = Arc::<AtomicBool>::default();
        let (requests, queue) = mpsc::unbounded_channel();
        let holding = Arc::new(());
        let held = Arc::downgrade(&holding);
        let mut writer = Writer {
            disk,
            memory: memory.clone(),
            has_third_level: has_third_level.clone(),
            metrics,
            _holding: holding,
        };
        E::process_queue(
            "raft-log",
            queue,
            BATCH_MAX,
            move |batch: &[Write<E>]| writer.write(batch),
            answer,
        )?;
        Ok(Self {
            memory,
            requests,
            has_third_level,
            held,
        })
    }

    /// Weak reference that stays alive while the file is open.
    pub fn held(&self) -> Weak<()> {
        self.held.clone()
    }

    /// Returns a flag that is set soon after the cluster has reached feature level 3.
    pub(super) fn has_third_level(&self) -> Arc<AtomicBool> {
        self.has_third_level.clone()
    }

    /// Returns a read-only view of this log.
    pub fn log_view(&self) -> LogView {
        LogView(self.memory.clone())
    }

    fn request(&self, request: Write<E>) -> io::Result<()> {
        self.requests
            .send(request)
            .map_err(|_| io::Error::other("the Raft log's writer has ended"))
    }

    async fn write(&self, change: Change) -> io::Result<()> {
        let (done, answer) = oneshot::channel();
        self.request(Write(change, Requester::Task(done)))?;
        answer
            .await
            .map_err(|_| io::Error::other("the Raft log's writer has ended"))?
    }

    fn memory(&self) -> std::sync::RwLockReadGuard<'_, Memory> {
        self.memory.read().expect("no holder of this lock panics")
    }

    fn memory_mut(&self) -> std::sync::RwLockWriteGuard<'_, Memory> {
        self.memory.write().expect("no holder of this lock panics")
    }
}

/// The only writer of the files.
struct Writer {
    disk: Disk,
    memory: Arc<RwLock<Memory>>,
    has_third_level: Arc<AtomicBool>,
    metrics: Arc<Metrics>,
    // Declared after the database, so that it is dropped when the file is closed.
    _holding: Arc<()>,
}

impl Writer {
    fn write<E: Environment>(&mut self, batch: &[Write<E>]) -> io::Result<()> {
        // The commit mark, the last entry known to be committed, may be ahead of the entries in this batch. If the node
        // then crashes, `disk::load` ignores the mark.
        let committed = self
            .memory
            .read()
            .expect("no holder of this lock panics")
            .committed;
        let start = E::now();
        let changes = Vec::from_iter(batch.iter().map(|request| &request.0));
        let result = self.disk.write(
            &changes,
            committed,
            self.has_third_level.load(Ordering::Relaxed),
        );
        observe(
            &self.metrics.log_flush_times,
            E::now().saturating_duration_since(start),
        );
        let entries = changes
            .iter()
            .filter_map(|change| change.rows())
            .map(<[_]>::len);
        // A batch of marks alone, such as a vote, contains no entry to count.
        if let entries @ 1.. = entries.sum::<usize>() {
            self.metrics.log_group_sizes.observe(entries as f64);
        }
        if let Err(error) = &result {
            tracing::error!(%error, "failed to write the Raft log: this node stops taking part in consensus");
        }
        result
    }
}

/// Sends the result of a batch to all its requesters.
fn answer<E: Environment>(batch: Vec<Write<E>>, result: io::Result<()>) {
    for Write(_, requester) in batch {
        // Each request gets its own copy of the error; io::Error cannot be cloned.
        let answer = match &result {
            Ok(()) => Ok(()),
            Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
        };
        match requester {
            Requester::Raft(flushed) => flushed.io_completed(answer),
            // The requester may have stopped waiting. The work is done in any case.
            Requester::Task(done) => drop(done.send(answer)),
        }
    }
}

impl<E: Environment> RaftLogReader<Group<E>> for LogStore<E> {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let memory = self.memory();
        let first = memory.first_index();
        let last = first + memory.entries.len() as u64;
        let start = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => index + 1,
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        let start = start.max(first);
        let end = end.min(last);
        if start >= end {
            return Ok(Vec::new());
        }
        let skipped =
            usize::try_from(start - first).expect("the log in memory is indexed by usize");
        let count = usize::try_from(end - start).expect("the log in memory is indexed by usize");
        Ok(memory
            .entries
            .range(skipped..skipped + count)
            .cloned()
            .collect())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let end = end_of_request(start, end);
        let mut entries = self.try_get_log_entries(start..end).await?;
        entries.truncate(count_that_fits(entries.iter()));
        Ok(entries)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.memory().vote)
    }
}

/// Returns the index after the last entry of a request for the range `start..end`.
fn end_of_request(start: u64, end: u64) -> u64 {
    if end.saturating_sub(start) < APPEND_ENTRIES_MAX {
        return end;
    }
    // A full request is probably followed by another. End it at the boundary of a block, so that the next request
    // begins with a whole block, whose compressed form is cached (`blocks.rs`).
    let end = start + APPEND_ENTRIES_MAX;
    end - end % BLOCK_ENTRIES
}

/// Returns the number of entries that fit into one request. The first always fits.
fn count_that_fits<'a>(entries: impl Iterator<Item = &'a Entry>) -> usize {
    let mut bytes = 0;
    let fitting = entries.take_while(|entry| {
        let is_first = bytes == 0;
        bytes += entry_bytes(entry);
        is_first || bytes <= BATCH_BYTES_MAX
    });
    fitting.count()
}

impl<E: Environment> RaftLogStorage<Group<E>> for LogStore<E> {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Group<E>>> {
        let memory = self.memory();
        Ok(LogState {
            last_purged_log_id: memory.purged,
            last_log_id: memory.last(),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        // Shares a queue with the appends: vote and entries reach the disk in the order in which Raft wrote them.
        self.write(Change::Vote(*vote)).await?;
        self.memory_mut().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        // Written with the next batch, without its own fsync, or by `commit_mark.rs`.
        self.memory_mut().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.memory().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Group<E>>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let change = Change::append(&entries);
        // Readable from here on; durable when the callback is called.
        self.memory_mut().entries.extend(entries);
        self.request(Write(change, Requester::Raft(callback)))
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let from = last.map_or(0, |id| id.index + 1);
        {
            let mut memory = self.memory_mut();
            let keep =
                usize::try_from(from.saturating_sub(memory.first_index())).unwrap_or(usize::MAX);
            memory.entries.truncate(keep);
        }
        self.write(Change::Truncate(from)).await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        {
            let mut memory = self.memory_mut();
            let count = usize::try_from((upto.index + 1).saturating_sub(memory.first_index()))
                .unwrap_or(usize::MAX);
            let count = count.min(memory.entries.len());
            let removed = memory.entries.drain(..count).collect();
            let previous = memory.purged.replace(upto);
            memory.purged_lately.add(previous, removed, upto);
        }
        E::spawn(forget_purged::<E>(Arc::downgrade(&self.memory), upto.index));
        self.write(Change::Purge(upto)).await
    }
}

/// Frees the purged entries through an index when their time is over. They may have a secret that was removed.
async fn forget_purged<E: Environment>(memory: Weak<RwLock<Memory>>, index: u64) {
    E::sleep(E::PURGED_KEPT_FOR).await;
    if let Some(memory) = memory.upgrade() {
        let mut memory = memory.write().expect("no holder of this lock panics");
        memory.purged_lately.forget_through(index);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
