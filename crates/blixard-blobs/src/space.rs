//! Disk space for images, and the limit on how much of it they may take.
//!
//! Images never fill the disk completely. The node's log may be on the same disk, and the node stops if it cannot write
//! to it. So every writer checks the free space first.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use blixard_core::{BlobHash, Manifest};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{Images, Progress};
use crate::CacheMax;

/// Bytes that images leave free for the node's log and other data on the same disk.
const RESERVE_BYTES: u64 = 256 << 20;

/// The disk has too little free space.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "no room for {needed_bytes} bytes on the disk of {dir}: {free_bytes} are free, of which {} stay so; free some, or move \
     the data directory to a larger disk",
    RESERVE_BYTES
)]
pub struct NoSpace {
    /// Directory to be written to.
    pub dir: String,
    /// Bytes to be written.
    pub needed_bytes: u64,
    /// Free bytes.
    pub free_bytes: u64,
}

/// Images would take more of the disk than they may.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "no room for {needed_bytes} bytes more: images may take {max_bytes} bytes of this node's disk (cache.max) and take \
     {used_bytes}; `blixard image cache` says why each of them stays"
)]
pub struct NoRoom {
    /// Additional bytes that are needed.
    pub needed_bytes: u64,
    /// Bytes that images take.
    pub used_bytes: u64,
    /// Bytes that images may take.
    pub max_bytes: u64,
}

/// Disk space that images take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// Bytes in use, including imports and fetches under way.
    pub used_bytes: u64,
    /// Limit in bytes; `None` if images may fill the disk.
    pub max_bytes: Option<u64>,
}

impl Usage {
    /// Number of bytes that images may still take.
    pub fn left_bytes(self) -> u64 {
        match self.max_bytes {
            Some(max_bytes) => max_bytes.saturating_sub(self.used_bytes),
            None => u64::MAX,
        }
    }

    /// Checks that images may take `needed_bytes` more.
    pub fn room_for(self, needed_bytes: u64) -> Result<(), NoRoom> {
        let Self {
            used_bytes,
            max_bytes,
        } = self;
        match max_bytes {
            Some(max_bytes) if used_bytes.saturating_add(needed_bytes) > max_bytes => Err(NoRoom {
                needed_bytes,
                used_bytes,
                max_bytes,
            }),
            _ => Ok(()),
        }
    }
}

/// Content that the fetches under way have yet to receive. Without this count, fetches that begin together would each
/// find enough space.
#[derive(Debug, Clone, Default)]
pub(super) struct PendingFetches(Arc<Mutex<BTreeMap<u64, Fetch>>>);

#[derive(Debug)]
struct Fetch {
    progress: watch::Receiver<Progress>,
    /// True once the fetch has passed the check against `cache.max`. Only such fetches count in `pending_bytes`.
    is_reserved: bool,
}

impl PendingFetches {
    fn fetches(&self) -> parking_lot::MutexGuard<'_, BTreeMap<u64, Fetch>> {
        self.0.lock()
    }

    /// Counts a fetch until the returned value is dropped.
    pub(super) fn expect(&self, progress: &watch::Sender<Progress>) -> PendingGuard {
        let mut fetches = self.fetches();
        let number = fetches.last_key_value().map_or(0, |(last, _)| last + 1);
        fetches.insert(
            number,
            Fetch {
                progress: progress.subscribe(),
                is_reserved: false,
            },
        );
        PendingGuard {
            pending: self.clone(),
            number,
        }
    }

    fn bytes(&self, is_counted: impl Fn(&Fetch) -> bool) -> u64 {
        self.fetches()
            .values()
            .filter(|fetch| is_counted(fetch))
            .map(|fetch| fetch.progress.borrow().room_bytes())
            .fold(0, u64::saturating_add)
    }
}

/// Registration of a fetch: see [`PendingFetches::expect`].
pub(super) struct PendingGuard {
    pending: PendingFetches,
    number: u64,
}

impl PendingGuard {
    /// Reserves the space that the fetch needs.
    pub(super) fn reserve_space(&self) {
        if let Some(fetch) = self.pending.fetches().get_mut(&self.number) {
            fetch.is_reserved = true;
        }
    }
}

impl Drop for PendingGuard {
    fn drop(&mut self) {
        self.pending.fetches().remove(&self.number);
    }
}

