//! Lists the entries of the trash, and deletes those that are old, or whose space is needed.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use blixard_api::{TrashEntry, TrashReason, TrashedDisk};
use blixard_core::{DiskOwner, EntryId, State};
use blixard_runtime::{clock, tasks};

use super::store::Key;
use super::{Item, Trash};

/// Intervals at which the free space and the ages are checked, while the trash has entries.
const SPACE_CHECK_EVERY: Duration = Duration::from_secs(2);
const AGE_CHECK_EVERY: Duration = Duration::from_secs(60);
/// Time for which an entry stays that a user has chosen for a restore. By then, the state has the order.
const CHOSEN_FOR: Duration = Duration::from_secs(120);

/// Returns true if only a user may delete an item.
fn may_be_last_copy(state: &State, item: &Item) -> bool {
    // No command has named the loss of a forgotten disk, which may have writes that no other copy has.
    item.reason == TrashReason::Forgotten || state.needs_its_copies(item.disk)
}

fn is_being_restored(state: &State, (entry, disk): Key) -> bool {
    let promotion = state.storage.promotions.get(&disk);
    promotion.is_some_and(|promotion| promotion.id == entry.into())
}

impl Trash {
    /// Returns the entries, oldest first.
    pub fn entries(&self) -> io::Result<Vec<TrashEntry>> {
        let mut by_entry: BTreeMap<EntryId, Vec<Item>> = BTreeMap::new();
        for item in self.inner.store.items()? {
            by_entry.entry(item.entry).or_default().push(item);
        }
        let mut entries: Vec<_> = by_entry.values().map(|it| self.describe(it)).collect();
        entries.sort_by_key(|entry| entry.trashed_at);
        Ok(entries)
    }

    fn describe(&self, items: &[Item]) -> TrashEntry {
        let first = &items[0];
        let mut entry = TrashEntry::new(first.entry, self.inner.me, first.reason, first.trashed_at);
        for item in items {
            let name = item.owner.as_ref().map(DiskOwner::name);
            entry.disks.push(TrashedDisk::new(item.disk, name.as_ref()));
            entry.bytes += item.bytes;
        }
        entry.content_at = first.content_at;

        let is_kept = |state: &State| items.iter().any(|item| may_be_last_copy(state, item));
        if !self.inner.raft.read(is_kept) {
            let keep_ms = u64::from(self.inner.config.keep_hours) * 3_600_000;
            entry.expires_at = Some(first.trashed_at.plus_ms(keep_ms));
        }
        entry
    }

