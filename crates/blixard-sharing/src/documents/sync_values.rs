//! Fetches the values that this node lacks, and removes those that no entry names.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blixard_core::BlobHash;
use iroh_docs::NamespaceId;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::stored::{Entry, Space, latest};
use super::sync_entries::{backoff, choose_random};
use super::{DocumentSize, Documents, Spaces};

/// Time in which changes are collected, to handle them together: each scan reads every entry.
pub(super) const BATCH_TIME: Duration = Duration::from_millis(50);
/// Rest after a scan, as a multiple of the scan's duration. Scans of large documents take long, and nothing can be
/// written while all documents are scanned.
const REST_FACTOR: u32 = 20;
/// Longest rest after a scan. A scan may have taken long only because the disk was slow, and missing values wait for
/// the next scan.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// Values that are fetched at the same time.
const FETCHES_MAX: usize = 8;
/// Interval of the scans of all documents when nothing changes.
const SCAN_EVERY: Duration = Duration::from_secs(60);
/// Shortest time between two scans of all documents, for each of their entries. Meanwhile only documents that change
/// are scanned, and unused values stay on the disk.
const FULL_PAUSE_PER_ENTRY: Duration = Duration::from_millis(1);
/// Upper limit of the pause that `FULL_PAUSE_PER_ENTRY` gives.
const FULL_PAUSE_MAX: Duration = Duration::from_secs(30);
/// Limit on the total size of the fetched values of a document from another cluster: every member stores them.
pub(super) const FOLLOWED_BYTES_MAX: u64 = 256 << 20;

impl Documents {
    /// Fetches the missing values of this cluster's documents and removes unused values, for as long as the node runs.
    pub(super) async fn sync_values(&self) {
        let mut changes = self.inner.changes.subscribe();
        let mut failures = 0;
        let mut scanned = BTreeMap::new();
        let mut next_full = Instant::now();
        loop {
            changes.borrow_and_update();
            let begin = Instant::now();
            let is_full = begin >= next_full;
            let result = if is_full {
                self.scan().await
            } else {
                self.scan_changed(&mut scanned).await
            };
            let missing = match result {
                Ok(missing) => missing,
                Err(error) => {
                    tracing::error!(
                        error = format!("{error:#}"),
                        "failed to read documents; retrying"
                    );
                    failures += 1;
                    sleep(backoff(failures)).await;
                    continue;
                }
            };
            let end = Instant::now();
            if is_full {
                next_full = end + self.full_pause();
            }
            let is_whole = self.fetch_all(missing).await;
            failures = if is_whole { 0 } else { failures + 1 };
            if !is_whole {
                // The next scan finds the values that are still missing.
                scanned.clear();
            }
            // A scan of changed documents is followed by one of all, which removes unused values.
            let until_full = if is_full {
                SCAN_EVERY
            } else {
                next_full.saturating_duration_since(Instant::now())
            };
            let _ = timeout(wait_max(failures).min(until_full), changes.changed()).await;
            sleep_until(next_scan(begin, end, Instant::now())).await;
        }
    }

    /// Fetches the missing values of a joined document, for as long as it is followed. Each joined document has its own
    /// loop, so that a cluster that is slow or unreachable delays no other document.
    pub(super) async fn sync_joined_values(&self, space: &Space) {
        let mut failures = 0;
        loop {
            let change_count = self.change_count(space.id);
            // A document that was left a moment ago can no longer be read.
            let entries = self.entries_of(space).await.unwrap_or_default();
            let missing = fitting(
                entries,
                |hash| self.inner.values.has(hash),
                FOLLOWED_BYTES_MAX,
            );
            let is_whole = self
                .fetch_all(missing.into_iter().map(|entry| (space.id, entry)).collect())
                .await;
            failures = if is_whole { 0 } else { failures + 1 };
            let _ = timeout(
                wait_max(failures),
                self.wait_for_change(space.id, change_count),
            )
            .await;
            sleep(BATCH_TIME).await;
        }
    }

    /// Fetches values, up to `FETCHES_MAX` at a time. Returns true when all of them have arrived.
    async fn fetch_all(&self, missing: Vec<(NamespaceId, Entry)>) -> bool {
        let mut fetching = JoinSet::new();
        let mut waiting = missing.into_iter();
        let mut arrived = BTreeSet::new();
        let mut has_all = true;
        loop {
            while fetching.len() < FETCHES_MAX
                && let Some((space, entry)) = waiting.next()
            {
                let documents = self.clone();
                fetching
                    .spawn(async move { documents.fetch(space, &entry).await.then_some(space) });
            }
            let Some(ended) = fetching.join_next().await else {
                break;
            };
            let space = ended.unwrap_or_else(|error| {
                tracing::error!(%error, "fetching a value panicked");
                None
            });
            has_all &= space.is_some();
            arrived.extend(space);
        }
        if !arrived.is_empty() {
            {
                let mut change_counts = self.inner.change_counts.lock();
                for space in arrived {
                    *change_counts.entry(space).or_default() += 1;
                }
            }
            // Wakes the watchers, which can read the values now.
            self.inner.changes.send_modify(|changes| *changes += 1);
        }
        has_all
    }

