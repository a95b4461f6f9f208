//! Import of blobs: content is copied to this host's disk, hashed, and protected from removal until an image keeps it.
//!
//! The content is read once. One thread writes it while another hashes and indexes it. If the source is a file on the
//! file system of the store, and that file system supports reflinks, the content is not written at all.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use blixard_core::chunks::ChunkIndex;
use blixard_core::{BlobHash, Part};
use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt, TryStreamExt};
use tokio::sync::mpsc;

use super::index::{Indexer, free};
use super::store::{Guard, Store, Temp, WRITE_OUT_BYTES, begin_write_out, seal_file};
use super::tree::{Digest, GROUP_BYTES, PAIR_BYTES, Subtree, inner_digest};
use super::{Images, NoSpace};
use blixard_runtime::tasks::blocking;

/// Bytes that the threads get at once: whole groups, and enough that waking a thread costs little beside them.
const BATCH_BYTES: usize = 1 << 20;
/// Batches that may wait for each thread, so that neither waits for each step of the other.
const WAITING_BATCHES: usize = 4;
/// Bytes between two checks of the free disk space. Less than what always stays free, so that an import never fills the
/// disk.
const CHECK_EVERY_BYTES: u64 = 64 << 20;

/// Reason why an import failed. The content written so far is removed.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The source was empty.
    #[error("there is nothing to import: the source is empty")]
    Empty,
    /// The source could not be read.
    #[error("the source could not be read to its end: {0}")]
    Source(#[source] io::Error),
    /// The disk is full.
    #[error(transparent)]
    NoSpace(#[from] NoSpace),
    /// The content could not be written.
    #[error("the blob store failed to write the content: {0}")]
    Storage(#[source] io::Error),
}

/// Blob that was just imported. Once this is dropped, the blob is removed as unused unless an image keeps it.
#[derive(Debug)]
pub struct ImportedBlob {
    /// Hash of the content.
    pub hash: BlobHash,
    /// Length in bytes.
    pub bytes: u64,
    /// Encoded chunk index, if there is one.
    pub index: Option<Bytes>,
    _guard: Guard,
}

impl Images {
    /// Imports a stream of bytes as a blob, which is complete and sealed when this returns. Dropping the future cancels
    /// the import.
    ///
    /// # Errors
    /// When the source is empty or fails, or the disk is full or fails.
    pub async fn import(
        &self,
        bytes: impl Stream<Item = io::Result<Bytes>> + Send,
    ) -> Result<ImportedBlob, ImportError> {
        self.import_with(bytes, None, true).await
    }

    /// Imports a regular file like [`Self::import`]. Calls `admit` with the length of each batch that is read, and
    /// fails if `admit` fails. Later changes of the file do not reach the blob.
    ///
    /// # Errors
    /// When the file is empty or unreadable, or the disk is full or fails.
    pub async fn import_file<F: Future<Output = io::Result<()>> + Send>(
        &self,
        file: File,
        mut admit: impl FnMut(usize) -> F + Send,
    ) -> Result<ImportedBlob, ImportError> {
        let copy = self.inner.store.temp();
        // The hash has to be that of the copy, because the owner of the file may write to it meanwhile.
        let opened = blocking(move || match reflink(&file, &copy) {
            Ok(linked) => (linked, Some(copy)),
            Err(_) => (file, None),
        });
        let (file, copy) = opened.await.map_err(ImportError::Storage)?;
        let content = batches_of(file).and_then(move |batch| {
            let admitted = admit(batch.len());
            async move { admitted.await.map(|()| batch) }
        });
        self.import_with(content, copy, true).await
    }

    /// Stores a chunk index as a blob.
    ///
    /// # Errors
    /// When the disk is full or fails.
    pub async fn import_index(&self, encoded: Bytes) -> Result<ImportedBlob, ImportError> {
        self.import_with(futures::stream::iter([Ok(encoded)]), None, false)
            .await
    }

    /// Imports a blob and, if `is_cut` is set, creates its chunk index. If `copy` is `Some`, that file already has the
    /// content: `bytes` is then only hashed, not written.
    async fn import_with(
        &self,
        bytes: impl Stream<Item = io::Result<Bytes>> + Send,
        copy: Option<Temp>,
        is_cut: bool,
    ) -> Result<ImportedBlob, ImportError> {
        let (to_writer, unwritten) = mpsc::channel(WAITING_BATCHES);
        let (to_hasher, unhashed) = mpsc::channel(WAITING_BATCHES);
        let [store, of_writer, of_hasher] = [(); 3].map(|()| self.inner.store.clone());
        let (written, hashed, pumped) = tokio::join!(
            blocking(move || match copy {
                Some(copy) => Ok(Batches(unwritten).each(|_, _| Ok(()))?.map(|_| copy)),
                None => write(&of_writer, Batches(unwritten)),
            }),
            blocking(move || hash(&of_hasher, Batches(unhashed), is_cut)),
            self.pump(bytes, [to_writer, to_hasher])
        );
        pumped?;
        let placed = blocking(move || match (written??, hashed??) {
            (Some(content), Some(hashed)) => place(&store, content, hashed).map(Some),
            _ => Ok(None),
        });
        match placed.await.and_then(|placed| placed) {
            Ok(Some(blob)) => Ok(blob),
            Ok(None) => Err(ImportError::Empty),
            Err(error) => {
                // Report a full disk as such, and not as a failed write.
                self.check_space(CHECK_EVERY_BYTES).await?;
                Err(ImportError::Storage(error))
            }
        }
    }

    /// Forwards the source's bytes while the disk has space for them, and sends `None` at their end. Also returns `Ok`
    /// if a receiver is gone, because the receiver reports the reason.
    async fn pump(
        &self,
        bytes: impl Stream<Item = io::Result<Bytes>> + Send,
        senders: [mpsc::Sender<Option<Bytes>>; 2],
    ) -> Result<(), ImportError> {
        let send = async |batch: Option<Bytes>| {
            senders[0].send(batch.clone()).await.is_ok() && senders[1].send(batch).await.is_ok()
        };
        let mut bytes = std::pin::pin!(bytes);
        let mut batch = BytesMut::new();
        let mut length = 0u64;
        let mut checked = 0;
        while let Some(chunk) = bytes.next().await {
            let mut chunk = chunk.map_err(ImportError::Source)?;
            length += chunk.len() as u64;
            if length > checked {
                self.check_space(needed_bytes(length, chunk.len() as u64))
                    .await?;
                checked = length + CHECK_EVERY_BYTES;
            }
            while !chunk.is_empty() {
                // A piece of the size of a whole batch is sent without a copy. Smaller pieces are collected in `batch`.
                let mut piece = chunk.split_to(chunk.len().min(BATCH_BYTES - batch.len()));
                if piece.len() < BATCH_BYTES {
                    batch.reserve(BATCH_BYTES - batch.len());
                    batch.extend_from_slice(&piece);
                    if batch.len() < BATCH_BYTES {
                        break;
                    }
                    piece = batch.split().freeze();
                }
                if !send(Some(piece)).await {
                    return Ok(());
                }
            }
        }
        if batch.is_empty() || send(Some(batch.freeze())).await {
            send(None).await;
        }
        Ok(())
    }
}

/// Creates a copy that shares the blocks of a file, and opens the copy. Fails if the two are on different file systems,
/// or if the file system has no reflinks.
fn reflink(file: &File, copy: &Temp) -> io::Result<File> {
    let copy = File::options()
        .read(true)
        .write(true)
        .create_new(true)
        .open(copy.path())?;
    crate::file_calls::share_blocks(&copy, file)?;
    Ok(copy)
}

/// Reads a file from its start. Does not move the file's position, because another process shares that position.
fn batches_of(file: File) -> impl Stream<Item = io::Result<Bytes>> + Send {
    let file = Arc::new(file);
    futures::stream::try_unfold(0, move |start: u64| {
        let file = file.clone();
        async move { blocking(move || read_batch(&file, start)).await? }
    })
}

/// Reads one batch, and returns it with the offset of the next batch. Returns `None` at the end of the file.
fn read_batch(file: &File, start: u64) -> io::Result<Option<(Bytes, u64)>> {
    let mut batch = Vec::with_capacity(BATCH_BYTES);
    let length = rustix::io::retry_on_intr(|| {
        rustix::io::pread(file, rustix::buffer::spare_capacity(&mut batch), start)
    })?;
    if length == 0 {
        return Ok(None);
    }
    Ok(Some((batch.into(), start + length as u64)))
}

/// Returns the disk space that an import still needs after `length` bytes. It covers the content until the next check,
/// the hash tree, and the temporary file with the hashes of the groups. The tree is written after all content.
fn needed_bytes(length: u64, chunk_bytes: u64) -> u64 {
    CHECK_EVERY_BYTES.max(chunk_bytes)
        + length / GROUP_BYTES * (PAIR_BYTES + size_of::<Digest>()) as u64
}

/// The content, as the writing or the hashing thread receives it. `None` marks its end. A channel that closes before
/// that mark means that the import was cancelled or has failed.
struct Batches(mpsc::Receiver<Option<Bytes>>);

impl Batches {
    /// Calls `take` with each batch and its offset. Returns the length, or `None` if the content is empty or incomplete.
    fn each(
        mut self,
        mut take: impl FnMut(u64, Bytes) -> io::Result<()>,
    ) -> io::Result<Option<u64>> {
        let mut length = 0;
        while let Some(next) = self.0.blocking_recv() {
            let Some(batch) = next else {
                return Ok(if length > 0 { Some(length) } else { None });
            };
            let start = length;
            length += batch.len() as u64;
            take(start, batch)?;
        }
        Ok(None)
    }
}

/// Writes the content to a file. Batches of zeros become holes.
fn write(store: &Store, batches: Batches) -> io::Result<Option<Temp>> {
    let content = store.temp();
    let file = File::create(content.path())?;
    let length = batches.each(|start, batch| {
        if batch
            .chunks(256)
            .any(|bytes| bytes != &[0; 256][..bytes.len()])
        {
            file.write_all_at(&batch, start)?;
        }
        if start > 0 && start.is_multiple_of(WRITE_OUT_BYTES) {
            begin_write_out(&file);
        }
        Ok(())
    })?;
    length
        .map(|length| file.set_len(length).map(|()| content))
        .transpose()
}

/// Result of hashing the content: its hash and length, the file with its hash tree, and its chunk index.
struct Hashed {
    blob: Part,
    tree: Temp,
    index: Option<ChunkIndex>,
}

/// Hashes the content and, if `is_cut` is set, indexes it.
fn hash(store: &Store, batches: Batches, is_cut: bool) -> io::Result<Option<Hashed>> {
    // The shape of the tree depends on the length, so the hashes of the groups wait in a file.
    let groups = store.temp();
    let mut leaves = BufWriter::new(File::create(groups.path())?);
    let mut indexer = Indexer::default();
    let length = batches.each(|start, batch| {
        if is_cut {
            indexer.push(&batch);
        }
        // The only group of a small blob is the root of its tree, which BLAKE3 hashes differently.
        if start == 0 && batch.len() as u64 <= GROUP_BYTES {
            return leaves.write_all(&Subtree::whole(batch.len() as u64).digest(&batch));
        }
        let starts = (start..).step_by(GROUP_BYTES as usize);
        starts
            .zip(batch.chunks(GROUP_BYTES as usize))
            .try_for_each(|(at, group)| leaves.write_all(&inner_digest(at, group)))
    })?;
    let Some(bytes) = length else { return Ok(None) };
    leaves.flush()?;

    let tree = store.temp();
    let file = File::create(tree.path())?;
    let hash = BlobHash(write_tree(
        Subtree::whole(bytes),
        &mut BufReader::new(File::open(groups.path())?),
        &file,
    )?);
    file.sync_all()?;
    Ok(Some(Hashed {
        blob: Part { hash, bytes },
        tree,
        index: indexer.finish(hash),
    }))
}

/// Writes the pairs of hashes of a node and of those below it, from the hashes of its groups. Returns the node's hash.
fn write_tree(at: Subtree, leaves: &mut impl Read, tree: &File) -> io::Result<Digest> {
    let (Some((left, right)), Some(offset)) = (at.children(), at.pair_offset()) else {
        let mut digest = Digest::default();
        return leaves.read_exact(&mut digest).map(|()| digest);
    };
    let pair = [
        write_tree(left, leaves, tree)?,
        write_tree(right, leaves, tree)?,
    ];
    tree.write_all_at(pair.as_flattened(), offset)?;
    Ok(at.merge(&pair[0], &pair[1]))
}

/// Frees the space of the content's zeros, seals it, and makes a blob of it.
fn place(
    store: &Store,
    content: Temp,
    Hashed { blob, tree, index }: Hashed,
) -> io::Result<ImportedBlob> {
    let zeros = index
        .iter()
        .flat_map(ChunkIndex::chunks)
        .filter(|(_, chunk)| chunk.print.is_none());
    free(
        content.path(),
        zeros.map(|(start, chunk)| (start, chunk.bytes)),
    )?;
    seal_file(&File::open(content.path())?)?;
    let guard = store.place(blob, content, tree)?;
    let index = index
        .filter(ChunkIndex::is_short_enough)
        .map(|index| index.encode().into());
    Ok(ImportedBlob {
        hash: blob.hash,
        bytes: blob.bytes,
        index,
        _guard: guard,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_import_leaves_space_for_its_hash_tree() {
        assert_eq!(needed_bytes(1 << 10, 1 << 10), CHECK_EVERY_BYTES);
        assert_eq!(
            needed_bytes(256 << 30, 1 << 10),
            CHECK_EVERY_BYTES + (3 << 29)
        );
    }
}
