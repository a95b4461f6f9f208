//! The Raft log and vote on disk, in redb.
//!
//! One thread owns the database. It writes all queued requests in one transaction with one fsync (group commit).
//! Entries also stay in memory until the next purge, and replication reads them there.

mod commit_mark;

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::{Path, PathBuf};
use std::sync::{Arc, RwLock, Weak};

use blixard_core::{Command, UnixMs};
use blixard_runtime::metrics::{Metrics, observe};
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend, RaftLogReader};
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};
use tokio::sync::{mpsc, oneshot};

use super::environment::{Entry, Environment, Group, LogId, Vote};
use super::files::{begin_write, storage_error};
pub(super) use commit_mark::CommitMark;

const ENTRIES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("entries");
const MARKS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("marks");
const VOTE: &str = "vote";
const PURGED: &str = "purged";
const COMMITTED: &str = "committed";

/// Maximum number of requests in one transaction. It limits how long the first one waits for its fsync.
const BATCH_MAX: usize = 1024;

/// Maximum bytes of entries in one append request. The receiver has 30 s for a frame, and the slowest expected link
/// transfers this much in 16 s.
const BATCH_BYTES_MAX: usize = 512 << 10;
/// Upper estimate of an entry's size without its command.
const ENTRY_OVERHEAD_BYTES: usize = 256;

#[derive(Debug, Default)]
struct Memory {
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    entries: VecDeque<Entry>,
}

impl Memory {
    fn first_index(&self) -> u64 {
        let after_purged = || self.purged.as_ref().map_or(0, |id| id.index + 1);
        self.entries.front().map_or_else(after_purged, RaftEntry::index)
    }

    fn last(&self) -> Option<LogId> {
        self.entries.back().map(RaftEntry::log_id).or(self.purged)
    }
}

enum Write<E: Environment> {
    Append(Vec<(u64, Vec<u8>)>, IOFlushed<Group<E>>),
    Mark(&'static str, Vec<u8>, oneshot::Sender<io::Result<()>>),
    Truncate { from: u64, done: oneshot::Sender<io::Result<()>> },
    Purge { upto: u64, purged: Vec<u8>, done: oneshot::Sender<io::Result<()>> },
}

/// The log of one node.
#[derive(Clone)]
pub struct LogStore<E: Environment> {
    memory: Arc<RwLock<Memory>>,
    requests: mpsc::UnboundedSender<Write<E>>,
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

    /// Returns the last entry known to be committed, `applied` or a later one, and the last entry of each term after
    /// it.
    pub(super) fn ends(&self, applied: Option<LogId>) -> (Option<LogId>, Vec<LogId>) {
        let memory = self.memory();
        let agreed = memory.committed.max(memory.purged).max(applied);
        let mut tail: Vec<LogId> = Vec::new();
        for id in memory.entries.iter().map(RaftEntry::log_id).filter(|id| Some(*id) > agreed) {
            tail.pop_if(|last| last.leader_id == id.leader_id);
            tail.push(id);
        }
        (agreed, tail)
    }

    /// Entries after an index.
    pub(super) fn after(&self, index: u64) -> Vec<Entry> {
        self.memory().entries.iter().filter(|entry| entry.index() > index).cloned().collect()
    }