    /// Returns the shortest time until the next scan of all documents.
    fn full_pause(&self) -> Duration {
        let sizes = self.inner.sizes.lock();
        let entries = sizes.values().map(|size| size.entries).sum::<usize>();
        (FULL_PAUSE_PER_ENTRY * u32::try_from(entries).unwrap_or(u32::MAX)).min(FULL_PAUSE_MAX)
    }

    /// Finds the missing values of those documents of this cluster that have changed since the last call. `scanned` has
    /// the number of changes of each document at that time.
    pub(super) async fn scan_changed(
        &self,
        scanned: &mut BTreeMap<NamespaceId, u64>,
    ) -> anyhow::Result<Vec<(NamespaceId, Entry)>> {
        let open = self.inner.open.borrow().clone();
        let mut missing = BTreeMap::new();
        for space in open.sharing_state.iter().chain(open.own.values()) {
            let change_count = self.change_count(space.id);
            if scanned.get(&space.id) == Some(&change_count) {
                continue;
            }
            let current = latest(self.entries_of(space).await?).filter(|entry| !entry.is_deleted());
            for entry in current.filter(|entry| !self.inner.values.has(entry.hash)) {
                missing.insert(entry.hash, (space.id, entry));
            }
            scanned.insert(space.id, change_count);
        }
        Ok(missing.into_values().collect())
    }

    /// Scans all documents. Finds the values that are named by current entries and missing here, and removes the values
    /// that no current entry names. Returns the missing values of this cluster's own documents.
    async fn scan(&self) -> anyhow::Result<Vec<(NamespaceId, Entry)>> {
        // With this lock held, no task stores a value before its entry.
        let _alone = self.inner.value_lock.write().await;
        let open = self.inner.open.borrow().clone();
        if open.index.is_none() {
            return Ok(Vec::new());
        }

        let is_whole = self.has_all_open(&open).await?;
        let files = self.inner.values.all();
        let is_present = |hash: &BlobHash| files.get(hash) == Some(&true);
        let mut named = BTreeSet::new();
        let mut missing = BTreeMap::new();
        for space in open.sharing_state.iter().chain(open.named()) {
            let is_own = open
                .sharing_state
                .iter()
                .chain(open.own.values())
                .any(|own| own.id == space.id);
            let all = self.redated_entries_of(space).await?;
            let entries = all.len();
            let current: Vec<Entry> = latest(all).collect();
            let bytes = current.iter().map(|entry| entry.bytes).sum();
            let size = DocumentSize {
                keys: current.len(),
                entries,
                bytes,
            };
            self.inner.sizes.lock().insert(space.id, size);
            for entry in current.into_iter().filter(|entry| !entry.is_deleted()) {
                named.insert(entry.hash);
                if is_own && !is_present(&entry.hash) {
                    missing.insert(entry.hash, (space.id, entry));
                }
            }
        }

        let lacking = named.iter().filter(|hash| !is_present(hash)).count();
        self.inner
            .metrics
            .document_values_missing
            .set(i64::try_from(lacking).unwrap_or(i64::MAX));
        if is_whole {
            for hash in files.keys() {
                if !named.contains(hash) {
                    self.inner.values.remove(*hash).await;
                }
            }
        }
        Ok(missing.into_values().collect())
    }

    /// Checks that all documents that the index and the sharing state list are open, and that none has entries in a
    /// backup. Otherwise values of the other documents would seem to be unused.
    async fn has_all_open(&self, open: &Spaces) -> anyhow::Result<bool> {
        let Some(index) = &open.index else {
            return Ok(false);
        };
        let mut listed =
            latest(self.redated_entries_of(index).await?).filter(|entry| !entry.is_deleted());
        let sharing_state = self.inner.sharing_state.borrow();
        let has_joined = sharing_state.unread.is_empty()
            && sharing_state
                .joined
                .keys()
                .all(|name| open.joined.contains_key(name));
        let has_backup = open.all().any(|space| self.backup_path(space).exists());
        let has_own = listed.all(|entry| {
            let mut names = open.own.keys();
            names.any(|name| name.as_str() == entry.key.as_str())
        });
        Ok(has_own && sharing_state.is_read && has_joined && !has_backup)
    }

