//! Store for blobs on this host's disk: plain files, the ranges of them that were verified, and the list of kept blobs.
//!
//! A blob has up to three files in `data/`, named by its hash. `.data` is the content, each byte at its own offset.
//! `.tree` has the hashes that prove the content: a pair for each node above the groups of 16 KiB, parents first.
//! `.ranges` has the verified ranges until the blob is sealed (`ranges.rs`); a blob without this file is complete.
//! `names.json` beside `data/` says what keeps which blobs; all others are removed. `temp/` holds files that are being
//! imported or removed, and is emptied at each start.
//!
//! States of a blob: *missing*, *partial*, *whole*. The files stay consistent if the process dies at any moment: an
//! entry of `names.json` is written before the blob that it keeps, verified ranges are recorded after the content, and
//! files to be removed are first moved to `temp/`.

mod ranges;
mod reading;
mod scan;
mod sealing;
mod temp;
#[cfg(test)]
mod tests;
mod writing;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Context;
use blixard_core::{BlobHash, ImageId, Manifest, Part};
use iroh_blobs::protocol::{ChunkRanges, ChunkRangesExt};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};

use super::tree::spans;
use blixard_runtime::damage::Damage;
use blixard_runtime::kept::{FileKind, KeptFile};
use blixard_runtime::private_file::write_private;
use blixard_runtime::tasks::blocking;
use ranges::{Verified, boot_id};
pub(super) use reading::Reading;
use scan::scan;
pub(super) use sealing::{is_sealed, seal_file};
pub(super) use temp::Temp;
pub(super) use writing::{WRITE_OUT_BYTES, Writer, begin_write_out};

/// File with the names, beside the folder with the blobs.
const NAMES: &str = "names.json";
/// Description of the file. Every image of the largest catalog, with four parts each, takes less than 8 MiB.
const FILE_KIND: FileKind = FileKind {
    what: "which images are kept",
    bytes_max: 16 << 20,
    next_step: "move the folder images/ away: this node then fetches again what other nodes hold; an image that no other node holds has to \
           be imported again, from its file or from images/data",
};
/// Content of `names.json`: the images and the names that keep blobs from being removed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Names {
    images: BTreeMap<ImageId, Parts>,
    /// Blobs that are kept under a name, independent of images.
    held: BTreeMap<String, BTreeSet<BlobHash>>,
}

/// Blobs of an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Parts {
    blobs: BTreeSet<BlobHash>,
    /// Blob with the index of the disk's chunks.
    chunks: Option<BlobHash>,
}

impl Names {
    /// Returns the blobs that are kept. The `dropped` image does not count as keeping its blobs.
    fn blobs_without(&self, dropped: Option<ImageId>) -> BTreeSet<BlobHash> {
        let images = self
            .images
            .iter()
            .filter(|(image, _)| Some(**image) != dropped);
        let blobs = images.flat_map(|(_, parts)| &parts.blobs);
        blobs.chain(self.held.values().flatten()).copied().collect()
    }
}

/// Content of a blob that is on this node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Held {
    /// Length of the blob; 0 while unknown.
    pub(super) bytes: u64,
    /// Verified ranges.
    pub(super) ranges: ChunkRanges,
    /// Ranges that were verified once and may be damaged since, by a power loss or by the disk: see [`Store::prove`].
    doubtful: ChunkRanges,
}

impl Held {
    fn whole(bytes: u64) -> Self {
        Self {
            bytes,
            ranges: ChunkRanges::bytes(..bytes),
            doubtful: ChunkRanges::empty(),
        }
    }

    pub(super) fn is_whole(&self) -> bool {
        self.bytes > 0 && self.ranges.is_superset(&ChunkRanges::bytes(..self.bytes))
    }

    /// Number of bytes that are present.
    pub(super) fn total_bytes(&self) -> u64 {
        spans(&self.ranges, self.bytes)
            .map(|span| span.end - span.start)
            .sum()
    }
}

type Blobs = BTreeMap<BlobHash, Arc<watch::Sender<Held>>>;

#[derive(Debug, Default)]
struct BlobTable {
    blobs: Blobs,
    /// Blobs that must not be removed though nothing keeps them yet, with the number of their guards.
    guarded: BTreeMap<BlobHash, usize>,
}

/// Locks for long operations that only one thread may do at a time. The lock of the table is never held during these.
#[derive(Debug, Default)]
struct Locks {
    collecting: Mutex<()>,
    /// One lock for each blob, held while `Store::prove` checks its doubtful ranges.
    proving: Mutex<BTreeMap<BlobHash, Arc<Mutex<()>>>>,
}

