//! Complete blobs on the disk: sealing them, reading them from the disk instead of the page cache, and marking damaged
//! ones. To seal a blob is to flush its files and make its content read-only, which marks it as complete and durable.

use std::collections::btree_map::Entry;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;

use blixard_core::{BlobHash, Part};
use iroh_blobs::protocol::{ChunkRanges, ChunkRangesExt};
use tokio::sync::watch;

use super::ranges::{NO_BOOT, Verified};
use super::{Held, Store, remove};

/// Mode of a sealed file: writable for no user, and readable for all. A guest's user cannot enter the directory, but
/// can read the file once its guard has opened it.
const SEALED_MODE: u32 = 0o444;
/// Mode of a file that is not sealed.
const UNSEALED_MODE: u32 = 0o644;

impl Store {
    /// Seals a complete blob: flushes its content to disk before its file is marked. It blocks.
    ///
    /// # Errors
    /// When the disk fails, the blob was removed, or the node is being stopped. At the next start the blob is then
    /// complete, but not sealed.
    pub(crate) fn seal(&self, hash: BlobHash) -> io::Result<()> {
        // Sealing takes long, and the caller may have stopped waiting. Until it is done, the blob must not be removed
        // and replaced by new files with the same names.
        let _guard = self.guard(hash);
        let (known, content) = {
            let table = self.table();
            let known = table
                .blobs
                .get(&hash)
                .filter(|held| held.borrow().is_whole())
                .cloned();
            let known = known
                .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the blob was removed"))?;
            (known, File::open(self.data_path(hash))?)
        };
        File::open(self.tree_path(hash))?.sync_all()?;
        File::open(&self.0.data)?.sync_all()?;
        content.sync_all()?;
        {
            let table = self.table();
            self.check_open()?;
            let is_same = table
                .blobs
                .get(&hash)
                .is_some_and(|now| Arc::ptr_eq(now, &known));
            // The blob may have been removed and be on its way again, or have been found damaged.
            if !is_same || !known.borrow().is_whole() {
                return Ok(());
            }
            content.set_permissions(Permissions::from_mode(SEALED_MODE))?;
            remove(&self.ranges_path(hash))?;
        }
        content.sync_all()
    }

    /// Marks a complete blob as damaged. [`Self::prove`] then finds out which ranges are intact, and the rest can be
    /// fetched into its place. It blocks.
    ///
    /// # Errors
    /// When the disk fails.
    pub(crate) fn doubt(&self, blob: Part) -> io::Result<()> {
        let all = ChunkRanges::bytes(..blob.bytes);
        let mark = self.temp();
        Verified {
            bytes: blob.bytes,
            ranges: all.clone(),
        }
        .write(&mark, NO_BOOT)?;
        File::open(mark.path())?.sync_all()?;
        let content = self.data_path(blob.hash);
        let mut table = self.table();
        self.check_open()?;
        // Unseal the content before the file of ranges is put in place: that file is ignored beside sealed content.
        match fs::set_permissions(&content, Permissions::from_mode(UNSEALED_MODE)) {
            Ok(()) => {
                let file = OpenOptions::new().write(true).open(&content)?;
                if file.metadata()?.len() > blob.bytes {
                    file.set_len(blob.bytes)?;
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        fs::rename(mark.path(), self.ranges_path(blob.hash))?;
        mark.forget();
        let doubted = Held {
            bytes: blob.bytes,
            ranges: ChunkRanges::empty(),
            doubtful: all,
        };
        match table.blobs.entry(blob.hash) {
            Entry::Occupied(known) => drop(known.get().send_replace(doubted)),
            Entry::Vacant(free) => drop(free.insert(Arc::new(watch::Sender::new(doubted)))),
        }
        Ok(())
    }

    /// Drops the files of a blob from the page cache, so that they are read from the disk. Cached content may never
    /// have reached the disk, even though it was flushed. It blocks.
    pub(crate) fn forget_read(&self, hash: BlobHash) {
        for file in [self.data_path(hash), self.tree_path(hash)]
            .iter()
            .filter_map(|path| File::open(path).ok())
        {
            if let Err(error) = crate::file_calls::drop_cached_pages(&file) {
                tracing::debug!(blob = %hash, %error, "failed to drop a file from the page cache");
            }
        }
    }
}

/// Returns true if a file is sealed and has this length. A read-only mode marks a sealed file. That mode is set only
/// after the content is flushed.
pub(crate) fn is_sealed(meta: &fs::Metadata, bytes: u64) -> bool {
    meta.permissions().mode() & 0o222 == 0 && meta.len() == bytes
}

/// Flushes a file to disk, then marks it as sealed.
pub(crate) fn seal_file(file: &File) -> io::Result<()> {
    file.sync_all()?;
    file.set_permissions(Permissions::from_mode(SEALED_MODE))?;
    file.sync_all()
}
