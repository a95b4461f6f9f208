//! Content of a missing blob that is on this host anyway: chunks of other images, and zeros.

use std::collections::HashMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

use blixard_core::Part;
use blixard_core::chunks::{BLOCK_BYTES, Chunk, ChunkIndex, Fingerprint};
use iroh_blobs::api::blobs::Bitfield;
use iroh_blobs::protocol::ChunkRanges;

use super::tree::union;

/// Location of some bytes of a blob.
#[derive(Debug, Clone, Copy)]
enum Origin {
    /// In no file: the bytes are zeros.
    Zeros,
    /// In a file, given by its index in the list of files.
    File {
        file: usize,
        offset: u64,
        fingerprint: Fingerprint,
    },
}

/// Chunk of the blob that was found on this host.
#[derive(Debug, Clone, Copy)]
struct Found {
    start: u64,
    bytes: u64,
    origin: Origin,
}

impl Found {
    fn range(&self) -> Range<u64> {
        self.start..self.start + self.bytes
    }
}

/// Content of a blob that was found on this host, according to chunk indexes. They may be wrong, which shows when the
/// content is read. Cheap to clone while it has few ranges.
#[derive(Debug, Clone)]
pub(super) struct Local {
    pub(super) blob: Part,
    locations: Arc<ChunkLocations>,
    /// Blocks of the blob that were found, and were neither accepted nor discarded.
    pub(super) ranges: ChunkRanges,
}

/// Locations of the chunks of a blob, in the blob's order.
#[derive(Debug)]
struct ChunkLocations {
    found: Vec<Found>,
    files: Vec<PathBuf>,
}

/// Search for the chunks of a blob in other blobs. It handles one index at a time: an index may take a hundred
/// megabytes, and there may be many.
#[derive(Debug)]
pub(super) struct Lookup {
    blob: Part,
    index: ChunkIndex,
    /// For each chunk of the blob: the index in `files` and the offset at which it was first found, or `None`.
    locations: HashMap<Chunk, Option<(usize, u64)>>,
    files: Vec<PathBuf>,
}

impl Lookup {
    pub(super) fn new(blob: Part, index: ChunkIndex) -> Self {
        let locations = index.chunks().map(|(_, chunk)| (chunk, None)).collect();
        Self {
            blob,
            index,
            locations,
            files: Vec::new(),
        }
    }

    /// Searches a complete blob of this node.
    pub(super) fn search(&mut self, path: PathBuf, index: &ChunkIndex) {
        let file = self.files.len();
        self.files.push(path);
        for (offset, chunk) in index.chunks() {
            if let Some(place) = self.locations.get_mut(&chunk) {
                place.get_or_insert((file, offset));
            }
        }
    }

    /// Returns what was found, and the zeros.
    pub(super) fn found(self) -> Local {
        let Self {
            blob,
            index,
            locations,
            files,
        } = self;
        let mut found = Vec::new();
        for (start, chunk) in index.chunks() {
            let origin = match (chunk.print, locations.get(&chunk)) {
                (None, _) => Origin::Zeros,
                (Some(fingerprint), Some(Some((file, offset)))) => Origin::File {
                    file: *file,
                    offset: *offset,
                    fingerprint,
                },
                _ => continue,
            };
            found.push(Found {
                start,
                bytes: chunk.bytes,
                origin,
            });
        }

        let ranges = union(&blocks(&found, blob.bytes));
        Local {
            blob,
            locations: Arc::new(ChunkLocations { found, files }),
            ranges,
        }
    }
}

impl Local {
    /// Number of zero bytes of the blob that are known, in blocks that are not present yet.
    pub(super) fn zero_bytes(&self, present: &ChunkRanges) -> u64 {
        let zeros: Vec<Found> = self
            .locations
            .found
            .iter()
            .filter(|found| matches!(found.origin, Origin::Zeros))
            .copied()
            .collect();
        Bitfield::new(
            &union(&blocks(&zeros, self.blob.bytes)) - present,
            self.blob.bytes,
        )
        .total_bytes()
    }

    /// Copy with only the found blocks that lie in these ranges.
    pub(super) fn within(&self, ranges: &ChunkRanges) -> Self {
        Self {
            ranges: &self.ranges & ranges,
            ..self.clone()
        }
    }

