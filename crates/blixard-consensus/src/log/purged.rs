//! Entries that the log has purged a moment ago. They stay in memory for the receivers of the feed.
//!
//! All sources purge at about the same time. In a burst of writes, the rest of their logs covers less than a second.
//! Without these entries, each member that lags by more would need a snapshot from the leader.

use std::collections::VecDeque;

use crate::blocks::entry_bytes;
use crate::environment::{Entry, LogId};

/// Most bytes that are kept. They hold about 100,000 reports of VMs.
const BYTES_MAX: usize = 32 << 20;

/// Consecutive committed entries, which end where the log begins.
#[derive(Debug, Default)]
pub(super) struct PurgedEntries {
    /// The entry before them.
    previous: Option<LogId>,
    entries: VecDeque<Entry>,
    bytes: usize,
}

impl PurgedEntries {
    /// Adds the entries that a purge through `upto` has removed. `previous` is the last entry of the purge before.
    pub(super) fn add(&mut self, previous: Option<LogId>, removed: Vec<Entry>, upto: LogId) {
        if removed.last().map(|entry| entry.log_id) != Some(upto) {
            // A snapshot from the leader has replaced the log, whose entries may never have been committed.
            *self = Self::default();
            return;
        }
        if self.entries.is_empty() {
            self.previous = previous;
        }
        self.bytes += removed.iter().map(entry_bytes).sum::<usize>();
        self.entries.extend(removed);
        while self.bytes > BYTES_MAX {
            self.forget_first();
        }
    }

    /// Forgets the entries through an index.
    pub(super) fn forget_through(&mut self, index: u64) {
        while self.first_index().is_some_and(|first| first <= index) {
            self.forget_first();
        }
        self.entries.shrink_to_fit();
    }

    fn forget_first(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.bytes -= entry_bytes(&entry);
            self.previous = Some(entry.log_id);
        }
    }

    pub(super) fn first_index(&self) -> Option<u64> {
        self.entries.front().map(|entry| entry.log_id.index)
    }

    /// Returns the entry before the kept ones, and the kept ones.
    pub(super) fn parts(&self) -> (Option<LogId>, &VecDeque<Entry>) {
        (self.previous, &self.entries)
    }
}