    fn chosen(&self) -> MutexGuard<'_, BTreeMap<EntryId, Instant>> {
        let chosen = self.inner.chosen.lock();
        let mut chosen = chosen.unwrap_or_else(PoisonError::into_inner);
        chosen.retain(|_, at| at.elapsed() < CHOSEN_FOR);
        chosen
    }

    /// Returns the items of an entry, and keeps them until their restore can have begun.
    pub fn choose(&self, entry: EntryId) -> io::Result<Vec<Item>> {
        let _moving = self.lock();
        self.chosen().insert(entry, Instant::now());
        self.inner.store.items_of(entry)
    }

    /// Deletes items, except those that are being restored.
    pub fn delete(&self, keys: &[Key]) -> io::Result<()> {
        keys.iter()
            .try_for_each(|key| self.delete_unless(*key, || false).map(drop))
    }

    /// Returns false if the item stays.
    fn delete_unless(&self, key: Key, is_needed: impl Fn() -> bool) -> io::Result<bool> {
        let folder = {
            let _moving = self.lock();
            if is_needed() || self.inner.raft.read(|state| is_being_restored(state, key)) {
                return Ok(false);
            }
            self.inner.store.begin_deletion(key)?
        };
        tracing::info!(entry = %key.0, disk = %key.1, "deleting a disk of the trash");
        folder.map_or(Ok(()), |folder| self.inner.store.delete_tree(&folder))?;
        Ok(true)
    }

    /// Returns the free bytes of a pool or of the data directory, and all its bytes.
    fn space(&self, pool: Option<&Path>) -> io::Result<(u64, u64)> {
        let space = nix::sys::statvfs::statvfs(pool.unwrap_or(&self.inner.root))?;
        let bytes_of = |blocks: u64| blocks.saturating_mul(space.fragment_size());
        Ok((bytes_of(space.blocks_available()), bytes_of(space.blocks())))
    }

    /// Returns true if a pool or the data directory would be short of space after it has taken further bytes.
    pub(super) fn is_short_after(&self, pool: Option<&Path>, bytes: u64) -> io::Result<bool> {
        if let Some(pool) = pool {
            self.inner.store.pools.files.free_released(pool)?;
        }
        let (free_bytes, total_bytes) = self.space(pool)?;
        let wanted_bytes = self.inner.config.reserve_bytes(total_bytes);
        Ok(free_bytes < wanted_bytes.saturating_add(bytes))
    }

    /// Returns true if an entry may be deleted for the space that it takes in a pool or in the data directory.
    fn is_spare_in(&self, entry: &TrashEntry, pool: Option<&Path>) -> bool {
        let mut pools = entry
            .disks
            .iter()
            .map(|it| self.inner.store.pool_of((entry.id, it.id)));
        entry.expires_at.is_some() && pools.any(|own| own.as_deref() == pool)
    }

    /// Deletes the oldest entries, as far as the pool with this folder needs their space for further bytes. Without a
    /// folder, as far as the data directory does.
    pub fn make_room(&self, pool: Option<&Path>, bytes: u64) -> io::Result<()> {
        if !self.is_short_after(pool, bytes)? {
            return Ok(());
        }
        let entries = self.entries()?;
        let spare = entries.iter().filter(|entry| self.is_spare_in(entry, pool));
        let spare_bytes: u64 = spare.map(|entry| entry.bytes).sum();
        // What would not fit even then must not cost an entry.
        if spare_bytes > 0 && self.space(pool)?.0.saturating_add(spare_bytes) >= bytes {
            self.expire(pool, bytes)?;
        }
        pool.map_or(Ok(()), |pool| {
            self.inner.store.pools.files.free_released(pool)
        })
    }

    /// Deletes the entries that are too old, and makes room. Returns true if entries are left.
    fn expire(&self, pool: Option<&Path>, needed_bytes: u64) -> io::Result<bool> {
        let mut has_entries = false;
        for entry in self.entries()? {
            let is_chosen = || self.chosen().contains_key(&entry.id);
            let is_old = entry.expires_at.is_some_and(|at| at <= clock::now());
            let gives_way = self.is_spare_in(&entry, pool)
                && !is_old
                && self.is_short_after(pool, needed_bytes)?;
            let is_due = is_old || gives_way;
            has_entries |= !is_due || is_chosen();

            let mut is_deleted = false;
            for disk in entry.disks.iter().filter(|_| is_due) {
                is_deleted |= self.delete_unless((entry.id, disk.id), is_chosen)?;
            }
            if gives_way && is_deleted {
                tracing::warn!(
                    entry = %entry.id,
                    "an entry of the trash ends early, because the disk is nearly full; free some space, or lower \
                     trash.reserve_max_gib"
                );
            }
        }
        Ok(has_entries)
    }

    /// Deletes entries as they expire, or as the file system fills. Never returns.
    pub async fn run(self) {
        // An older state may not know that an entry is a last copy.
        while self.inner.raft.barrier().await.is_err() {
            tokio::time::sleep(SPACE_CHECK_EVERY).await;
        }

        let mut last_failure = None;
        for round in 0_u64.. {
            let trash = self.clone();
            let expire = move || {
                if round == 0 {
                    trash.inner.store.finish_deletions()?;
                }
                trash.expire(None, 0)
            };
            let result = tasks::blocking(expire).await.flatten();
            let failure = result.as_ref().err().map(ToString::to_string);
            if let Some(error) = failure.as_ref().filter(|_| failure != last_failure) {
                tracing::warn!(error, "cannot delete old entries of the trash; retrying");
            }
            last_failure = failure;

            if result.unwrap_or(true) {
                self.wait_for_next_check().await;
            } else {
                self.inner.added.notified().await;
            }
        }
    }

    /// Waits until the ages are due to be checked, or the file system is short of space.
    async fn wait_for_next_check(&self) {
        let started = Instant::now();
        while started.elapsed() < AGE_CHECK_EVERY {
            tokio::time::sleep(SPACE_CHECK_EVERY).await;
            let trash = self.clone();
            let is_short = tasks::blocking(move || trash.is_short_after(None, 0)).await;
            if self.inner.config.keep_hours == 0 || is_short.flatten().unwrap_or(false) {
                return;
            }
        }
    }
}
