//! Lists the entries of the trash, and deletes those that are old, or whose space is needed.

use std::collections::BTreeMap;
use std::io;
use std::io::ErrorKind::{InvalidData, NotFound};
use std::path::Path;
use std::time::{Duration, Instant};

use blixard_api::{TrashEntry, TrashReason, TrashedDisk};
use blixard_core::stamp::KeptTime;
use blixard_core::{DiskOwner, EntryId, State, UnixMs};
use blixard_runtime::{clock, tasks};
use parking_lot::MutexGuard;

use super::store::Key;
use super::{Item, Trash};

/// Intervals at which the free space and the ages are checked, while the trash has entries.
const SPACE_CHECK_EVERY: Duration = Duration::from_secs(2);
const AGE_CHECK_EVERY: Duration = Duration::from_secs(60);
/// Time for which an entry is protected after a user has chosen it for a restore. By then, the state has the promotion
/// of the restore, which protects the entry.
const CHOSEN_FOR: Duration = Duration::from_secs(120);
/// Time after which the age of an item is saved. A reboot of the host loses the rest, so the item stays that much longer.
const SAVE_AGE_EVERY_MS: u64 = 3_600_000;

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
        let mut entries: Vec<_> = by_entry
            .values()
            .map(|items| self.describe(items))
            .collect();
        entries.sort_by_key(|entry| entry.trashed_at);
        Ok(entries)
    }

    fn describe(&self, items: &[Item]) -> TrashEntry {
        let first = &items[0];
        let mut entry = TrashEntry::new(first.entry, self.inner.me, first.reason, first.trashed_at);
        for item in items {
            let name = item.owner.as_ref().map(DiskOwner::name);
            let mut disk = TrashedDisk::new(item.disk, name.as_ref());
            disk.stamp = self.stamp_of(item).ok().flatten();
            entry.disks.push(disk);
            entry.bytes += item.bytes;
        }
        entry.content_at = first.content_at;

        if items.iter().all(|item| self.may_expire(item)) {
            entry.expires_at = Some(self.time_of_expiry(first));
        }
        entry
    }

    /// Returns false if only a user may delete an item.
    fn may_expire(&self, item: &Item) -> bool {
        // No user has asked to delete a forgotten disk, and it may have writes that no other copy has.
        if item.reason == TrashReason::Forgotten {
            return false;
        }
        let raft = &self.inner.raft;
        let is_needed = raft.read(|state| state.needs_its_copies(item.disk));
        match self.stamp_of(item) {
            Ok(stamp) => raft.read(|state| state.may_expire(item.disk, stamp.as_ref())),
            // The file is gone, or is a mixture of two points, so no guest could use it.
            Err(error) if matches!(error.kind(), NotFound | InvalidData) => !is_needed,
            Err(_) => false,
        }
    }

    /// Returns the time for which an item has yet to stay. It is counted by the host's uptime, so a change of the wall
    /// clock has no effect.
    fn remaining_ms(&self, item: &Item) -> u64 {
        let kept_ms = item.kept.map_or(0, |kept| kept.at(clock::uptime()).ms);
        self.keep_ms().saturating_sub(kept_ms)
    }

    fn keep_ms(&self) -> u64 {
        u64::from(self.inner.config.keep_hours) * 3_600_000
    }

    /// Returns the time of day at which an item expires, for people. It is the same in each listing.
    fn time_of_expiry(&self, item: &Item) -> UnixMs {
        const MINUTE_MS: u64 = 60_000;
        let planned = item.trashed_at.plus_ms(self.keep_ms());
        let expected = clock::now().plus_ms(self.remaining_ms(item));
        // The two differ if the host was off, or its clock was set.
        if expected.0.abs_diff(planned.0) < MINUTE_MS {
            return planned;
        }
        UnixMs(expected.0.next_multiple_of(MINUTE_MS))
    }

    /// Saves the ages of the items, so that a reboot of the host does not begin them anew.
    fn save_ages(&self) -> io::Result<()> {
        let _moving = self.lock();
        for mut item in self.inner.store.items()? {
            let now = clock::uptime();
            let kept = match item.kept {
                _ if item.reason == TrashReason::Forgotten => continue,
                Some(kept) if kept.at(now).ms - kept.ms < SAVE_AGE_EVERY_MS => continue,
                Some(kept) => kept.at(now),
                None => KeptTime::new(now),
            };
            item.kept = Some(kept);
            self.inner.store.write_record(&item)?;
        }
        Ok(())
    }

    fn chosen(&self) -> MutexGuard<'_, BTreeMap<EntryId, Instant>> {
        let mut chosen = self.inner.chosen.lock();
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

    /// Deletes an item, unless `is_needed` returns true or the item is being restored. Returns false if the item stays.
    fn delete_unless(&self, key: Key, is_needed: impl Fn() -> bool) -> io::Result<bool> {
        let folder = {
            let _moving = self.lock();
            if is_needed() || self.inner.raft.read(|state| is_being_restored(state, key)) {
                return Ok(false);
            }
            self.inner.store.begin_deletion(key)?
        };
        tracing::info!(entry = %key.0, disk = %key.1, "deleting a disk of the trash");
        if let Some(folder) = folder {
            self.inner.store.delete_tree(&folder)?;
        }
        Ok(true)
    }

    /// Returns the free bytes of a pool or of the data directory, and all its bytes.
    fn space(&self, pool: Option<&Path>) -> io::Result<(u64, u64)> {
        let space = nix::sys::statvfs::statvfs(pool.unwrap_or(&self.inner.root))?;
        let free_bytes = space
            .blocks_available()
            .saturating_mul(space.fragment_size());
        let total_bytes = space.blocks().saturating_mul(space.fragment_size());
        Ok((free_bytes, total_bytes))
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
            .map(|disk| self.inner.store.pool_of((entry.id, disk.id)));
        entry.expires_at.is_some() && pools.any(|own| own.as_deref() == pool)
    }

    /// Deletes the oldest entries until `bytes` more fit into the pool with this folder, beside the reserve. With
    /// `None`, makes room in the data directory.
    pub fn make_room(&self, pool: Option<&Path>, bytes: u64) -> io::Result<()> {
        if !self.is_short_after(pool, bytes)? {
            return Ok(());
        }
        let entries = self.entries()?;
        let spare = entries.iter().filter(|entry| self.is_spare_in(entry, pool));
        let spare_bytes: u64 = spare.map(|entry| entry.bytes).sum();
        // Delete nothing if `bytes` would not fit even after the deletion of all spare entries.
        if spare_bytes > 0 && self.space(pool)?.0.saturating_add(spare_bytes) >= bytes {
            self.expire(pool, bytes)?;
        }
        if let Some(pool) = pool {
            self.inner.store.pools.files.free_released(pool)?;
        }
        Ok(())
    }

    /// Deletes the entries that are too old, and makes room. Returns true if entries are left.
    fn expire(&self, pool: Option<&Path>, needed_bytes: u64) -> io::Result<bool> {
        let mut has_entries = false;
        for entry in self.entries()? {
            let is_chosen = || self.chosen().contains_key(&entry.id);
            let items = self.inner.store.items_of(entry.id)?;
            let has_had_its_time = items.iter().all(|item| self.remaining_ms(item) == 0);
            let is_old = entry.expires_at.is_some() && has_had_its_time;
            let gives_way = self.is_spare_in(&entry, pool)
                && !is_old
                && self.is_short_after(pool, needed_bytes)?;
            let is_due = is_old || gives_way;
            has_entries |= !is_due || is_chosen();

            if !is_due {
                continue;
            }

            let mut is_deleted = false;
            for disk in &entry.disks {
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
        // Catch up with the cluster first. An outdated state may not show that an entry is the last copy of a disk.
        while self.inner.raft.barrier().await.is_err() {
            tokio::time::sleep(SPACE_CHECK_EVERY).await;
        }

        let mut last_failure = None;
        // An earlier process, or a failed round, may have left entries half deleted.
        let mut may_have_remains = true;
        loop {
            let trash = self.clone();
            let expired = tasks::blocking(move || {
                let mut finished = Ok(());
                if may_have_remains {
                    finished = trash.inner.store.finish_deletions();
                }
                // Remains that cannot be deleted must not keep the other entries from expiring.
                let has_entries = trash.expire(None, 0)?;
                trash.save_ages()?;
                finished.map(|()| has_entries)
            });
            let result = expired.await.flatten();
            let failure = result.as_ref().err().map(ToString::to_string);
            if failure != last_failure
                && let Some(error) = &failure
            {
                tracing::warn!(error, "cannot delete old entries of the trash; retrying");
            }
            may_have_remains = failure.is_some();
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
