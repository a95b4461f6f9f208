//! Reads from blobs that are still being fetched.
//!
//! A read waits until its range is present and verified. Meanwhile it registers the range as a demand, and the fetch of
//! the blob requests demanded ranges before anything else (`plan/`). Each read checks the content against the hash
//! again, because a host that lost power may have lost content that the store considers verified.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use blixard_core::{BlobHash, ByteRange, Manifest, Part};
use iroh_blobs::protocol::{ChunkRanges, ChunkRangesExt};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::timeout;

use super::store::Reading;
use super::tree::{GROUP_BYTES, whole_groups};
use super::{BlobError, Images};
use blixard_runtime::tasks::{TaskGuard, spawn_tied};

/// Bytes requested around a read whose content is missing. Guests tend to read nearby next, and each request costs a
/// round trip.
const WINDOW_BYTES: u64 = 256 << 10;
/// Bytes requested instead of `WINDOW_BYTES` when the preceding window is present, which suggests a sequential read.
const RUN_BYTES: u64 = 1 << 20;
/// Bytes at the beginning of a disk that must be present before its guest is started. They include the boot sector and
/// the partition table.
const HEAD_BYTES: u64 = 64 << 10;
/// Pause before a removed blob is watched again.
const REOBSERVE_AFTER: Duration = Duration::from_millis(500);

/// Reason why a range cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The range did not arrive in time.
    #[error("bytes {} to {} did not arrive within {} s", range.start, range.end, time_limit.as_secs())]
    TooLate {
        /// Requested range.
        range: Range<u64>,
        /// Time that the read waited.
        time_limit: Duration,
    },
    /// The disk failed, or its content does not match the hash.
    #[error("{0}")]
    Storage(String),
}

/// Range of a blob that a reader waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Demand {
    /// Number of the registration, by which its `PriorityGuard` removes this range.
    number: u64,
    pub(super) blob: BlobHash,
    pub(super) bytes: Range<u64>,
}

/// Ranges of a blob that a reader is expected to need soon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Ahead {
    pub(super) number: u64,
    pub(super) blob: BlobHash,
    /// In the order in which they are expected to be read.
    pub(super) ranges: Arc<[ByteRange]>,
}

/// Ranges to fetch before all other content.
#[derive(Debug, Default)]
pub(super) struct Priorities {
    /// Ranges that readers wait for, oldest first.
    pub(super) waited: Vec<Demand>,
    pub(super) ahead: Vec<Ahead>,
}

/// Ranges to fetch first on this node, shared by readers and fetches. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Demands {
    priorities: watch::Sender<Priorities>,
    last_number: Arc<AtomicU64>,
    /// Time of the last read of each blob that is read while it is fetched.
    last_reads: Arc<Mutex<BTreeMap<BlobHash, Instant>>>,
}

impl Demands {
    pub(super) fn new() -> Self {
        Self {
            priorities: watch::Sender::default(),
            last_number: Arc::default(),
            last_reads: Arc::default(),
        }
    }

    fn last_reads(&self) -> MutexGuard<'_, BTreeMap<BlobHash, Instant>> {
        self.last_reads.lock()
    }

    /// Time of the last read of any of these blobs, if one of them is read while it is fetched.
    pub(super) fn last_read<'a>(
        &self,
        blobs: impl Iterator<Item = &'a BlobHash>,
    ) -> Option<Instant> {
        let reads = self.last_reads();
        blobs.filter_map(|blob| reads.get(blob).copied()).max()
    }

    /// Returns a receiver that is notified when ranges are added, but not when ranges are removed.
    pub(super) fn watch(&self) -> watch::Receiver<Priorities> {
        self.priorities.subscribe()
    }

    fn add(&self, blob: BlobHash, bytes: Range<u64>) -> PriorityGuard {
        let number = self.next_number();
        self.priorities.send_modify(|priorities| {
            priorities.waited.push(Demand {
                number,
                blob,
                bytes,
            })
        });
        PriorityGuard {
            demands: self.clone(),
            number,
        }
    }

    fn next_number(&self) -> u64 {
        self.last_number.fetch_add(1, Ordering::Relaxed)
    }
}

