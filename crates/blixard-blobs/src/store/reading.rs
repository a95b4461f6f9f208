//! Reads a blob from its files, and checks it against its hash.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use bao_tree::ChunkNum;
use bao_tree::io::mixed::{EncodedItem, traverse_selected_rec};
use blixard_core::Part;
use bytes::Bytes;
use iroh_blobs::protocol::ChunkRanges;

use super::Store;
use crate::rehash::is_damage;
use crate::tree::{Digest, GROUP_BYTES, GROUP_CHUNKS_LOG, PAIR_BYTES, Subtree};
use blixard_runtime::tasks::blocking;

/// Bytes of a blob's tree file that are read at once. The hashes that are needed next are mostly in the same window.
const WINDOW_BYTES: u64 = 4096;

/// Reader for ranges of a blob, in order, group by group. With `has_proof`, it returns what a receiver that knows the
/// hash can verify: the hashes on the path in the format of bao-tree, and only the requested part of each group.
/// Without `has_proof`, it returns only content, in whole groups.
#[derive(Debug)]
pub(crate) struct Reading {
    paths: [PathBuf; 2],
    files: Option<Files>,
    /// Work that is left, the next item last: a node of the tree, its expected hash, and the ranges that are wanted
    /// below it.
    left: Vec<(Subtree, Digest, ChunkRanges)>,
    has_proof: bool,
}

/// Result of one step of a [`Reading`].
#[derive(Debug, Default)]
pub(crate) struct Step {
    /// Bytes that were read, with their proof if requested.
    pub(crate) bytes: Vec<u8>,
    /// Number of content bytes among them.
    pub(crate) content_bytes: u64,
}

#[derive(Debug)]
struct Files {
    content: File,
    tree: File,
    window: Vec<u8>,
    window_start: u64,
}

impl Reading {
    pub(crate) fn new(store: &Store, blob: Part, ranges: ChunkRanges, has_proof: bool) -> Self {
        let whole = Subtree::whole(blob.bytes);
        let wanted = canonical(&ranges, blob.bytes);
        let left = if wanted.is_empty() {
            Vec::new()
        } else {
            vec![(whole, blob.hash.0, wanted)]
        };
        Self {
            paths: [store.data_path(blob.hash), store.tree_path(blob.hash)],
            files: None,
            left,
            has_proof,
        }
    }

    /// Returns the next bytes, at least `bytes_min` unless they are the last. Returns `None` after the end.
    ///
    /// # Errors
    /// When the disk fails, or its content does not match the hash. Later calls return `None`.
    pub(crate) async fn next(&mut self, bytes_min: usize) -> io::Result<Option<Step>> {
        let paths = self.paths.clone();
        let files = self.files.take();
        let left = std::mem::take(&mut self.left);
        if left.is_empty() {
            return Ok(None);
        }
        let mut reading = Self {
            paths,
            files,
            left,
            has_proof: self.has_proof,
        };
        let (reading, step) = blocking(move || {
            let step = reading.step(bytes_min);
            (reading, step)
        })
        .await?;
        let step = step?;
        *self = reading;
        Ok(Some(step))
    }

    fn step(&mut self, bytes_min: usize) -> io::Result<Step> {
        let mut files = match self.files.take() {
            Some(files) => files,
            None => Files::open(&self.paths)?,
        };
        // The last group may begin right before `bytes_min` is reached.
        let mut step = Step {
            bytes: Vec::with_capacity(bytes_min + GROUP_BYTES as usize),
            content_bytes: 0,
        };
        while step.bytes.len() < bytes_min
            && let Some(next) = self.left.pop()
        {
            self.visit(&mut files, next, &mut step)?;
        }
        self.files = Some(files);
        Ok(step)
    }

    /// Reads everything that is left, and returns the ranges that match their hashes. It blocks.
    ///
    /// # Errors
    /// When the files cannot be opened for a reason that says nothing about their content, or the store is closed
    /// before all of it was read.
    pub(super) fn proven(mut self, store: &Store) -> io::Result<ChunkRanges> {
        let mut proven = ChunkRanges::empty();
        let mut files = match Files::open(&self.paths) {
            Ok(files) => files,
            Err(error) if is_damage(&error) => return Ok(proven),
            // This process may have no file descriptor left. The content may be intact, and be the last copy.
            Err(error) => return Err(error),
        };
        let mut step = Step::default();
        while let Some(next) = self.left.pop() {
            store.check_open()?;
            let at = next.0;
            let is_leaf = at.children().is_none();
            let range = at.ranges();
            step.bytes.clear();
            match self.visit(&mut files, next, &mut step) {
                Ok(()) if is_leaf => proven |= range,
                Ok(()) => {}
                Err(error) => {
                    tracing::debug!(start = at.start, end = at.end, %error, "content on this disk is damaged");
                }
            }
        }
        Ok(proven)
    }

