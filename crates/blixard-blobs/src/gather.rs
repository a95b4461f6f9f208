//! Copies content that is already on this host into a blob.
//!
//! Chunk indexes say which content is on this host, but they are not trusted. Fetched content comes with the pairs of
//! hashes on its path through the blob's hash tree, and each pair also has the hash of the neighboring subtree. So the
//! local bytes of a subtree are accepted if they match the hash in the pair of its parent. The pairs are checked on the
//! way down from the blob's own hash. A blob that was found completely on this host is proven by its own hash alone.
//! Content that does not match is discarded, and fetched as if it had not been found.
//!
//! A 16 KiB group is a leaf of the hash tree. Some of its 4 KiB blocks may be found and others fetched. The group is
//! assembled from both, and accepted if it matches its hash.
//!
//! States of a range that was found: *unproven* until content next to it has arrived, then *accepted* or *discarded*.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use bao_tree::io::BaoContentItem;
use blixard_core::BlobHash;
use bytes::Bytes;
use iroh_blobs::protocol::ChunkRanges;
use tokio::sync::{mpsc, watch};

use super::index::free;
use super::local::{Local, Reader};
use super::store::Writer;
use super::tree::{Digest, PAIR_BYTES, Subtree, inside, spans, union};
use super::{BlobError, FetchError, Images, Progress};
use blixard_runtime::tasks::blocking;

/// Bytes read and hashed at once. For a longer range, the hash of each such block is remembered until the whole range
/// is proven.
const BLOCK_BYTES: u64 = 1 << 20;
/// Bytes written to the store at once: large compared with the cost of a write, small compared with memory.
const BATCH_BYTES: u64 = 4 << 20;
/// Batches that may wait between the reader and the store.
const BATCHES: usize = 2;

/// Proven content for the store.
#[derive(Debug, Default)]
struct Batch {
    items: Vec<BaoContentItem>,
    bytes: u64,
    /// Part of `bytes` that is in the store already.
    known_bytes: u64,
    /// Ranges of the batch that are zeros. Their disk space is freed after the write.
    zeros: Vec<Range<u64>>,
}

impl Images {
    /// Copies the found content that can be proven now, and discards what does not match. Returns the content that is
    /// still unproven.
    pub(super) async fn gather(
        &self,
        mut local: Local,
        progress: &watch::Sender<Progress>,
    ) -> Result<Local, FetchError> {
        let hash = local.blob.hash;
        let bytes = local.blob.bytes;
        let present = self.present(hash).ranges;
        local.ranges = &local.ranges - &present;
        if local.ranges.is_empty() {
            return Ok(local);
        }

        let tree = self.inner.store.tree_path(hash);
        let data = self.inner.store.data_path(hash);
        let mut writer = Writer::new(&self.inner.store, local.blob);
        let (sender, mut batches) = mpsc::channel(BATCHES);
        let search = blocking(move || {
            // These files do not exist while no content of the blob is present.
            let tree = File::open(tree).ok();
            let data = File::open(data).ok();
            let mut search = Search {
                reader: local.reader(),
                tree,
                data,
                present,
                local: local.ranges.clone(),
                batch: Batch::default(),
                bad: Vec::new(),
                sender,
            };
            // The search ends early if the receiver of the batches has failed. `accepted` then holds the reason.
            let _ = search
                .descend(Subtree::whole(bytes), hash.0)
                .and_then(|()| search.send_batch());
            let bad = search.bad;
            (local, bad)
        });
        let take = async move {
            while let Some(batch) = batches.recv().await {
                self.take(hash, &mut writer, batch, progress).await?;
            }
            Ok::<_, FetchError>(())
        };
        let (searched, accepted) = tokio::join!(search, take);
        accepted?;

        let (mut local, bad) = searched.map_err(|error| Self::gather_failure(hash, error))?;
        local.ranges = &local.ranges - &self.present(hash).ranges;
        local.discard(&bad);
        Ok(local)
    }

    fn gather_failure(hash: BlobHash, error: io::Error) -> BlobError {
        BlobError::Storage(format!("gather blob {}: {error}", hash.short()))
    }

