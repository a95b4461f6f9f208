//! Priorities of the plan. Content that a reader waits for comes first, then content that a reader is expected to need
//! soon. All other content is *the rest*.

use std::collections::VecDeque;
use std::ops::Range;

use bao_tree::ChunkNum;
use blixard_core::{BlobHash, EndpointId};
use iroh_blobs::protocol::{ChunkRanges, ChunkRangesExt};

use super::super::demand::Ahead;
use super::super::tree::{GROUP_BYTES, touched_groups};
use super::piece::{Assignment, CHUNK_BYTES, State, Urgency};
use super::source::{Source, Tier};
use super::{Assigned, Plan};

/// Maximum length of a request for content that a reader waits for, or will need soon, in bytes. Other readers may have
/// to wait for its end.
const PRIORITY_BYTES_MAX: u64 = 1 << 20;
/// Time after a guest's read in which the rest is paused, in milliseconds. The guest is about to read more, and
/// would have to share the link. Longer than the time between two reads of a guest that boots without hardware
/// virtualization.
const PAUSE_MS: u64 = 5_000;
/// Maximum total time for which the rest is paused, in milliseconds. Otherwise a guest that reads a little at a time
/// forever would keep the image from becoming complete. A boot takes less.
const PAUSE_MS_MAX: u64 = 60_000;
/// Most time that one call of `pauses_rest` adds to the total pause, in milliseconds. Workers call it more often. A
/// longer gap means that no worker asked, so nothing was held back.
const CHECK_MS_MAX: u64 = 1_000;
/// Number of assignments at which a source of a better tier counts as busy. A source of a worse tier is then asked as
/// well.
const BETTER_ASSIGNMENTS_MAX: u32 = 4;

/// Range of a blob that is fetched before others.
#[derive(Debug, Clone, PartialEq, Eq)]
struct PriorityRange {
    /// Index of the blob in the plan.
    blob: usize,
    ranges: ChunkRanges,
    /// Pieces that contain any of the range.
    pieces: Vec<usize>,
}

/// Ranges that readers wait for, and those that readers are expected to need soon.
#[derive(Debug, Default)]
pub(super) struct Demanded {
    /// Ranges that readers wait for, the most urgent first.
    priorities: Vec<PriorityRange>,
    /// Time at which content of the blobs was last read or newly demanded.
    last_ms: Option<u64>,
    /// Total time for which the rest was paused.
    paused_ms: u64,
    /// Time of the last check that held the rest back.
    last_pause_ms: Option<u64>,
    /// Ranges that readers are expected to need, the soonest first. Those at the front are removed once they are
    /// present.
    ahead: VecDeque<PriorityRange>,
    /// Numbers of the registrations in `ahead`, by which an unchanged list is recognized.
    ahead_numbers: Vec<u64>,
}

impl Demanded {
    /// Returns true if the rest must not be requested now. Content that a reader waits for may be on its way for longer
    /// than guests pause between two reads, so `is_reader_waiting` counts as well as recent reads.
    fn pauses_rest(&mut self, is_reader_waiting: bool, now_ms: u64) -> bool {
        if let Some(seen_ms) = self.last_pause_ms.take() {
            self.paused_ms += now_ms.saturating_sub(seen_ms).min(CHECK_MS_MAX);
        }
        let is_recent = self
            .last_ms
            .is_some_and(|last_ms| now_ms < last_ms.saturating_add(PAUSE_MS));
        let is_paused = self.paused_ms < PAUSE_MS_MAX && (is_reader_waiting || is_recent);
        if is_paused {
            self.last_pause_ms = Some(now_ms);
        }
        is_paused
    }
}

