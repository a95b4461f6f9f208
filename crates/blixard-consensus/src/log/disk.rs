//! The files of the log: a database, and from feature level 3 on a journal in front of it.
//!
//! Appended entries go to the journal, with one flush. Any other change, and a full journal, cause a *checkpoint*: one
//! transaction moves the journal's entries into the database together with the change. Opening the log does that too.

use std::io;
use std::path::{Path, PathBuf};

use blixard_runtime::damage::Damage;
use bytes::Bytes;
use openraft::entry::RaftEntry;
use redb::{
    Database, ReadableDatabase, ReadableTable, StorageBackend, TableDefinition, TableError,
};
use tokio::sync::mpsc::UnboundedSender;

use super::journal::{self, JOURNAL_BYTES, Journal, JournalFile, JournalStart};
use super::{Memory, Rewrite, encode};
use crate::environment::{Entry, LogId, Vote};
use crate::files::{begin_write, copy_table, replace_by_copy, storage_error, sync_folder};

const ENTRIES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("entries");
const MARKS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("marks");
const VOTE: &str = "vote";
const PURGED: &str = "purged";
const COMMITTED: &str = "committed";
const JOURNAL: &str = "journal";

type Failure = Box<dyn std::error::Error + Send + Sync>;
/// Content of a record: the last committed entry, and encoded entries with their indexes.
type Record<'a> = (Option<LogId>, Vec<(u64, &'a [u8])>);

/// A change of the log.
#[derive(Debug)]
pub(super) enum Change {
    /// Adds encoded entries. Without any, only the commit mark is saved.
    Append(Vec<(u64, Bytes)>),
    Vote(Vote),
    /// Deletes the entries from this index on.
    Truncate(u64),
    /// Deletes the entries up to this one.
    Purge(LogId),
    /// Overwrites what the files still have of deleted entries. Its failure does not stop the log, so its result has a
    /// receiver of its own.
    Erase(UnboundedSender<io::Result<()>>),
}

impl Change {
    pub(super) fn append(entries: &[Entry]) -> Self {
        Self::Append(
            entries
                .iter()
                .map(|entry| (entry.index(), encode(entry).into()))
                .collect(),
        )
    }

    pub(super) fn rows(&self) -> Option<&[(u64, Bytes)]> {
        if let Self::Append(rows) = self {
            Some(rows)
        } else {
            None
        }
    }
}

/// The open files.
pub(super) struct Disk {
    db: Database,
    path: PathBuf,
    journal_file: Box<dyn StorageBackend>,
    /// Size that a new journal gets. `None` after the first attempt to create the journal, so that there is no second.
    journal_bytes: Option<u64>,
    journal: Option<Journal>,
    /// Records since the last checkpoint.
    records: Vec<Vec<u8>>,
    /// True after a failed write. A later one would leave a gap in the log.
    has_failed: bool,
}

fn journal_start(db: &Database) -> Result<Option<JournalStart>, Failure> {
    let marks = match db.begin_read()?.open_table(MARKS) {
        Err(TableError::TableDoesNotExist(_)) => return Ok(None),
        marks => marks?,
    };
    Ok(marks
        .get(JOURNAL)?
        .map(|start| postcard::from_bytes(start.value()))
        .transpose()?)
}

/// Checks the journal of the closed log at `path`, if it has one.
///
/// # Errors
/// [`Damage`] when the journal is damaged or missing.
pub(crate) fn check_journal(path: &Path, next_step: &str) -> anyhow::Result<()> {
    let start = Database::open(path)
        .map_err(Failure::from)
        .and_then(|db| journal_start(&db));
    let Some(start) = start.map_err(|error| storage_error(path, "read", error))? else {
        return Ok(());
    };
    let journal = journal::path_beside(path);
    match Journal::read(&JournalFile::beside(path), start) {
        Ok(_) => Ok(()),
        Err(error) if error.kind() != io::ErrorKind::InvalidData => {
            Err(storage_error(&journal, "read", error).into())
        }
        Err(_) if !journal.exists() => Err(Damage::missing(&journal, next_step).into()),
        Err(error) => Err(Damage::new(&journal, format!("is damaged: {error}"), next_step).into()),
    }
}

