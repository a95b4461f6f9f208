//! Chunk indexes of blobs. An index is created when a blob is imported, kept as a blob of its own, and read to find
//! what two blobs have in common.

use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::path::Path;

use blixard_core::chunks::{CHUNKS_MAX, ChunkIndex, Chunker, Rule};
use blixard_core::{BlobHash, Part};
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};

use super::local::{Local, Lookup};
use super::{BlobError, Images};
use blixard_runtime::tasks::blocking;

/// Bytes read from a blob at once: enough that the cost of reading disappears beside that of hashing.
const READ_BYTES: usize = 1 << 20;
/// First bytes of a qcow2 file. Its compressed clusters follow each other at any byte offset, so such a file is cut by
/// content.
const QCOW2_MAGIC: &[u8] = b"QFI\xfb";

impl Images {
    /// Reads the index in a part of an image, which must be complete on this node. Returns `None` if the part is no
    /// index, or is the index of another blob than `blob`.
    pub async fn index_of(&self, index: Part, blob: Part) -> Result<Option<ChunkIndex>, BlobError> {
        let read = self.read_index(index.hash).await?;
        let is_fit = |index: &ChunkIndex| index.blob() == blob.hash && index.blob_bytes() == blob.bytes;
        let found = read.filter(is_fit);
        if found.is_none() {
            tracing::warn!(blob = %blob.hash, "the chunk index of an image does not belong to its disk: fetching the whole disk");
        }
        Ok(found)
    }

    /// Reads the index in a blob. Returns `None` if the blob is no index.
    async fn read_index(&self, hash: BlobHash) -> Result<Option<ChunkIndex>, BlobError> {
        let path = self.path(hash).await?;
        let read = blocking(move || -> io::Result<_> { Ok(ChunkIndex::decode(&std::fs::read(path)?)) }).await;
        match read.and_then(|read| read).map_err(|error| BlobError::Storage(format!("read a chunk index: {error}")))? {
            Ok(index) => Ok(Some(index)),
            Err(error) => {
                tracing::warn!(blob = %hash, %error, "a blob that should be a chunk index is invalid");
                Ok(None)
            }
        }
    }

    /// Finds content of a disk in the sealed blobs of kept images that have an index, and the disk's zeros.
    pub(super) async fn find_local_chunks(&self, disk: Part, index: ChunkIndex) -> io::Result<Local> {
        let mut lookup = blocking(move || Lookup::new(disk, index)).await?;
        for hash in self.inner.store.indexes() {
            // Skip blobs that are incomplete or damaged. They are no reason to fail.
            let Ok(Some(other)) = self.read_index(hash).await else { continue };
            if other.blob() == disk.hash {
                continue;
            }
            let Ok(path) = self.path(other.blob()).await else { continue };
            let searched = blocking(move || {
                lookup.search(path, &other);
                lookup
            });
            lookup = searched.await?;
        }
        blocking(move || lookup.found()).await
    }
}

/// Creates the index of a file, and frees the disk space of its zeros. Returns `None` if the file has more chunks than
/// an index may have.
pub(super) fn cut_file(path: &Path, hash: BlobHash) -> io::Result<Option<ChunkIndex>> {
    let mut file = File::open(path)?;
    let mut buffer = vec![0; READ_BYTES];
    let mut chunker = None;
    loop {
        let bytes = match file.read(&mut buffer) {
            Ok(0) => break,
            Ok(bytes) => &buffer[..bytes],
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        };
        if chunker.as_ref().is_some_and(|chunker: &Chunker| chunker.chunks() > CHUNKS_MAX) {
            return Ok(None);
        }
        let rule = if bytes.starts_with(QCOW2_MAGIC) { Rule::Content } else { Rule::Blocks };
        chunker.get_or_insert_with(|| Chunker::new(rule)).push(bytes);
    }
    let index = chunker.unwrap_or_else(|| Chunker::new(Rule::Blocks)).finish(hash);
    let zeros = index.chunks().filter(|(_, chunk)| chunk.print.is_none());
    free(path, zeros.map(|(start, chunk)| (start, chunk.bytes)))?;
    Ok(Some(index).filter(ChunkIndex::is_short_enough))
}

/// Frees the disk space of ranges of a file that contain only zeros. Does nothing if the file system does not support
/// that.
pub(super) fn free(path: &Path, zeros: impl IntoIterator<Item = (u64, u64)>) -> io::Result<()> {
    let mut zeros = zeros.into_iter().peekable();
    if zeros.peek().is_none() {
        return Ok(());
    }
    let file = OpenOptions::new().write(true).open(path)?;
    let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    for (start, bytes) in zeros {
        let (Ok(start), Ok(bytes)) = (i64::try_from(start), i64::try_from(bytes)) else { continue };
        match fallocate(file.as_fd(), flags, start, bytes) {
            Ok(()) => {}
            Err(Errno::EOPNOTSUPP) => return Ok(()),
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(())
}
