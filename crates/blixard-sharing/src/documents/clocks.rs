//! Checks this node's clock, which dates its entries and so orders them among those of other members.
//!
//! An entry that is dated ahead wins over all others until that time has come. Other members refuse entries that are
//! dated more than ten minutes ahead, so the document would differ between members. For this reason a node writes
//! nothing while its clock is wrong. Entries that it wrote with a wrong clock get a new time once the clock is right.

use std::io;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::Context;
use blixard_core::UnixMs;
use iroh_docs::sync::MAX_TIMESTAMP_FUTURE_SHIFT;
use iroh_docs::{ContentStatus, SignedEntry};

use super::stored::{Entry, Space, US_IN_MS};
use super::{DocumentError, Documents};
use blixard_runtime::clock;
use blixard_runtime::private_file::write_private;

/// Largest difference from the clocks of the other members with which a node still writes.
const CLOCK_DIFFERENCE_MS_MAX: u64 = 60_000;

/// Result of a comparison with the clocks of other members.
#[derive(Debug, Clone, Copy)]
pub(super) struct Comparison {
    /// Lead of this node's clock over the others; negative when it is behind.
    ahead_ms: i64,
    /// Time that this node's clock showed at the comparison.
    shown: UnixMs,
    at: Instant,
}

impl Comparison {
    /// Returns the current lead of the clock. It differs from the measured one when the clock has been set in the
    /// meantime, which a comparison with the monotonic clock shows.
    fn ahead_ms(&self, shown: UnixMs, at: Instant) -> i64 {
        let passed =
            i64::try_from(at.saturating_duration_since(self.at).as_millis()).unwrap_or(i64::MAX);
        let elapsed = shown
            .0
            .cast_signed()
            .saturating_sub(self.shown.0.cast_signed());
        self.ahead_ms.saturating_add(elapsed).saturating_sub(passed)
    }
}

/// Checks whether an entry is dated so far ahead that members with a right clock refuse it.
fn is_ahead(stamp_us: u64, now: UnixMs) -> bool {
    stamp_us
        > now
            .0
            .saturating_mul(US_IN_MS)
            .saturating_add(MAX_TIMESTAMP_FUTURE_SHIFT)
}

impl Documents {
    /// Stores the measured lead of this node's clock over those of the other members.
    pub fn compare_clock(&self, ahead_ms: i64) {
        let was_right = self.has_right_clock();
        let comparison = Comparison {
            ahead_ms,
            shown: clock::now(),
            at: Instant::now(),
        };
        *self.inner.clock.lock() = Some(comparison);
        if !was_right {
            // Wakes the scan, which can now correct entries that were written with a wrong clock.
            self.inner.changes.send_modify(|changes| *changes += 1);
        }
    }

    /// Returns the clock's lead, if it has been measured.
    fn clock_ahead_ms(&self) -> Option<i64> {
        let comparison = *self.inner.clock.lock();
        comparison.map(|comparison| comparison.ahead_ms(clock::now(), Instant::now()))
    }

    /// Returns true when a comparison with other members has shown that the clock is right. Without a comparison it
    /// returns false: the clock of a host that has just booted may be years behind, and all entries would then seem to
    /// be dated ahead.
    fn has_right_clock(&self) -> bool {
        self.clock_ahead_ms()
            .is_some_and(|ahead| ahead.unsigned_abs() <= CLOCK_DIFFERENCE_MS_MAX)
    }

    /// Refuses to write while the clock is known to be wrong.
    pub(super) fn check_clock(&self) -> Result<(), DocumentError> {
        let is_alone = self.inner.document_peers.borrow().members.is_empty();
        match self.clock_ahead_ms() {
            Some(ahead) if ahead.unsigned_abs() > CLOCK_DIFFERENCE_MS_MAX && !is_alone => {
                Err(DocumentError::ClockApart(ahead / 1000))
            }
            _ => Ok(()),
        }
    }

    /// Returns all entries of a document. When this node's clock is known to be right, entries that are dated too far
    /// ahead are corrected first. The caller holds the write lock of `value_lock`, so that no value is written at the
    /// same time.
    pub(super) async fn redated_entries_of(&self, space: &Space) -> anyhow::Result<Vec<Entry>> {
        let now = clock::now();
        if let Some(left) = self.read_backup(space)? {
            let has_entry_ahead = left.iter().any(|entry| is_ahead(entry.timestamp(), now));
            // A clock that is behind makes entries seem to be dated ahead, and the store would refuse them.
            if self.has_right_clock() || !has_entry_ahead {
                let _lock = self.inner.writing.lock().await;
                self.restore_entries(space, left, now, false).await?;
            }
        }

        let entries = self.entries_of(space).await?;
        if !self.has_right_clock() || !entries.iter().any(|entry| is_ahead(entry.stamp_us, now)) {
            return Ok(entries);
        }
        self.redate_entries(space, now).await?;
        self.entries_of(space).await
    }