/// Store for the blobs of a folder. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Store(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    data: PathBuf,
    temp: PathBuf,
    names: KeptFile<Names>,
    table: Mutex<BlobTable>,
    /// Set only while the table is locked, so that it does not change for a thread that holds that lock.
    is_closed: AtomicBool,
    locks: Locks,
    /// Notifies that some blobs may no longer be kept.
    released: Notify,
}

impl Store {
    /// Checks that the list of names exists if the folder has blobs, and that it can be read.
    ///
    /// # Errors
    /// [`Damage`] when the list is missing or damaged.
    pub(super) fn check(dir: &Path) -> anyhow::Result<()> {
        let names = dir.join(NAMES);
        let has_blobs =
            fs::read_dir(dir.join("data")).is_ok_and(|mut blobs| blobs.next().is_some());
        if has_blobs && !names.exists() {
            return Err(Damage::missing(&names, FILE_KIND.next_step).into());
        }
        KeptFile::<Names>::open(&names, &FILE_KIND).map(drop)
    }

    /// Opens the folder, or creates it, and removes what a crash left behind. No other process may have it open.
    ///
    /// # Errors
    /// When the folder cannot be used, and [`Damage`] when its names are damaged.
    pub(super) fn open(dir: &Path) -> anyhow::Result<Self> {
        Self::check(dir)?;
        let data = dir.join("data");
        let temp = dir.join("temp");
        let names = dir.join(NAMES);
        for folder in [&data, &temp] {
            fs::create_dir_all(folder).with_context(|| format!("create {}", folder.display()))?;
        }
        if !names.exists() {
            // Create the file before there is any blob. Blobs without it count as damage.
            write_private(&names, b"{}\n")?;
        }

        for file in fs::read_dir(&temp)
            .context("list the temporary files")?
            .flatten()
        {
            fs::remove_file(file.path())
                .with_context(|| format!("remove {}", file.path().display()))?;
        }

        let blobs = scan(&data).with_context(|| format!("list the blobs in {}", data.display()))?;
        let table = Mutex::new(BlobTable {
            blobs,
            ..BlobTable::default()
        });
        let names = KeptFile::open(&names, &FILE_KIND)?;
        let store = Self(Arc::new(Inner {
            data,
            temp,
            names,
            table,
            is_closed: AtomicBool::default(),
            locks: Locks::default(),
            released: Notify::new(),
        }));
        store.collect();
        Ok(store)
    }