impl Plan {
    /// Replaces the ranges that readers wait for, the most urgent first.
    pub(crate) fn demand(
        &mut self,
        wanted: impl Iterator<Item = (BlobHash, Range<u64>)>,
        now_ms: u64,
    ) {
        let priorities: Vec<PriorityRange> = wanted
            .filter_map(|(blob, bytes)| self.priority_range(blob, bytes))
            .collect();
        let is_more = priorities
            .iter()
            .any(|priority_range| !self.demanded.priorities.contains(priority_range));
        self.demanded.priorities = priorities;
        if is_more {
            self.record_read(now_ms);
        }
    }

    /// Records that content of the blobs was read at this time, whether it was present or not.
    pub(crate) fn record_read(&mut self, at_ms: u64) {
        self.demanded.last_ms = self.demanded.last_ms.max(Some(at_ms));
    }

    /// Returns true if the rest must not be requested now, because a guest is booting.
    pub(super) fn is_rest_paused(&mut self, now_ms: u64) -> bool {
        let is_reader_waiting = self
            .assigned
            .values()
            .any(|assigned| assigned.why == Urgency::Waited);
        self.demanded.pauses_rest(is_reader_waiting, now_ms)
    }

    /// Replaces the ranges that readers are expected to need soon.
    pub(crate) fn expect(&mut self, ahead: &[Ahead]) {
        if ahead
            .iter()
            .map(|ahead| ahead.number)
            .eq(self.demanded.ahead_numbers.iter().copied())
        {
            return;
        }
        let ranges = ahead.iter().flat_map(|ahead| {
            ahead
                .ranges
                .iter()
                .map(|range| (ahead.blob, range.start..range.end))
        });
        self.demanded.ahead = ranges
            .filter_map(|(blob, bytes)| self.priority_range(blob, bytes))
            .collect();
        self.demanded.ahead_numbers = ahead.iter().map(|ahead| ahead.number).collect();
    }

    fn priority_range(&self, blob: BlobHash, bytes: Range<u64>) -> Option<PriorityRange> {
        let blob = self.blobs.iter().position(|(hash, _)| *hash == blob)?;
        let ranges = touched_groups(&ChunkRanges::bytes(bytes), self.blobs[blob].1);
        let first = ranges.boundaries().first()?;
        let end = ranges.boundaries().last()?;

        let mut pieces = Vec::new();
        for (index, piece) in self.pieces.iter().enumerate() {
            let missing = piece.missing.boundaries();
            if piece.blob == blob
                && missing.first().is_some_and(|start| start < end)
                && missing.last() > Some(first)
            {
                pieces.push(index);
            }
        }
        Some(PriorityRange {
            blob,
            ranges,
            pieces,
        })
    }

    /// Assignment for a source with content that a reader waits for.
    pub(crate) fn take_demanded(&mut self, id: EndpointId, now_ms: u64) -> Option<Assignment> {
        let source = self.sources.get(&id)?;
        for priority_range in &self.demanded.priorities {
            let mut gathered = Gathered::default();
            self.gather(id, source, priority_range, &mut gathered);
            if !gathered.pieces.is_empty() {
                return self.assign_gathered(id, gathered, Urgency::Waited, now_ms);
            }
        }
        None
    }

    /// Assignment for a source with content that a reader is expected to need soon: the soonest range, and as much of
    /// what follows in the same blob as fits into one request.
    pub(super) fn take_ahead(&mut self, id: EndpointId, now_ms: u64) -> Option<Assignment> {
        while let Some(priority_range) = self.demanded.ahead.front()
            && self.has_arrived(priority_range)
        {
            self.demanded.ahead.pop_front();
        }

        let source = self.sources.get(&id)?;
        let mut gathered = Gathered::default();
        let mut blob = None;
        for priority_range in &self.demanded.ahead {
            if gathered.left_bytes == 0 {
                break;
            }
            if blob.is_none_or(|blob| blob == priority_range.blob) {
                self.gather(id, source, priority_range, &mut gathered);
                blob = gathered.pieces.first().map(|_| priority_range.blob);
            }
        }
        self.assign_gathered(id, gathered, Urgency::Ahead, now_ms)
    }