    /// Request time of the last command that is still in the log.
    pub(super) fn last_change(&self) -> Option<UnixMs> {
        self.memory().entries.iter().rev().find_map(|entry| match &entry.payload {
            EntryPayload::Normal(logged) => Command::decode(&logged.0).ok().map(|command| command.at),
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        })
    }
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
pub(super) fn extend(db: &Database, path: &Path, rewrite: &Rewrite) -> io::Result<()> {
    let fail = |error: &dyn std::fmt::Display| storage_error(path, "write", error);
    let memory = load(db).map_err(|error| fail(&error))?;
    let is_later = memory.vote.is_some_and(|vote| vote.leader_id.term >= rewrite.vote.leader_id.term);
    if memory.last() != Some(rewrite.after) || is_later {
        return Err(fail(&"it has changed since the recovery was planned, so there has been a leader"));
    }
    let write = || {
        let txn = begin_write(db)?;
        for entry in &rewrite.entries {
            txn.open_table(ENTRIES)?.insert(entry.index(), encode(entry).as_slice())?;
        }
        txn.open_table(MARKS)?.insert(VOTE, encode(&rewrite.vote).as_slice())?;
        txn.commit()?;
        Ok::<_, redb::Error>(())
    };
    write().map_err(|error| fail(&error))
}

fn encode<T: serde::Serialize>(value: &T) -> Vec<u8> {
    postcard::to_stdvec(value).expect("plain data always encodes into memory")
}

impl<E: Environment> LogStore<E> {
    /// Opens the log in a database, or creates one. Errors name `path`.
    pub fn open(db: Database, path: PathBuf, metrics: Arc<Metrics>) -> io::Result<Self> {
        let fail = |error: &dyn std::fmt::Display| storage_error(&path, "open the Raft log", error);
        let memory = load(&db).map_err(|error| fail(&error))?;
        let memory = Arc::new(RwLock::new(memory));
        let (requests, queue) = mpsc::unbounded_channel();
        let holding = Arc::new(());
        let held = Arc::downgrade(&holding);
        let writer = Writer { db, path, memory: memory.clone(), metrics, _holding: holding };
        E::process_queue("raft-log", queue, BATCH_MAX, move |batch: &[Write<E>]| writer.write(batch), answer)?;
        Ok(Self { memory, requests, held })
    }

    /// Weak reference that stays alive while the file is open.
    pub fn held(&self) -> Weak<()> {
        self.held.clone()
    }

    /// Returns a read-only view of this log.
    pub fn log_view(&self) -> LogView {
        LogView(self.memory.clone())
    }

    fn request(&self, request: Write<E>) -> io::Result<()> {
        self.requests.send(request).map_err(|_| io::Error::other("the Raft log's writer has ended"))
    }

    async fn write(&self, request: impl FnOnce(oneshot::Sender<io::Result<()>>) -> Write<E>) -> io::Result<()> {
        let (done, answer) = oneshot::channel();
        self.request(request(done))?;
        answer.await.map_err(|_| io::Error::other("the Raft log's writer has ended"))?
    }

    fn memory(&self) -> std::sync::RwLockReadGuard<'_, Memory> {
        self.memory.read().expect("no holder of this lock panics")
    }

    fn memory_mut(&self) -> std::sync::RwLockWriteGuard<'_, Memory> {
        self.memory.write().expect("no holder of this lock panics")
    }
}

fn load(db: &Database) -> Result<Memory, Box<dyn std::error::Error>> {
    // Opening a table in a write transaction creates it if it is missing.
    let txn = begin_write(db)?;
    txn.open_table(ENTRIES)?;
    txn.open_table(MARKS)?;
    txn.commit()?;
    let txn = db.begin_read()?;
    let marks = txn.open_table(MARKS)?;
    let mut memory = Memory::default();
    if let Some(bytes) = marks.get(VOTE)? {
        memory.vote = Some(postcard::from_bytes(bytes.value())?);
    }
    if let Some(bytes) = marks.get(PURGED)? {
        memory.purged = Some(postcard::from_bytes(bytes.value())?);
    }
    if let Some(bytes) = marks.get(COMMITTED)? {
        memory.committed = postcard::from_bytes(bytes.value())?;
    }
    for row in txn.open_table(ENTRIES)?.iter()? {
        let (index, bytes) = row?;
        let entry: Entry = postcard::from_bytes(bytes.value())?;
        // If nothing was purged, the log may start at any index.
        let is_open = memory.entries.is_empty() && memory.purged.is_none();
        let expected = if is_open { index.value() } else { memory.first_index() + memory.entries.len() as u64 };
        if index.value() != expected || entry.index() != expected {
            return Err(format!("entry {expected} is missing: found {}", index.value()).into());
        }
        memory.entries.push_back(entry);
    }
    let end = memory.first_index() + memory.entries.len() as u64;
    if memory.committed.is_some_and(|committed| committed.index >= end) {
        // The commit mark reached the disk before its entries did, and then the host lost power. Raft finds it again.
        memory.committed = None;
    }
    Ok(memory)
}

/// The only writer of the file.
struct Writer {
    db: Database,
    path: PathBuf,
    memory: Arc<RwLock<Memory>>,
    metrics: Arc<Metrics>,
    // Declared after the database, so that it is dropped when the file is closed.
    _holding: Arc<()>,
}