    /// Fetches the value of an entry from its author, from another member, or from the cluster that shares the
    /// document. Returns true when this node has the value afterwards.
    pub(super) async fn fetch(&self, space: NamespaceId, entry: &Entry) -> bool {
        // A file that could not be read at the last attempt may be readable again.
        if self.inner.values.get(entry.hash).await.is_some() {
            return true;
        }

        let members = self.inner.document_peers.borrow().members.clone();
        let (author, others): (Vec<_>, Vec<_>) =
            members.into_iter().partition(|peer| *peer == entry.author);
        let others_max = others.len();
        for peer in author.into_iter().chain(choose_random(others, others_max)) {
            let value = match self.fetch_from(peer, entry.hash).await {
                Ok(Some(value)) if value.len() as u64 == entry.bytes => value,
                Ok(_) => continue,
                Err(error) => {
                    let error = format!("{error:#}");
                    tracing::debug!(peer = %peer.short(), error, "failed to fetch a value from a member");
                    continue;
                }
            };
            return self.keep_value(value).await;
        }
        match self.fetch_outside(space, entry).await {
            Some(value) => self.keep_value(value).await,
            None => false,
        }
    }

    async fn keep_value(&self, value: Vec<u8>) -> bool {
        let _kept = self.inner.value_lock.read().await;
        match self.inner.values.put(value).await {
            Ok(_) => true,
            Err(error) => {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to store a value; fetching it again later"
                );
                false
            }
        }
    }
}

/// Returns the time of the next scan, after a scan from `begin` to `end` and a change that was noticed at `now`. A
/// change after the rest is handled at once, because a client may be waiting for it.
fn next_scan(begin: Instant, end: Instant, now: Instant) -> Instant {
    let rested = end + ((end - begin) * REST_FACTOR).min(PAUSE_MAX);
    rested.max(now + BATCH_TIME)
}

/// Returns the longest wait for a change, after a number of failures in a row.
fn wait_max(failures: u32) -> Duration {
    if failures == 0 {
        SCAN_EVERY
    } else {
        backoff(failures)
    }
}

/// Returns the entries whose values are missing and still fit into `bytes_max`, together with the present ones.
fn fitting(
    entries: Vec<Entry>,
    is_present: impl Fn(BlobHash) -> bool,
    bytes_max: u64,
) -> Vec<Entry> {
    let current = latest(entries).filter(|entry| !entry.is_deleted());
    let (present, missing): (Vec<Entry>, Vec<Entry>) =
        current.partition(|entry| is_present(entry.hash));
    let mut bytes: u64 = present.iter().map(|entry| entry.bytes).sum();
    // Several keys may have the same value, which is fetched once.
    let mut fitting = BTreeMap::new();
    for entry in missing {
        if bytes + entry.bytes <= bytes_max {
            bytes += entry.bytes;
            fitting.insert(entry.hash, entry);
        }
    }
    fitting.into_values().collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_change_after_the_rest_is_scanned_at_once() {
        let begin = Instant::now();
        let ms = Duration::from_millis;
        let end = begin + ms(80);
        let after = |changed| next_scan(begin, end, end + ms(changed)) - end;
        assert_eq!(
            (after(0), after(1000), after(1600)),
            (ms(1600), ms(1600), ms(1650))
        );
        assert_eq!(after(30_000), ms(30_050));
        let slow = next_scan(begin, begin + ms(60_000), begin + ms(60_000));
        assert_eq!(
            slow - begin,
            ms(60_000) + PAUSE_MAX,
            "a scan that waited for a slow disk"
        );
    }

    #[test]
    fn values_of_a_joined_document_are_fetched_up_to_a_limit() {
        let entry = |key: &str, value: u8, bytes: u64| Entry {
            key: key.parse().unwrap(),
            author: blixard_core::EndpointId([1; 32]),
            hash: BlobHash([value; 32]),
            bytes,
            stamp_us: 1,
        };
        let all = vec![
            entry("a", 1, 40),
            entry("b", 2, 50),
            entry("c", 3, 20),
            entry("d", 4, 10),
            entry("e", 5, 0),
        ];
        let fetched = |present: u8, bytes_max| {
            let missing = fitting(all.clone(), |hash| hash.0[0] == present, bytes_max);
            missing
                .iter()
                .map(|entry| entry.key.to_string())
                .collect::<Vec<_>>()
                .concat()
        };
        assert_eq!(fetched(0, 120), "abcd");
        assert_eq!(fetched(0, 119), "abc");
        assert_eq!(fetched(0, 100), "abd", "a smaller value still fits");
        assert_eq!(fetched(3, 70), "ad", "present values count");
        assert_eq!(fetched(2, 40), "");
    }
}