    /// Corrects the times of entries that this node wrote while its clock was ahead. Drops those whose key another node
    /// has written as well, because all other members have that node's value.
    async fn redate_entries(&self, space: &Space, now: UnixMs) -> anyhow::Result<()> {
        // The document is empty for a moment below. If it is the sharing state, `refresh_sharing` would then close all
        // joined documents, so this lock keeps that function out.
        let _opening = self.inner.opening.lock().await;
        let _lock = self.inner.writing.lock().await;
        let all = self.signed_entries(space).await?;
        // If the host fails during the next steps, the entries are restored from this file.
        write_private(&self.backup_path(space), &postcard::to_vec(&all)?)?;

        // The store never replaces an entry with an older one. So the document is dropped and opened again without
        // entries.
        self.inner.store.close(space.id).await?;
        self.inner.store.drop_replica(space.id).await?;
        self.inner
            .deletions
            .lock()
            .forget(space.id, |stamp_us| is_ahead(stamp_us, now));
        self.open_space(space).await?;
        self.restore_entries(space, all, now, true).await?;
        tracing::warn!(
            "corrected the times of entries that this node wrote while its clock was ahead"
        );
        Ok(())
    }

    /// Returns the path of the file that holds a document's entries while their times are corrected.
    pub(super) fn backup_path(&self, space: &Space) -> PathBuf {
        self.inner.dir.join(format!("anew-{}", space.id))
    }

    /// Reads the entries from that file. It exists only when the node ended before all of them were restored.
    fn read_backup(&self, space: &Space) -> anyhow::Result<Option<Vec<SignedEntry>>> {
        let path = self.backup_path(space);
        match std::fs::read(&path) {
            Ok(left) => postcard::from_bytes(&left)
                .map(Some)
                .with_context(|| format!("read {}", path.display())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
        }
    }

    /// Restores the entries of a document from the backup, with a corrected time where needed. An entry with a
    /// corrected time is written only if the document has no entry for its key.
    ///
    /// `has_latest` means that this node has written nothing since it made the backup. An entry of this node in the
    /// document is then an earlier one that another member has sent back, and is replaced too.
    pub(super) async fn restore_entries(
        &self,
        space: &Space,
        backup: Vec<SignedEntry>,
        now: UnixMs,
        has_latest: bool,
    ) -> anyhow::Result<()> {
        let own = self.inner.transport.id();
        let (ahead, valid): (Vec<SignedEntry>, Vec<SignedEntry>) = backup
            .into_iter()
            .partition(|entry| is_ahead(entry.timestamp(), now));
        for entry in valid {
            self.insert(space, entry, own, ContentStatus::Complete)
                .await?;
        }

        for entry in &ahead {
            let Some(entry) = Entry::read(entry) else {
                continue;
            };
            if entry.author != own || space.secret.is_none() {
                continue;
            }
            let before = self.written(space, &entry.key).await?;
            if before
                .as_ref()
                .is_none_or(|before| has_latest && before.author == own)
            {
                let value = if entry.is_deleted() {
                    None
                } else {
                    Some((entry.hash, entry.bytes))
                };
                self.write(space, &entry.key, before.as_ref(), value)
                    .await?;
            }
        }

        self.inner.store.flush_store().await?;
        let path = self.backup_path(space);
        std::fs::remove_file(&path).with_context(|| format!("remove {}", path.display()))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_corrected_clock_counts_as_right_at_once() {
        let at = Instant::now();
        let comparison = Comparison {
            ahead_ms: 86_400_000,
            shown: UnixMs(90_000_000),
            at,
        };
        let later = at + Duration::from_secs(5);
        assert_eq!(
            comparison.ahead_ms(UnixMs(90_005_000), later),
            86_400_000,
            "the clock was not set"
        );
        assert_eq!(
            comparison.ahead_ms(UnixMs(3_605_000), later),
            0,
            "the clock was corrected"
        );
    }
}