/// Disk space of all files in some folders. A file that is removed meanwhile counts as 0.
fn allocated_bytes(folders: &[&Path]) -> u64 {
    let files = folders
        .iter()
        .filter_map(|folder| std::fs::read_dir(folder).ok())
        .flatten()
        .flatten();
    // Count blocks, because a fetch writes into a file with holes.
    files
        .filter_map(|file| file.metadata().ok())
        .fold(0, |sum, meta| sum.saturating_add(meta.blocks() * 512))
}

impl Images {
    /// Disk space that images take now. A limit in percent does not apply if the disk does not report its size.
    pub async fn usage(&self) -> Usage {
        let [data, temp] = self.inner.store.folders().map(Path::to_owned);
        let max = self.inner.max;
        let computed = tokio::task::spawn_blocking(move || {
            let disk_bytes =
                rustix::fs::statvfs(&data).map(|disk| disk.f_blocks.saturating_mul(disk.f_frsize));
            let max_bytes = match max {
                CacheMax::Unlimited => None,
                CacheMax::Bytes(bytes) => Some(bytes),
                CacheMax::Percent(percent) => disk_bytes
                    .ok()
                    .map(|bytes| bytes / 100 * u64::from(percent)),
            };
            Usage {
                used_bytes: allocated_bytes(&[&data, &temp]),
                max_bytes,
            }
        });
        computed.await.unwrap_or(Usage {
            used_bytes: 0,
            max_bytes: None,
        })
    }

    /// Disk space of the parts of some images, in bytes.
    pub async fn disk_bytes_of(&self, manifests: Vec<Manifest>) -> u64 {
        let parts: BTreeSet<BlobHash> = manifests
            .iter()
            .flat_map(Manifest::parts)
            .map(|part| part.hash)
            .collect();
        let store = self.inner.store.clone();
        let computed = tokio::task::spawn_blocking(move || {
            let taken = parts
                .iter()
                .filter_map(|hash| std::fs::metadata(store.data_path(*hash)).ok());
            taken.fold(0u64, |sum, meta| sum.saturating_add(meta.blocks() * 512))
        });
        computed.await.unwrap_or(0)
    }

    /// Bytes that fetches with reserved space have yet to receive.
    pub fn pending_bytes(&self) -> u64 {
        self.inner.pending.bytes(|fetch| fetch.is_reserved)
    }

    /// Time of the last write to the parts of an image, or the Unix epoch if there is none.
    pub async fn written_at(&self, manifest: &Manifest) -> SystemTime {
        let paths: Vec<_> = manifest
            .parts()
            .iter()
            .map(|part| self.inner.store.data_path(part.hash))
            .collect();
        let computed = tokio::task::spawn_blocking(move || {
            paths
                .iter()
                .filter_map(|path| std::fs::metadata(path).ok()?.modified().ok())
                .max()
        });
        computed
            .await
            .ok()
            .flatten()
            .unwrap_or(SystemTime::UNIX_EPOCH)
    }

    /// Checks that `cache.max` allows images to take `needed_bytes` more, besides what the fetches under way need.
    /// `check_space` checks the free space of the disk instead.
    pub(super) async fn check_room(&self, needed_bytes: u64) -> Result<(), NoRoom> {
        let pending_bytes = self.inner.pending.bytes(|_| true);
        self.usage()
            .await
            .room_for(needed_bytes.saturating_add(pending_bytes))
    }

    /// Checks that the disk has space for `needed_bytes` more. If the disk does not report its free space, the check
    /// passes, and the write shows whether there is enough.
    pub(super) async fn check_space(&self, needed_bytes: u64) -> Result<(), NoSpace> {
        let dir = self.inner.store.folders()[0].to_owned();
        let dir_name = dir.display().to_string();
        let stats = tokio::task::spawn_blocking(move || rustix::fs::statvfs(&dir)).await;
        let Ok(Ok(space)) = stats else {
            tracing::warn!(dir = dir_name, "failed to read the free space of the disk");
            return Ok(());
        };
        let free_bytes = space.f_bavail.saturating_mul(space.f_frsize);
        if free_bytes.saturating_sub(RESERVE_BYTES) < needed_bytes {
            return Err(NoSpace {
                dir: dir_name,
                needed_bytes,
                free_bytes,
            });
        }
        Ok(())
    }
}