impl Writer {
    fn write<E: Environment>(&self, batch: &[Write<E>]) -> io::Result<()> {
        // The commit mark may be ahead of the entries in this batch. In that case `load` drops it.
        let committed = self.memory.read().expect("no holder of this lock panics").committed;
        let start = E::now();
        let result = write_batch(&self.db, batch, committed).map_err(|error| storage_error(&self.path, "write", error));
        observe(&self.metrics.log_flush_times, E::now().saturating_duration_since(start));
        let entries = batch.iter().map(|request| if let Write::Append(rows, _) = request { rows.len() } else { 0 });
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
    for request in batch {
        // Each request gets its own copy of the error; io::Error cannot be cloned.
        let answer = match &result {
            Ok(()) => Ok(()),
            Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
        };
        match request {
            Write::Append(_, flushed) => flushed.io_completed(answer),
            Write::Mark(_, _, done) | Write::Truncate { done, .. } | Write::Purge { done, .. } => {
                // The requester may have stopped waiting. The work is done in any case.
                let _ = done.send(answer);
            }
        }
    }
}

fn write_batch<E: Environment>(db: &Database, batch: &[Write<E>], committed: Option<LogId>) -> Result<(), redb::Error> {
    let txn = begin_write(db)?;
    {
        let mut entries = txn.open_table(ENTRIES)?;
        let mut marks = txn.open_table(MARKS)?;
        for request in batch {
            match request {
                Write::Append(rows, _) => {
                    for (index, bytes) in rows {
                        entries.insert(index, bytes.as_slice())?;
                    }
                }
                Write::Mark(name, bytes, _) => {
                    marks.insert(*name, bytes.as_slice())?;
                }
                Write::Truncate { from, .. } => entries.retain_in(*from.., |_, _| false)?,
                Write::Purge { upto, purged, .. } => {
                    entries.retain_in(..=*upto, |_, _| false)?;
                    marks.insert(PURGED, purged.as_slice())?;
                }
            }
        }
        marks.insert(COMMITTED, encode(&committed).as_slice())?;
    }
    txn.commit()?;
    Ok(())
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
        let (start, end) = (start.max(first), end.min(last));
        if start >= end {
            return Ok(Vec::new());
        }
        let position = |index: u64| usize::try_from(index - first).expect("the log in memory is indexed by usize");
        Ok(memory.entries.range(position(start)..position(end)).cloned().collect())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let mut entries = self.try_get_log_entries(start..end).await?;
        let mut bytes = 0;
        let fits = entries.iter().take_while(|entry| {
            let first = bytes == 0;
            bytes += entry_bytes(entry);
            first || bytes <= BATCH_BYTES_MAX
        });
        let count = fits.count();
        entries.truncate(count);
        Ok(entries)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.memory().vote)
    }
}

/// Approximate size of an entry on the wire.
fn entry_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(logged) => logged.0.len() + ENTRY_OVERHEAD_BYTES,
        EntryPayload::Blank | EntryPayload::Membership(_) => ENTRY_OVERHEAD_BYTES,
    }
}

impl<E: Environment> RaftLogStorage<Group<E>> for LogStore<E> {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Group<E>>> {
        let memory = self.memory();
        Ok(LogState { last_purged_log_id: memory.purged, last_log_id: memory.last() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        // Shares a queue with the appends: vote and entries reach the disk in the order in which Raft wrote them.
        self.write(|done| Write::Mark(VOTE, encode(vote), done)).await?;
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
        let rows = entries.iter().map(|entry| (entry.index(), encode(entry))).collect();
        // Readable from here on; durable when the callback is called.
        self.memory_mut().entries.extend(entries);
        self.request(Write::Append(rows, callback))
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let from = last.map_or(0, |id| id.index + 1);
        {
            let mut memory = self.memory_mut();
            let keep = usize::try_from(from.saturating_sub(memory.first_index())).unwrap_or(usize::MAX);
            memory.entries.truncate(keep);
        }
        self.write(|done| Write::Truncate { from, done }).await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        {
            let mut memory = self.memory_mut();
            let count = usize::try_from((upto.index + 1).saturating_sub(memory.first_index())).unwrap_or(usize::MAX);
            let count = count.min(memory.entries.len());
            memory.entries.drain(..count);
            memory.purged = Some(upto);
        }
        self.write(|done| Write::Purge { upto: upto.index, purged: encode(&upto), done }).await
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