impl Disk {
    /// Opens the log in the database at `path`, with the journal beside it.
    pub(super) fn open(db: Database, path: PathBuf) -> io::Result<(Self, Memory)> {
        let journal = Box::new(JournalFile::beside(&path));
        Self::open_with(db, path, journal, JOURNAL_BYTES)
    }

    pub(super) fn open_with(
        db: Database,
        path: PathBuf,
        journal_file: Box<dyn StorageBackend>,
        journal_bytes: u64,
    ) -> io::Result<(Self, Memory)> {
        let journal_bytes = Some(journal_bytes);
        let mut disk = Self {
            db,
            path,
            journal_file,
            journal_bytes,
            journal: None,
            records: Vec::new(),
            has_failed: false,
        };
        let memory = disk
            .recover()
            .map_err(|error| storage_error(&disk.path, "open the Raft log", error))?;
        Ok((disk, memory))
    }

    fn recover(&mut self) -> Result<Memory, Failure> {
        if let Some(start) = journal_start(&self.db)? {
            let (journal, records) = Journal::read(&*self.journal_file, start)
                .map_err(|error| format!("its journal: {error}"))?;
            self.journal = Some(journal);
            self.records = records;
        }
        // This also creates missing tables.
        self.checkpoint(&[], None)?;
        load(&self.db)
    }

    /// Makes changes durable, together with the commit mark.
    pub(super) fn write(
        &mut self,
        changes: &[&Change],
        committed: Option<LogId>,
        may_journal: bool,
    ) -> io::Result<()> {
        if self.has_failed {
            return Err(storage_error(
                &self.path,
                "write",
                "an earlier write has failed",
            ));
        }
        let started = if may_journal {
            self.start_journal()
        } else {
            Ok(())
        };
        started
            .and_then(|()| self.store(changes, committed))
            .inspect_err(|_| self.has_failed = true)
    }

    fn store(&mut self, changes: &[&Change], committed: Option<LogId>) -> io::Result<()> {
        // The journal takes a batch only if all its changes are appends.
        let rows: Option<Vec<_>> = changes.iter().map(|change| change.rows()).collect();
        if let Some(journal) = &mut self.journal
            && let Some(rows) = rows
        {
            let record = encode(&(committed, Vec::from_iter(rows.into_iter().flatten())));
            let appended = journal.append(&*self.journal_file, &record);
            let has_fit = appended.map_err(|error| {
                storage_error(&journal::path_beside(&self.path), "write", error)
            })?;
            if has_fit {
                self.records.push(record);
                return Ok(());
            }
        }
        self.checkpoint(changes, Some(committed))
            .map_err(|error| storage_error(&self.path, "write", error))?;

        for change in changes {
            if let Change::Erase(receiver) = change {
                let erased = self.erase();
                // Make the rename durable. Otherwise a power loss could bring back the old database, which lacks the
                // entries that are written from now on.
                sync_folder(&self.path)?;
                // The receiver may have stopped waiting.
                let _ = receiver.send(erased);
            }
        }
        Ok(())
    }

    /// Empties the journal and the free pages of the database. A checkpoint must have left the journal without records.
    fn erase(&mut self) -> io::Result<()> {
        replace_by_copy(&mut self.db, &self.path, |from, to| {
            copy_table(ENTRIES, from, to)?;
            copy_table(MARKS, from, to)
        })?;
        if let Some(journal) = &self.journal {
            journal.clear(&*self.journal_file)?;
        }
        Ok(())
    }