/// Registration of ranges to fetch first. Dropping it removes them.
#[derive(Debug)]
pub struct PriorityGuard {
    demands: Demands,
    number: u64,
}

impl Drop for PriorityGuard {
    fn drop(&mut self) {
        let number = self.number;
        // No notification is needed: a range that is no longer wanted has usually arrived.
        self.demands.priorities.send_if_modified(|priorities| {
            priorities.waited.retain(|demand| demand.number != number);
            priorities.ahead.retain(|ahead| ahead.number != number);
            false
        });
    }
}

/// Reader of a blob that is still being fetched.
#[derive(Debug)]
pub struct PartialBlob {
    images: Images,
    part: Part,
    present: watch::Receiver<ChunkRanges>,
    _observer: TaskGuard,
}

impl Images {
    /// Opens a blob for reading while it is fetched. The caller must protect the blob from removal with `keep`, and
    /// must start its fetch.
    pub fn open_partial(&self, part: Part) -> PartialBlob {
        let (known, present) = watch::channel(ChunkRanges::empty());
        let images = self.clone();
        let observer = spawn_tied(async move { images.observe(part, known).await });
        PartialBlob {
            images: self.clone(),
            part,
            present,
            _observer: observer,
        }
    }

    /// Keeps `known` equal to the whole 16 KiB groups of the blob that are present. Never returns.
    async fn observe(&self, part: Part, known: watch::Sender<ChunkRanges>) {
        loop {
            let mut changes = self.inner.store.watch(part);
            loop {
                let present = changes.borrow_and_update().ranges.clone();
                known.send_replace(whole_groups(&present, part.bytes));
                if changes.changed().await.is_err() {
                    break;
                }
            }
            // The blob was removed, and may be fetched again.
            tokio::time::sleep(REOBSERVE_AFTER).await;
        }
    }

    /// Requests the content that a guest needs before it can start: each part of the image other than the disk, and the
    /// beginning of the disk. This content is fetched before everything else, until the returned guards are dropped.
    pub fn prioritize_boot(&self, manifest: &Manifest) -> Vec<PriorityGuard> {
        let disk = manifest.disk().map(|disk| disk.part);
        let whole = manifest
            .parts()
            .into_iter()
            .filter(|part| Some(*part) != disk);
        let mut wanted: Vec<PriorityGuard> = whole
            .map(|part| self.inner.demands.add(part.hash, 0..part.bytes))
            .collect();
        wanted.extend(disk.map(|disk| {
            self.inner
                .demands
                .add(disk.hash, 0..disk.bytes.min(RUN_BYTES))
        }));
        wanted
    }

    /// Requests ranges that a guest is likely to read, in this order, until the returned registration is dropped. They
    /// come after the ranges that readers wait for, and before all other content.
    pub fn prioritize_ranges(&self, blob: BlobHash, ranges: &[ByteRange]) -> PriorityGuard {
        let demands = &self.inner.demands;
        let number = demands.next_number();
        demands.priorities.send_modify(|priorities| {
            priorities.ahead.push(Ahead {
                number,
                blob,
                ranges: ranges.into(),
            })
        });
        PriorityGuard {
            demands: demands.clone(),
            number,
        }
    }

    /// Returns true if a guest can start now, and read the rest of its disk while the disk is fetched. For that, the
    /// beginning of the disk must be present, and all other parts must be complete. Complete parts that are not sealed
    /// are verified and sealed here.
    ///
    /// # Errors
    /// When the disk fails, or a part does not match its hash.
    pub async fn is_bootable(&self, manifest: &Manifest) -> Result<bool, BlobError> {
        let Some(disk) = manifest.disk().map(|disk| disk.part) else {
            return Ok(false);
        };
        let head = ChunkRanges::bytes(..disk.bytes.min(HEAD_BYTES));
        if !self.present(disk.hash).ranges.is_superset(&head) {
            return Ok(false);
        }
        for part in manifest.parts().into_iter().filter(|part| *part != disk) {
            if self.complete_bytes(part.hash) != Some(part.bytes) {
                return Ok(false);
            }
            if !self.is_sealed(part).await {
                self.rehash(part, |_| ()).await?;
                self.seal(part.hash).await?;
            }
        }
        Ok(true)
    }