    fn has_arrived(&self, priority_range: &PriorityRange) -> bool {
        priority_range.pieces.iter().all(|index| {
            self.pieces[*index]
                .missing
                .is_disjoint(&priority_range.ranges)
        })
    }

    /// Returns true if a reader waits for any content.
    pub(super) fn has_waiting_reader(&self) -> bool {
        !self.demanded.priorities.is_empty()
    }

    /// Returns true if a reader waits for any content of an assignment.
    pub(super) fn is_reader_waiting(&self, assigned: &Assigned) -> bool {
        self.demanded.priorities.iter().any(|priority_range| {
            priority_range.blob == assigned.blob
                && !priority_range.ranges.is_disjoint(&assigned.ranges)
        })
    }

    /// Adds to `gathered` the content of a range that the source has and that is not requested yet, as far as it fits
    /// into the request.
    fn gather(
        &self,
        id: EndpointId,
        source: &Source,
        priority_range: &PriorityRange,
        gathered: &mut Gathered,
    ) {
        let Some(held) = source.ranges.get(&priority_range.blob) else {
            return;
        };
        for index in &priority_range.pieces {
            let piece = &self.pieces[*index];
            let is_taken = gathered.pieces.contains(index);
            // This source may take a piece that was reassigned to it, even if a nearer source has the piece. Any other
            // piece is left to the source to which it was reassigned, or to a source of a better tier.
            let is_own = piece.state
                == State::Waiting {
                    reserved_for: Some(id),
                };
            let is_left = self.is_reserved_for_other(id, *index)
                || (!is_own && self.is_reserved_for_better(source, *index));
            if gathered.left_bytes == 0 || !piece.is_free() || is_left {
                continue;
            }
            let part = beginning(
                &(&piece.missing & &priority_range.ranges) & held,
                gathered.left_bytes,
            );
            if part.is_empty() {
                continue;
            }
            let bytes = super::bytes(&part, self.blobs[priority_range.blob].1);
            gathered.left_bytes = gathered
                .left_bytes
                .saturating_sub(bytes.next_multiple_of(CHUNK_BYTES));
            gathered.ranges |= part;
            if !is_taken {
                gathered.pieces.push(*index);
            }
        }
    }

    /// Returns true if the piece is left to a source of a better tier, which has the piece and is not busy. If `source`
    /// is doubtful, the piece is left even to a busy source.
    fn is_reserved_for_better(&self, source: &Source, index: usize) -> bool {
        self.sources.values().any(|other| {
            other.tier < source.tier
                && other.can_deliver(index)
                && (source.tier == Tier::Doubtful || other.assignments < BETTER_ASSIGNMENTS_MAX)
        })
    }

    fn assign_gathered(
        &mut self,
        id: EndpointId,
        gathered: Gathered,
        why: Urgency,
        now_ms: u64,
    ) -> Option<Assignment> {
        if gathered.pieces.is_empty() {
            return None;
        }
        if let Some(source) = self.sources.get_mut(&id) {
            source.count_until(now_ms);
        }
        Some(self.assign(id, gathered.pieces, gathered.ranges, why, now_ms))
    }
}

/// Content of one request.
struct Gathered {
    pieces: Vec<usize>,
    ranges: ChunkRanges,
    left_bytes: u64,
}

impl Default for Gathered {
    fn default() -> Self {
        Self {
            pieces: Vec::new(),
            ranges: ChunkRanges::empty(),
            left_bytes: PRIORITY_BYTES_MAX,
        }
    }
}

/// Beginning of some ranges: the part within `bytes` after their start, extended to a whole group.
fn beginning(ranges: ChunkRanges, bytes: u64) -> ChunkRanges {
    let Some(first) = ranges.boundaries().first() else {
        return ranges;
    };
    let end = first
        .to_bytes()
        .saturating_add(bytes)
        .checked_next_multiple_of(GROUP_BYTES)
        .unwrap_or(u64::MAX);
    &ranges & &ChunkRanges::from(..ChunkNum::chunks(end))
}
