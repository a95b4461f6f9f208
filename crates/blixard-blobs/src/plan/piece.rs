//! Missing content of a fetch, cut into pieces.

use blixard_core::{BlobHash, EndpointId};
use iroh_blobs::Hash;
use iroh_blobs::api::blobs::Bitfield;
use iroh_blobs::protocol::{ChunkRanges, ChunkRangesExt, GetRequest};

use super::super::tree::{spans, union};
use blixard_runtime::metrics::Labels;

/// Length of a chunk, the smallest unit that is hashed. Ranges are counted in chunks.
pub(super) const CHUNK_BYTES: u64 = 1024;
/// Length of the shortest piece. Receivers of the same image exchange whole pieces: the shorter these are, the sooner
/// each receiver has something to give. A multiple of the 16 KiB that are verified together.
pub(super) const PIECE_BYTES_MIN: u64 = 256 << 10;
/// Length of the longest piece, even for the largest image. A source that fails or becomes slow holds up no more than
/// this.
pub(super) const PIECE_BYTES_MAX: u64 = 16 << 20;
/// Number of pieces at which a blob is cut into longer pieces instead of more pieces, because the plan looks through
/// all pieces for each request.
const PIECES: u64 = 1024;

/// Blob of an image, and the content of it that is present.
#[derive(Debug, Clone)]
pub(crate) struct Blob {
    pub(crate) hash: BlobHash,
    /// Length in bytes.
    pub(crate) bytes: u64,
    /// Content that is present and verified.
    pub(crate) present: ChunkRanges,
}

/// Request to one source for ranges of one blob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Assignment {
    /// Identifies the assignment in the plan.
    pub(crate) number: u64,
    pub(crate) hash: BlobHash,
    /// Length of the complete blob in bytes.
    pub(crate) blob_bytes: u64,
    pub(crate) ranges: ChunkRanges,
    pub(crate) why: Urgency,
}

/// Reason why content is fetched now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Urgency {
    /// A reader waits for it.
    Waited,
    /// A reader is expected to need it soon.
    Ahead,
    /// It belongs to the image, and no reader needs it yet.
    Rest,
}

impl Urgency {
    pub(crate) const ALL: [Self; 3] = [Self::Waited, Self::Ahead, Self::Rest];

    /// Label in the metrics.
    pub(crate) fn label(self) -> Labels<1> {
        let word = match self {
            Self::Waited => "waited",
            Self::Ahead => "boot",
            Self::Rest => "rest",
        };
        [("why", word.into())]
    }
}

impl Assignment {
    /// Length of the assigned content in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        bytes(&self.ranges, self.blob_bytes)
    }

    /// Copy without the ranges that are present.
    pub(crate) fn without(&self, present: &ChunkRanges) -> Self {
        Self {
            ranges: &self.ranges - present,
            ..self.clone()
        }
    }

    /// Creates the request. The end of the blob is requested together with the proof of the blob's length. Otherwise a
    /// blob that is longer than the manifest says would look like one that never becomes complete.
    pub(crate) fn request(&self) -> GetRequest {
        let mut ranges = self.ranges.clone();
        if self
            .ranges
            .is_superset(&ChunkRanges::offset(self.blob_bytes.saturating_sub(1)))
        {
            ranges |= ChunkRanges::last_chunk();
        }
        GetRequest::blob_ranges(Hash::from_bytes(self.hash.0), ranges)
    }
}

/// Length of ranges of a blob, in bytes.
pub(super) fn bytes(ranges: &ChunkRanges, blob_bytes: u64) -> u64 {
    Bitfield::new(ranges.clone(), blob_bytes).total_bytes()
}

/// State of a piece.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// Missing, and not requested. If the piece was reassigned to another source, that one gets it, for as long as it
    /// can deliver.
    Waiting { reserved_for: Option<EndpointId> },
    /// Requested, completely or in part.
    Assigned,
    /// Completely present.
    Here,
}

/// Adjacent bytes of one blob, of which some may be present.
#[derive(Debug, Clone)]
pub(super) struct Piece {
    /// Index of the blob in the plan.
    pub(super) blob: usize,
    /// Identifies the piece among those of all blobs. The same on every node.
    pub(super) key: u64,
    pub(super) missing: ChunkRanges,
    pub(super) missing_bytes: u64,
    pub(super) state: State,
    /// Number of sources that have all of the missing content.
    pub(super) sources: u32,
    /// Number of times that the piece was reassigned from a slow source.
    pub(super) moves: u32,
}

/// Amount that a source has of a piece's missing content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Coverage {
    Nothing,
    Part,
    All,
}

impl Piece {
    /// Cuts the missing content of a blob into pieces.
    pub(super) fn of_blob(place: usize, blob: &Blob) -> Vec<Self> {
        let step = (blob.bytes / PIECES)
            .next_power_of_two()
            .clamp(PIECE_BYTES_MIN, PIECE_BYTES_MAX);
        let head = u64::from_le_bytes(blob.hash.0[..8].try_into().expect("8 of 32 bytes are 8"));
        // The present content may be most of the blob, in very many ranges.
        let missing = &ChunkRanges::bytes(..blob.bytes) - &blob.present;
        let cut = spans(&missing, blob.bytes).flat_map(|span| {
            let starts = (span.start / step..span.end.div_ceil(step)).map(move |at| at * step);
            starts.map(move |start| {
                (
                    start,
                    start.max(span.start)..start.saturating_add(step).min(span.end),
                )
            })
        });
        let cut: Vec<_> = cut.collect();
        let pieces = cut
            .chunk_by(|(one, _), (next, _)| one == next)
            .map(|parts| {
                let ranges: Vec<_> = parts.iter().map(|(_, part)| part.clone()).collect();
                let missing = union(&ranges);
                let missing_bytes = bytes(&missing, blob.bytes);
                let state = State::Waiting { reserved_for: None };
                let key = head.wrapping_add(parts[0].0);
                Self {
                    blob: place,
                    key,
                    missing,
                    missing_bytes,
                    state,
                    sources: 0,
                    moves: 0,
                }
            });
        pieces.collect()
    }

    /// Returns true if the piece is missing and not requested.
    pub(super) fn is_free(&self) -> bool {
        matches!(self.state, State::Waiting { .. })
    }

    /// Amount of the missing content that these ranges contain.
    pub(super) fn amount_in(&self, ranges: &ChunkRanges) -> Coverage {
        let edges = ranges.boundaries();
        let mut lacks_none = true;
        let mut has_any = false;
        for gap in self.missing.boundaries().chunks(2) {
            let [first, end] = gap else {
                return Coverage::Part;
            };
            // The edges alternate between the start and the end of a range. So an odd number of edges up to `first`
            // means that the gap begins inside a range. If the next edge is not before `end`, the gap lies wholly
            // inside or wholly outside the ranges.
            let before = edges.partition_point(|edge| edge <= first);
            let next_is_behind = edges.get(before).is_none_or(|next| next >= end);
            match (before % 2 == 1, next_is_behind) {
                (true, true) => has_any = true,
                (false, true) => lacks_none = false,
                _ => return Coverage::Part,
            }
        }
        match (lacks_none, has_any) {
            (_, false) => Coverage::Nothing,
            (true, true) => Coverage::All,
            (false, true) => Coverage::Part,
        }
    }

    /// Removes content that has arrived from the missing content.
    pub(super) fn remove_present(&mut self, present: &ChunkRanges, blob_bytes: u64) {
        self.missing = &self.missing - present;
        self.missing_bytes = bytes(&self.missing, blob_bytes);
    }
}