    fn table(&self) -> MutexGuard<'_, BlobTable> {
        self.0.table.lock()
    }

    /// Stops all writes and removals. Operations on blobs that are under way fail.
    pub(super) fn close(&self) {
        let _table = self.table();
        self.0.is_closed.store(true, Ordering::Relaxed);
    }

    /// Fails once the store is closed, because another process may use its folder by then.
    fn check_open(&self) -> io::Result<()> {
        if self.0.is_closed.load(Ordering::Relaxed) {
            return Err(io::Error::other("the node is being stopped"));
        }
        Ok(())
    }

    /// Folder with the blobs, and the one with temporary files.
    pub(super) fn folders(&self) -> [&Path; 2] {
        [&self.0.data, &self.0.temp]
    }

    fn path(&self, hash: BlobHash, kind: &str) -> PathBuf {
        self.0.data.join(format!("{hash}.{kind}"))
    }

    /// Path of a blob's content, which may not exist yet.
    pub(super) fn data_path(&self, hash: BlobHash) -> PathBuf {
        self.path(hash, "data")
    }

    /// Path of the hashes that prove a blob.
    pub(super) fn tree_path(&self, hash: BlobHash) -> PathBuf {
        self.path(hash, "tree")
    }

    fn ranges_path(&self, hash: BlobHash) -> PathBuf {
        self.path(hash, "ranges")
    }

    /// Creates a path for a temporary file, which is removed when the returned value is dropped.
    pub(super) fn temp(&self) -> Temp {
        Temp::new(&self.0.temp)
    }

    /// Content of a blob that is on this node now.
    pub(super) fn held(&self, hash: BlobHash) -> Held {
        self.table()
            .blobs
            .get(&hash)
            .map(|held| held.borrow().clone())
            .unwrap_or_default()
    }

    /// Watches the content of a blob that is on this node. The channel closes when the blob is removed.
    pub(super) fn watch(&self, blob: Part) -> watch::Receiver<Held> {
        self.table()
            .blobs
            .entry(blob.hash)
            .or_insert_with(|| Self::new_record(blob))
            .subscribe()
    }

    /// Returns the record of a blob of which this node has no content yet.
    fn new_record(blob: Part) -> Arc<watch::Sender<Held>> {
        Arc::new(watch::Sender::new(Held {
            bytes: blob.bytes,
            ..Held::default()
        }))
    }

    /// Keeps the parts of an image, present or not.
    ///
    /// # Errors
    /// When the change cannot be written to disk.
    pub(super) async fn keep(&self, image: ImageId, manifest: &Manifest) -> anyhow::Result<()> {
        let blobs = manifest.parts().iter().map(|part| part.hash).collect();
        let chunks = manifest
            .disk()
            .and_then(|disk| disk.chunks)
            .map(|chunks| chunks.hash);
        self.0
            .names
            .change(
                |names| drop(names.images.insert(image, Parts { blobs, chunks })),
                |_| (),
            )
            .await
    }

    /// Keeps blobs under a name.
    ///
    /// # Errors
    /// When the change cannot be written to disk.
    pub(super) async fn hold(&self, name: &str, blobs: &[BlobHash]) -> anyhow::Result<()> {
        let blobs = blobs.iter().copied().collect();
        self.0
            .names
            .change(
                |names| drop(names.held.insert(name.to_owned(), blobs)),
                |_| (),
            )
            .await
    }

    /// Stops keeping an image. Its parts are removed soon, unless something else keeps them.
    ///
    /// # Errors
    /// When the change cannot be written to disk, even after the parts were removed.
    pub(super) async fn drop_image(&self, image: ImageId) -> anyhow::Result<()> {
        let forget = |names: &mut Names| drop(names.images.remove(&image));
        if self.0.names.change(forget, |_| ()).await.is_err() {
            // A full disk has no space for the new list until the parts are gone.
            let store = self.clone();
            blocking(move || store.collect_without(Some(image))).await?;
            self.0.names.change(forget, |_| ()).await?;
        }
        self.0.released.notify_one();
        Ok(())
    }

    /// Stops keeping the blobs under a name, like [`Self::drop_image`].
    ///
    /// # Errors
    /// When the change cannot be written to disk.
    pub(super) async fn release(&self, name: &str) -> anyhow::Result<()> {
        self.0
            .names
            .change(|names| drop(names.held.remove(name)), |_| ())
            .await?;
        self.0.released.notify_one();
        Ok(())
    }

    /// Images that are kept.
    pub(super) fn images(&self) -> BTreeSet<ImageId> {
        self.0
            .names
            .watch()
            .borrow()
            .images
            .keys()
            .copied()
            .collect()
    }

    /// Blobs of the images that are kept.
    #[cfg(test)]
    pub(super) fn parts(&self) -> BTreeMap<ImageId, BTreeSet<BlobHash>> {
        self.0
            .names
            .read()
            .images
            .into_iter()
            .map(|(image, parts)| (image, parts.blobs))
            .collect()
    }

    /// Chunk indexes of all images that are kept.
    pub(super) fn indexes(&self) -> BTreeSet<BlobHash> {
        self.0
            .names
            .watch()
            .borrow()
            .images
            .values()
            .filter_map(|parts| parts.chunks)
            .collect()
    }

    /// Names under which blobs are kept.
    pub(super) fn names(&self) -> BTreeSet<String> {
        self.0.names.watch().borrow().held.keys().cloned().collect()
    }

    /// Waits until some blobs may no longer be kept.
    pub(super) async fn released(&self) {
        self.0.released.notified().await;
    }

    /// Removes all unused blobs, and returns when their space is free. It blocks.
    pub(super) fn collect(&self) {
        self.collect_without(None);
    }

    /// Removes all unused blobs, like [`Self::collect`], as if the `dropped` image were no longer kept.
    fn collect_without(&self, dropped: Option<ImageId>) {
        let _lock = lock(&self.0.locks.collecting);
        let mut gone = Vec::new();
        {
            let mut table = self.table();
            if self.check_open().is_err() {
                return;
            }
            // A name is written before its blob arrives. Both are read while the table is locked, so no kept blob is
            // missed.
            let kept = self.0.names.watch().borrow().blobs_without(dropped);
            let BlobTable { blobs, guarded } = &mut *table;
            blobs.retain(|hash, _| {
                if kept.contains(hash) || guarded.contains_key(hash) {
                    return true;
                }
                match self.move_to_temp(*hash) {
                    Ok(files) => gone.extend(files),
                    Err(error) => {
                        tracing::warn!(blob = %hash, %error, "failed to remove an unused blob");
                        return true;
                    }
                }
                false
            });
        }
        // Removing a large file takes time, so do it after the table is unlocked.
        drop(gone);
    }

    /// Moves the files of a blob away, the content first. Without the content the others mean nothing, and may stay.
    fn move_to_temp(&self, hash: BlobHash) -> io::Result<Vec<Temp>> {
        let mut gone = Vec::new();
        let content = self.data_path(hash);
        for path in [&content, &self.tree_path(hash), &self.ranges_path(hash)] {
            let away = self.temp();
            match fs::rename(path, away.path()) {
                Ok(()) => gone.push(away),
                Err(error) => {
                    away.forget();
                    match error.kind() {
                        io::ErrorKind::NotFound => {}
                        _ if *path == content => return Err(error),
                        _ => {
                            tracing::warn!(file = %path.display(), %error, "failed to remove a leftover file")
                        }
                    }
                }
            }
        }
        Ok(gone)
    }

    /// Protects a blob from removal until the returned guard is dropped.
    fn guard(&self, hash: BlobHash) -> Guard {
        *self.table().guarded.entry(hash).or_default() += 1;
        Guard {
            store: self.clone(),
            hash,
        }
    }

    /// Moves a complete blob into its place, from a sealed file with the content and a file with its tree. A blob that
    /// is already sealed there stays.
    ///
    /// # Errors
    /// When the disk fails.
    pub(super) fn place(&self, blob: Part, content: Temp, tree: Temp) -> io::Result<Guard> {
        let guard = self.guard(blob.hash);
        let place = self.data_path(blob.hash);
        // Keep the replaced file open until the table is unlocked, because removing a large file takes time.
        let _replaced = File::open(&place).ok();
        let mut table = self.table();
        self.check_open()?;
        let is_sealed_there = fs::metadata(&place).is_ok_and(|meta| is_sealed(&meta, blob.bytes));
        if !is_sealed_there {
            // The complete tree also proves a partial blob, so a crash between these steps does no harm.
            fs::rename(tree.path(), self.tree_path(blob.hash))?;
            tree.forget();
            fs::rename(content.path(), &place)?;
            content.forget();
            remove(&self.ranges_path(blob.hash))?;
        }
        let whole = Held::whole(blob.bytes);
        match table.blobs.entry(blob.hash) {
            Entry::Occupied(known) => drop(known.get().send_replace(whole)),
            Entry::Vacant(free) => drop(free.insert(Arc::new(watch::Sender::new(whole)))),
        }
        drop(table);
        // Flush the folder even if the blob was already there: another thread may have just moved it there, and not
        // have flushed yet.
        File::open(&self.0.data)?.sync_all()?;
        Ok(guard)
    }

    /// Reads the doubtful ranges of a blob. The intact ones count as present again. It blocks.
    ///
    /// # Errors
    /// When the disk fails, or the node is being stopped. The ranges are then still doubtful at the next start.
    pub(super) fn prove(&self, hash: BlobHash) -> io::Result<()> {
        if self.doubted(hash).is_none() {
            return Ok(());
        }

        // Every writer of the blob calls this function first, so no ranges are added meanwhile.
        let mutex = lock(&self.0.locks.proving).entry(hash).or_default().clone();
        let _lock = lock(&mutex);
        let _guard = self.guard(hash);
        // Another thread may have proven the ranges while this thread waited for the lock.
        let Some((known, held)) = self.doubted(hash) else {
            return Ok(());
        };
        let Held {
            bytes,
            ranges,
            doubtful,
        } = held;

        let proven =
            Reading::new(self, Part { hash, bytes }, doubtful, false).proven(self)? | ranges;
        // Write the new `.ranges` file, with the current boot id, under a temporary name. It is moved into place below.
        let mark = self.temp();
        Verified {
            bytes,
            ranges: proven.clone(),
        }
        .write(&mark, boot_id())?;
        File::open(mark.path())?.sync_all()?;

        let table = self.table();
        self.check_open()?;
        let is_same = table
            .blobs
            .get(&hash)
            .is_some_and(|now| Arc::ptr_eq(now, &known));
        // The blob may have been imported completely meanwhile.
        if is_same && !known.borrow().is_whole() {
            fs::rename(mark.path(), self.ranges_path(hash))?;
            mark.forget();
            known.send_replace(Held {
                bytes,
                ranges: proven,
                doubtful: ChunkRanges::empty(),
            });
        }
        Ok(())
    }

    /// Returns the record of a blob and its present value, if the blob has doubtful ranges.
    fn doubted(&self, hash: BlobHash) -> Option<(Arc<watch::Sender<Held>>, Held)> {
        let known = self.table().blobs.get(&hash).cloned()?;
        let held = known.borrow().clone();
        if held.doubtful.is_empty() {
            return None;
        }
        Some((known, held))
    }
}

/// Waits until no other thread holds this lock.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Protects a blob from removal until it is dropped.
#[derive(Debug)]
pub(super) struct Guard {
    store: Store,
    hash: BlobHash,
}

impl Drop for Guard {
    fn drop(&mut self) {
        let mut table = self.store.table();
        if let Entry::Occupied(mut count) = table.guarded.entry(self.hash) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        drop(table);
        self.store.0.released.notify_one();
    }
}