    /// Path at which a blob's complete file is, or will be once the blob has been fetched.
    pub fn place(&self, hash: BlobHash) -> std::path::PathBuf {
        self.inner.store.data_path(hash)
    }
}

impl PartialBlob {
    /// Length of the blob in bytes.
    pub fn bytes(&self) -> u64 {
        self.part.bytes
    }

    /// Returns true if the complete range is present.
    pub fn has(&self, range: &Range<u64>) -> bool {
        range.is_empty()
            || self
                .present
                .borrow()
                .is_superset(&ChunkRanges::bytes(range.clone()))
    }

    /// Reads a range of the blob. Waits for missing content to be fetched.
    ///
    /// # Errors
    /// When the content does not arrive within `time_limit`, or cannot be read from this host's disk.
    pub async fn read(
        &self,
        range: Range<u64>,
        time_limit: Duration,
    ) -> Result<Vec<u8>, ReadError> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let demands = &self.images.inner.demands;
        demands.last_reads().insert(self.part.hash, Instant::now());
        let chunks = ChunkRanges::bytes(range.clone());
        let mut present = self.present.clone();
        if !self.has(&range) {
            let window = self.window(&range);
            let _wanted = demands.add(self.part.hash, window);
            let arrived = timeout(
                time_limit,
                present.wait_for(|present| present.is_superset(&chunks)),
            )
            .await;
            // Only the time limit can fail this wait. The channel stays open, because the observer task holds the
            // sender and ends only together with this reader.
            if !matches!(arrived, Ok(Ok(_))) {
                return Err(ReadError::TooLate { range, time_limit });
            }
        }
        self.content(&range).await
    }

    /// Range to request for a read whose content is missing.
    fn window(&self, range: &Range<u64>) -> Range<u64> {
        let start = range.start / WINDOW_BYTES * WINDOW_BYTES;
        let before = ChunkRanges::bytes(start.saturating_sub(WINDOW_BYTES)..start);
        let is_sequential = start > 0 && self.present.borrow().is_superset(&before);
        let length = if is_sequential {
            RUN_BYTES
        } else {
            WINDOW_BYTES
        };
        start
            ..range
                .end
                .max(start.saturating_add(length))
                .min(self.part.bytes)
    }

    async fn content(&self, range: &Range<u64>) -> Result<Vec<u8>, ReadError> {
        let failed = |error: &dyn std::fmt::Display| {
            let Part { hash, .. } = self.part;
            ReadError::Storage(format!(
                "read blob {} at {}: {error:#}",
                hash.short(),
                range.start
            ))
        };
        let length = usize::try_from(range.end - range.start).map_err(|error| failed(&error))?;
        // `Reading` returns whole groups, so the bytes of the first group before `range.start` are cut off below.
        let skipped = usize::try_from(range.start % GROUP_BYTES).map_err(|error| failed(&error))?;
        let chunks = ChunkRanges::bytes(range.clone());
        let mut reading = Reading::new(&self.images.inner.store, self.part, chunks, false);
        let read = reading
            .next(skipped + length)
            .await
            .map_err(|error| failed(&error))?;
        let mut content = read.map(|step| step.bytes).unwrap_or_default();
        content.drain(..skipped.min(content.len()));
        content.truncate(length);
        if content.len() == length {
            Ok(content)
        } else {
            Err(failed(&"the content ends too early"))
        }
    }
}

impl Drop for PartialBlob {
    fn drop(&mut self) {
        self.images
            .inner
            .demands
            .last_reads()
            .remove(&self.part.hash);
    }
}