    /// Writes a batch to the store, and frees the disk space of its zeros.
    async fn take(
        &self,
        hash: BlobHash,
        writer: &mut Writer,
        batch: Batch,
        progress: &watch::Sender<Progress>,
    ) -> Result<(), FetchError> {
        let Batch {
            items,
            bytes,
            known_bytes,
            zeros,
        } = batch;
        let bytes = bytes.saturating_sub(known_bytes);
        let zero_bytes: u64 = zeros.iter().map(|zeros| zeros.end - zeros.start).sum();
        let reused_bytes = bytes.saturating_sub(zero_bytes);

        // The fetch may have begun hours ago, and other programs may have filled the disk since.
        self.check_space(reused_bytes).await?;
        writer
            .write(items)
            .await
            .map_err(|error| Self::gather_failure(hash, error))?;
        if zero_bytes > 0 {
            let path = self.inner.store.data_path(hash);
            let spans = zeros
                .into_iter()
                .map(|zeros| (zeros.start, zeros.end - zeros.start));
            blocking(move || free(&path, spans))
                .await
                .flatten()
                .map_err(|error| Self::gather_failure(hash, error))?;
        }

        progress.send_modify(|progress| {
            progress.bytes_done += bytes;
            progress.bytes_zero += zero_bytes;
            progress.bytes_reused += reused_bytes;
        });
        Ok(())
    }
}

/// Search through the hash tree of a blob, on a thread that may block. Its steps return `None` once the receiver of the
/// batches is gone.
struct Search<'a> {
    reader: Reader<'a>,
    /// Files of the store with the hash tree and the content of the blob.
    tree: Option<File>,
    data: Option<File>,
    present: ChunkRanges,
    /// Content that was found, and is neither present nor discarded.
    local: ChunkRanges,
    batch: Batch,
    /// Byte ranges whose local content is damaged or cannot be proven. The caller discards them, so they are fetched.
    bad: Vec<Range<u64>>,
    sender: mpsc::Sender<Batch>,
}