    fn visit(
        &mut self,
        files: &mut Files,
        (at, digest, wanted): (Subtree, Digest, ChunkRanges),
        step: &mut Step,
    ) -> io::Result<()> {
        let Some((left, right)) = at.children() else {
            return self.group(files, at, digest, &wanted, step);
        };
        let pair = files.pair(at, &digest)?;
        if self.has_proof {
            step.bytes.extend_from_slice(&pair);
        }
        let (of_left, of_right) = halves(&pair);
        for (child, digest) in [(right, of_right), (left, of_left)] {
            let wanted = &wanted & &child.ranges();
            if !wanted.is_empty() {
                self.left.push((child, digest, wanted));
            }
        }
        Ok(())
    }

    fn group(
        &self,
        files: &Files,
        at: Subtree,
        digest: Digest,
        wanted: &ChunkRanges,
        step: &mut Step,
    ) -> io::Result<()> {
        let start = step.bytes.len();
        let length = usize::try_from(at.bytes()).map_err(io::Error::other)?;
        step.bytes.resize(start + length, 0);
        files
            .content
            .read_exact_at(&mut step.bytes[start..], at.start)?;
        let range = at.ranges();
        if !self.has_proof || *wanted == range {
            if at.digest(&step.bytes[start..]) != digest {
                return Err(damaged(at));
            }
            step.content_bytes += at.bytes();
            return Ok(());
        }
        // Only a part of the group is wanted. bao-tree computes the hashes inside the group that prove this part.
        let group = Bytes::copy_from_slice(&step.bytes[start..]);
        step.bytes.truncate(start);
        // For bao-tree, a range up to the end of a group must have no end, and a range from its beginning must have no
        // start.
        let first = ChunkNum::full_chunks(at.start);
        let last = ChunkNum(ChunkNum::chunks(at.end).0 - 1);
        let mut query = wanted.clone();
        if query.contains(&last) {
            query |= ChunkRanges::from(last..);
        }
        if query.contains(&first) {
            query |= ChunkRanges::from(..first);
        }
        let mut items = Vec::new();
        let found = traverse_selected_rec(
            first,
            group,
            at.is_root(),
            &query,
            u32::from(GROUP_CHUNKS_LOG),
            true,
            &mut items,
        );
        if *found.as_bytes() != digest {
            return Err(damaged(at));
        }
        for item in items {
            match item {
                EncodedItem::Parent(parent) => {
                    step.bytes.extend_from_slice(parent.pair.0.as_bytes());
                    step.bytes.extend_from_slice(parent.pair.1.as_bytes());
                }
                EncodedItem::Leaf(leaf) => {
                    step.bytes.extend_from_slice(&leaf.data);
                    step.content_bytes += leaf.data.len() as u64;
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// Limits the requested ranges to the length of a blob. A request for anything from the last chunk on gets that chunk,
/// which proves the length.
fn canonical(ranges: &ChunkRanges, blob_bytes: u64) -> ChunkRanges {
    let end = ChunkNum::chunks(blob_bytes);
    let Some(last) = end.0.checked_sub(1).map(ChunkNum) else {
        return ChunkRanges::empty();
    };
    let wanted = ranges & &ChunkRanges::from(..last);
    let is_to_its_end = !ranges.is_disjoint(&ChunkRanges::from(last..));
    if is_to_its_end {
        wanted | ChunkRanges::from(last..end)
    } else {
        wanted
    }
}

fn damaged(at: Subtree) -> io::Error {
    let text = format!("bytes {} to {} on the disk are damaged", at.start, at.end);
    io::Error::new(io::ErrorKind::InvalidData, text)
}

fn halves(pair: &[u8; PAIR_BYTES]) -> (Digest, Digest) {
    let (left, right) = pair.split_at(PAIR_BYTES / 2);
    (
        left.try_into().expect("half of a pair is a digest"),
        right.try_into().expect("half of a pair is a digest"),
    )
}

impl Files {
    fn open([content, tree]: &[PathBuf; 2]) -> io::Result<Self> {
        Ok(Self {
            content: File::open(content)?,
            tree: File::open(tree)?,
            window: Vec::new(),
            window_start: 0,
        })
    }

    /// Reads the pair of hashes of a node, and checks it against the node's own hash.
    fn pair(&mut self, at: Subtree, digest: &Digest) -> io::Result<[u8; PAIR_BYTES]> {
        let place = at.pair_offset().ok_or_else(|| damaged(at))?;
        let fits = |pair: &[u8; PAIR_BYTES]| {
            let (left, right) = halves(pair);
            at.merge(&left, &right) == *digest
        };
        if let Some(pair) = self.in_window(place).filter(fits) {
            return Ok(pair);
        }
        // The pair is not in the window, or was written after the window was read.
        self.window.resize(WINDOW_BYTES as usize, 0);
        self.window_start = place;
        let mut filled = 0;
        loop {
            match self
                .tree
                .read_at(&mut self.window[filled..], place + filled as u64)
            {
                Ok(0) => break,
                Ok(read) => filled += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.window.truncate(filled);
        self.in_window(place)
            .filter(fits)
            .ok_or_else(|| damaged(at))
    }

    fn in_window(&self, place: u64) -> Option<[u8; PAIR_BYTES]> {
        let from = usize::try_from(place.checked_sub(self.window_start)?).ok()?;
        self.window
            .get(from..from.checked_add(PAIR_BYTES)?)?
            .try_into()
            .ok()
    }
}