    /// Creates the journal, unless that was done or tried. No earlier release can read the log afterwards.
    fn start_journal(&mut self) -> io::Result<()> {
        let Some(bytes) = self.journal_bytes.take() else {
            return Ok(());
        };
        if self.journal.is_some() {
            return Ok(());
        }
        match Journal::create(&*self.journal_file, bytes) {
            Ok(journal) => self.journal = Some(journal),
            Err(error) => {
                tracing::warn!(%error, "failed to create the journal of the Raft log; writes are slower without it");
                // This frees the space of a full disk. The database does not refer to the file.
                let _ = self.journal_file.set_len(0);
                return Ok(());
            }
        }
        self.checkpoint(&[], None)
            .map_err(|error| storage_error(&self.path, "write", error))
    }

    /// Appends the entries of a recovery and sets the vote, in one transaction.
    pub(super) fn extend(&mut self, memory: &Memory, rewrite: &Rewrite) -> io::Result<()> {
        let is_later = memory
            .vote
            .is_some_and(|vote| vote.leader_id.term >= rewrite.vote.leader_id.term);
        if memory.last() != Some(rewrite.after) || is_later {
            let reason =
                "it has changed since the recovery was planned, so there has been a leader";
            return Err(storage_error(&self.path, "write", reason));
        }
        let changes = [
            &Change::append(&rewrite.entries),
            &Change::Vote(rewrite.vote),
        ];
        self.checkpoint(&changes, None)
            .map_err(|error| storage_error(&self.path, "write", error))
    }

    /// Writes the journal's records and then the changes to the database. `committed` is the commit mark to save. If it
    /// is `None`, the mark of the last record is saved, if there is a record.
    fn checkpoint(
        &mut self,
        changes: &[&Change],
        committed: Option<Option<LogId>>,
    ) -> Result<(), Failure> {
        // Entries that this transaction purges are not copied from the journal first.
        let purges = changes.iter().filter_map(|change| match change {
            Change::Purge(upto) => Some(upto.index),
            _ => None,
        });
        let purged = purges.max();
        let mut recorded = None;
        let txn = begin_write(&self.db)?;
        {
            let mut entries = txn.open_table(ENTRIES)?;
            let mut marks = txn.open_table(MARKS)?;
            for record in &self.records {
                let (mark, rows): Record<'_> = postcard::from_bytes(record)?;
                for (index, bytes) in rows.into_iter().filter(|(index, _)| Some(*index) > purged) {
                    entries.insert(index, bytes)?;
                }
                recorded = Some(mark);
            }
            for change in changes {
                match change {
                    Change::Append(rows) => {
                        for (index, bytes) in rows {
                            entries.insert(index, bytes.as_ref())?;
                        }
                    }
                    Change::Vote(vote) => drop(marks.insert(VOTE, encode(vote).as_slice())?),
                    Change::Truncate(from) => entries.retain_in(*from.., |_, _| false)?,
                    Change::Purge(upto) => {
                        entries.retain_in(..=upto.index, |_, _| false)?;
                        marks.insert(PURGED, encode(upto).as_slice())?;
                    }
                    Change::Erase(_) => {}
                }
            }
            if let Some(committed) = committed.or(recorded) {
                marks.insert(COMMITTED, encode(&committed).as_slice())?;
            }
            if let Some(journal) = &self.journal {
                marks.insert(JOURNAL, encode(&journal.next_start()).as_slice())?;
            }
        }
        txn.commit()?;
        self.records.clear();
        if let Some(journal) = &mut self.journal {
            journal.restart();
        }
        Ok(())
    }
}

fn load(db: &Database) -> Result<Memory, Failure> {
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
        let expected = if is_open {
            index.value()
        } else {
            memory.first_index() + memory.entries.len() as u64
        };
        if index.value() != expected || entry.index() != expected {
            return Err(format!("entry {expected} is missing: found {}", index.value()).into());
        }
        memory.entries.push_back(entry);
    }
    let end = memory.first_index() + memory.entries.len() as u64;
    if memory
        .committed
        .is_some_and(|committed| committed.index >= end)
    {
        // The commit mark reached the disk before its entries did, and then the host lost power. Raft finds it again.
        memory.committed = None;
    }
    Ok(memory)
}