impl Search<'_> {
    /// Searches below a node whose hash is known to be `digest`.
    fn descend(&mut self, at: Subtree, digest: Digest) -> Option<()> {
        let range = at.ranges();
        if self.local.is_disjoint(&range) {
            return Some(());
        }
        if self.local.is_superset(&range) {
            return self.prove(at, digest);
        }
        let Some((left, right)) = at.children() else {
            return self.complete(at, digest);
        };
        match self
            .pair(at)
            .filter(|(left, right)| at.merge(left, right) == digest)
        {
            Some((of_left, of_right)) => {
                self.descend(left, of_left)?;
                self.descend(right, of_right)
            }
            // The store has no hashes below this node until content below it has arrived.
            None if self.present.is_disjoint(&range) => Some(()),
            None => {
                self.bad.push(at.start..at.end);
                Some(())
            }
        }
    }

    /// Hashes of a node's children, as the store has them.
    fn pair(&self, at: Subtree) -> Option<(Digest, Digest)> {
        let mut pair = [0; PAIR_BYTES];
        self.tree
            .as_ref()?
            .read_exact_at(&mut pair, at.pair_offset()?)
            .ok()?;
        let (left, right) = pair.split_at(PAIR_BYTES / 2);
        Some((left.try_into().ok()?, right.try_into().ok()?))
    }

    /// Assembles a group of which some blocks were found, and accepts it if it has this hash. The other blocks come
    /// from the blob's file. That may contain more than is recorded, because the process may have been killed right
    /// after a write.
    fn complete(&mut self, at: Subtree, digest: Digest) -> Option<()> {
        let blob_bytes = self.reader.blob_bytes();
        let range = at.ranges();
        let place = |byte: u64| usize::try_from(byte - at.start).unwrap_or(usize::MAX);
        let mut content = vec![0; place(at.end)];
        let mut filled = 0;
        while let Some(data) = &self.data
            && let Ok(read @ 1..) = data.read_at(&mut content[filled..], at.start + filled as u64)
        {
            filled += read;
        }

        let mut zeros = Vec::new();
        for span in spans(&inside(&self.local, at.start..at.end), blob_bytes) {
            let Some(read) = self.reader.read(span.clone(), &mut self.bad) else {
                return Some(());
            };
            content[place(span.start)..place(span.end)].copy_from_slice(&read.content);
            zeros.extend(read.zeros);
        }
        if at.digest(&content) != digest {
            // A mismatch shows wrong content only if the group has all its blocks. Otherwise the missing blocks may yet
            // arrive.
            if (&self.local | &self.present).is_superset(&range) {
                self.bad.push(at.start..at.end);
            }
            return Some(());
        }

        at.encode(&Bytes::from(content), &mut self.batch.items);
        let known = inside(&self.present, at.start..at.end);
        self.batch.known_bytes += spans(&known, blob_bytes)
            .map(|span| span.end - span.start)
            .sum::<u64>();
        self.batch.zeros.extend(zeros);
        self.accepted(at)
    }

    /// Accepts all content below a node if it has this hash.
    fn prove(&mut self, at: Subtree, digest: Digest) -> Option<()> {
        if at.bytes() <= BLOCK_BYTES {
            return self.prove_block(at, digest);
        }
        let mut pairs = Vec::new();
        let mut blocks = Vec::new();
        match self.hash_subtree(at, &mut pairs, &mut blocks) {
            // Damaged chunks are in `bad` now. The others are proven once the damaged ones have been fetched.
            None => return Some(()),
            Some(found) if found != digest => {
                self.bad.push(at.start..at.end);
                return Some(());
            }
            Some(_) => {}
        }
        self.batch.items.extend(pairs);
        // The blocks are read and checked a second time, because the whole range may be larger than memory.
        blocks
            .into_iter()
            .try_for_each(|(block, digest)| self.prove_block(block, digest))
    }

    fn prove_block(&mut self, block: Subtree, digest: Digest) -> Option<()> {
        let Some(read) = self.reader.read(block.start..block.end, &mut self.bad) else {
            return Some(());
        };
        let mut items = Vec::new();
        if block.encode(&Bytes::from(read.content), &mut items) != digest {
            self.bad.push(block.start..block.end);
            return Some(());
        }
        self.batch.items.extend(items);
        self.batch.zeros.extend(read.zeros);
        self.accepted(block)
    }

    fn accepted(&mut self, at: Subtree) -> Option<()> {
        self.batch.bytes += at.bytes();
        if self.batch.bytes >= BATCH_BYTES {
            self.send_batch()
        } else {
            Some(())
        }
    }

    /// Computes the hash of a node from the bytes on this host. Collects the hash pairs above its blocks, and the
    /// hashes of the blocks.
    fn hash_subtree(
        &mut self,
        at: Subtree,
        pairs: &mut Vec<BaoContentItem>,
        blocks: &mut Vec<(Subtree, Digest)>,
    ) -> Option<Digest> {
        let Some((left, right)) = at.children().filter(|_| at.bytes() > BLOCK_BYTES) else {
            // The search may take hours, so stop when the receiver is gone.
            if self.sender.is_closed() {
                return None;
            }
            let read = self.reader.read(at.start..at.end, &mut self.bad)?;
            let digest = at.digest(&read.content);
            blocks.push((at, digest));
            return Some(digest);
        };
        // A parent precedes its children in `pairs`. This placeholder is replaced once their hashes are known.
        let place = pairs.len();
        pairs.push(at.pair([0; 32], [0; 32]));
        // Visit both children, so that all damaged chunks are found at once.
        let of_left = self.hash_subtree(left, pairs, blocks);
        let of_right = self.hash_subtree(right, pairs, blocks);
        let of_left = of_left?;
        let of_right = of_right?;
        pairs[place] = at.pair(of_left, of_right);
        Some(at.merge(&of_left, &of_right))
    }

    fn send_batch(&mut self) -> Option<()> {
        let batch = std::mem::take(&mut self.batch);
        if batch.items.is_empty() {
            Some(())
        } else {
            self.sender.blocking_send(batch).ok()
        }
    }
}

impl Local {
    /// Gives up all chunks that these ranges touch.
    fn discard(&mut self, bad: &[Range<u64>]) {
        self.ranges = &self.ranges - &union(bad);
    }
}

#[cfg(test)]
mod tests {
    use blixard_core::Part;

    use super::*;
    use crate::testing::TestNode;

    #[tokio::test(flavor = "multi_thread")]
    async fn local_content_is_not_copied_to_a_disk_without_space() {
        let node = TestNode::start().await;
        let blob = Part {
            hash: BlobHash([7; 32]),
            bytes: 1 << 60,
        };
        let mut writer = Writer::new(&node.images.inner.store, blob);
        let batch = Batch {
            bytes: blob.bytes,
            ..Batch::default()
        };
        let accepted = node
            .images
            .take(blob.hash, &mut writer, batch, &watch::Sender::default())
            .await;
        assert!(
            matches!(accepted, Err(FetchError::NoSpace(_))),
            "{accepted:?}"
        );
    }
}