    /// Removes ranges that are to be fetched instead.
    pub(super) fn without(mut self, ranges: &ChunkRanges) -> Self {
        self.ranges = &self.ranges - ranges;
        self
    }

    pub(super) fn reader(&self) -> Reader<'_> {
        Reader {
            local: self,
            files: self.locations.files.iter().map(|_| None).collect(),
            buffer: Vec::new(),
        }
    }
}

/// Returns the byte ranges of the 4 KiB blocks that the found chunks cover completely. A block that they cover only in
/// part is requested from the sources.
fn blocks(found: &[Found], blob_bytes: u64) -> Vec<Range<u64>> {
    const BLOCK: u64 = BLOCK_BYTES as u64;
    let mut runs: Vec<Range<u64>> = Vec::new();
    for chunk in found {
        match runs.last_mut() {
            Some(last) if last.end == chunk.start => last.end += chunk.bytes,
            _ => runs.push(chunk.range()),
        }
    }
    let inner = runs.into_iter().map(|run| {
        let is_end = run.end == blob_bytes;
        let end = if is_end {
            run.end
        } else {
            run.end / BLOCK * BLOCK
        };
        run.start.next_multiple_of(BLOCK)..end
    });
    inner.filter(|run| run.start < run.end).collect()
}

/// Bytes that were found, and which of them are zeros that are in no file.
#[derive(Debug)]
pub(super) struct Bytes {
    pub(super) content: Vec<u8>,
    pub(super) zeros: Vec<Range<u64>>,
}

/// Reader of found content. It blocks.
#[derive(Debug)]
pub(super) struct Reader<'a> {
    local: &'a Local,
    files: Vec<Option<File>>,
    buffer: Vec<u8>,
}

impl Reader<'_> {
    pub(super) fn blob_bytes(&self) -> u64 {
        self.local.blob.bytes
    }

    /// Reads a range that was found completely. If it contains damaged chunks, adds them to `bad` and returns `None`.
    pub(super) fn read(&mut self, range: Range<u64>, bad: &mut Vec<Range<u64>>) -> Option<Bytes> {
        let mut content = vec![0; usize::try_from(range.end - range.start).ok()?];
        let mut zeros = Vec::new();
        let mut end = range.start;
        let bad_before = bad.len();
        let local = self.local;
        let all = &local.locations.found;
        let first = all.partition_point(|found| found.range().end <= range.start);
        for found in all[first..]
            .iter()
            .take_while(|found| found.start < range.end)
        {
            let part = found.start.max(range.start)..found.range().end.min(range.end);
            if part.start != end {
                break;
            }
            end = part.end;
            let Origin::File {
                file,
                offset,
                fingerprint,
            } = found.origin
            else {
                zeros.push(part);
                continue;
            };
            let Some(chunk) = self.chunk(file, offset, found.bytes, fingerprint) else {
                tracing::debug!(blob = %local.blob.hash.short(), at = found.start, "a chunk on this disk is damaged");
                bad.push(found.range());
                continue;
            };
            let from = usize::try_from(part.start - found.start).ok()?;
            let to = usize::try_from(part.start - range.start).ok()?;
            let bytes = usize::try_from(part.end - part.start).ok()?;
            content[to..to + bytes].copy_from_slice(&chunk[from..from + bytes]);
        }

        // The found chunks leave a gap in the range.
        if end != range.end {
            bad.push(range);
        }
        if bad.len() > bad_before {
            return None;
        }
        Some(Bytes { content, zeros })
    }

    /// Reads a chunk from a file. Returns `None` if it is not the chunk that the index names.
    fn chunk(
        &mut self,
        file: usize,
        offset: u64,
        bytes: u64,
        fingerprint: Fingerprint,
    ) -> Option<&[u8]> {
        self.buffer.resize(usize::try_from(bytes).ok()?, 0);
        let opened = match &mut self.files[file] {
            Some(opened) => opened,
            closed => closed.insert(File::open(&self.local.locations.files[file]).ok()?),
        };
        opened.read_exact_at(&mut self.buffer, offset).ok()?;
        if Fingerprint::of(&self.buffer) != fingerprint {
            return None;
        }
        Some(&self.buffer)
    }
}
