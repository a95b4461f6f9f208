//! Chunk indexes of blobs. An index is created when a blob is imported, kept as a blob of its own, and read to find
//! what two blobs have in common.

use std::fs::OpenOptions;
use std::io;
use std::path::Path;

use blixard_core::chunks::{CHUNKS_MAX, ChunkIndex, Chunker, Rule};
use blixard_core::{BlobHash, Part};

use super::local::{Local, Lookup};
use super::{BlobError, Images};
use blixard_runtime::tasks::blocking;

/// First bytes of a qcow2 file. Its compressed clusters follow each other at any byte offset, so such a file is cut
/// into chunks at boundaries that depend on its content, and not at fixed offsets.
const QCOW2_MAGIC: &[u8] = b"QFI\xfb";

impl Images {
    /// Reads the index in a part of an image, which must be complete on this node. Returns `None` if the part is no
    /// index, or is the index of another blob than `blob`.
    pub async fn index_of(&self, index: Part, blob: Part) -> Result<Option<ChunkIndex>, BlobError> {
        if let Some(index) = self.read_index(index.hash).await?
            && index.blob() == blob.hash
            && index.blob_bytes() == blob.bytes
        {
            return Ok(Some(index));
        }
        tracing::warn!(blob = %blob.hash, "the chunk index of an image does not belong to its disk: fetching the whole disk");
        Ok(None)
    }

    /// Reads the index in a blob. Returns `None` if the blob is no index.
    async fn read_index(&self, hash: BlobHash) -> Result<Option<ChunkIndex>, BlobError> {
        let path = self.path(hash).await?;
        let read =
            blocking(move || -> io::Result<_> { Ok(ChunkIndex::decode(&std::fs::read(path)?)) })
                .await;
        match read
            .and_then(|read| read)
            .map_err(|error| BlobError::Storage(format!("read a chunk index: {error}")))?
        {
            Ok(index) => Ok(Some(index)),
            Err(error) => {
                tracing::warn!(blob = %hash, %error, "a blob that should be a chunk index is invalid");
                Ok(None)
            }
        }
    }

    /// Finds the chunks of a disk that need no transfer: its zeros, and chunks that also occur in other sealed disks of
    /// this node. Only kept images with a chunk index are searched.
    pub(super) async fn find_local_chunks(
        &self,
        disk: Part,
        index: ChunkIndex,
    ) -> io::Result<Local> {
        let mut lookup = blocking(move || Lookup::new(disk, index)).await?;
        for hash in self.inner.store.indexes() {
            // Skip blobs that are incomplete or damaged. They are no reason to fail.
            let Ok(Some(other)) = self.read_index(hash).await else {
                continue;
            };
            if other.blob() == disk.hash {
                continue;
            }
            let Ok(path) = self.path(other.blob()).await else {
                continue;
            };
            let searched = blocking(move || {
                lookup.search(path, &other);
                lookup
            });
            lookup = searched.await?;
        }
        blocking(move || lookup.found()).await
    }
}

/// Creates the index of a blob whose content arrives in order.
#[derive(Default)]
pub(super) struct Indexer(Option<Chunker>);

impl Indexer {
    /// Adds content. The first call must have the blob's header.
    pub(super) fn push(&mut self, bytes: &[u8]) {
        let rule = if bytes.starts_with(QCOW2_MAGIC) {
            Rule::Content
        } else {
            Rule::Blocks
        };
        let chunker = self.0.get_or_insert_with(|| Chunker::new(rule));
        if chunker.chunks() <= CHUNKS_MAX {
            chunker.push(bytes);
        }
    }

    /// Returns the index, or `None` if there was no content, or more chunks than an index may have.
    pub(super) fn finish(self, hash: BlobHash) -> Option<ChunkIndex> {
        self.0
            .filter(|chunker| chunker.chunks() <= CHUNKS_MAX)
            .map(|chunker| chunker.finish(hash))
    }
}

/// Frees the disk space of ranges of a file that contain only zeros. Each range is a start and a length. Does nothing
/// if the file system cannot punch holes.
pub(super) fn free(path: &Path, zeros: impl IntoIterator<Item = (u64, u64)>) -> io::Result<()> {
    let mut zeros = zeros.into_iter().peekable();
    if zeros.peek().is_none() {
        return Ok(());
    }
    let file = OpenOptions::new().write(true).open(path)?;
    for (start, bytes) in zeros {
        match crate::file_calls::punch_hole(&file, start, bytes) {
            Err(error) if error.raw_os_error() == Some(nix::libc::EOPNOTSUPP) => return Ok(()),
            punched => punched?,
        }
    }
    Ok(())
}
