//! State that a plan keeps of one source.

use std::collections::BTreeMap;

use iroh_blobs::protocol::ChunkRanges;

use super::piece::Coverage;

/// Rank by which sources are asked. Sources of a later tier are asked for what the earlier tiers do not have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tier {
    /// At this node's site or, if no site is named, not far away.
    Near,
    /// At another site, or far away.
    Far,
    /// Has failed often or sent wrong content recently.
    Doubtful,
}

/// Time span over which a speed is measured, in milliseconds of work. Earlier data counts half, then a quarter, and so
/// on.
const SPEED_MS: u64 = 4_000;
/// Time that a source must have worked until its speed counts as known, in milliseconds.
const SPEED_KNOWN_MS: u64 = 200;

/// Speed at which a source delivers while it has assignments.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Speed {
    bytes: u64,
    busy_ms: u64,
    seen_ms: u64,
}

impl Speed {
    /// Advances the measurement to `now_ms`. The time since the last call counts only if the source was busy.
    pub(super) fn until(&mut self, now_ms: u64, is_busy: bool) {
        if is_busy {
            self.busy_ms += now_ms.saturating_sub(self.seen_ms);
        }
        self.seen_ms = now_ms.max(self.seen_ms);
        if self.busy_ms > SPEED_MS {
            self.busy_ms /= 2;
            self.bytes /= 2;
        }
    }

    pub(super) fn add(&mut self, bytes: u64) {
        self.bytes += bytes;
    }

    /// Bytes per second, once known.
    pub(super) fn rate(&self) -> Option<u64> {
        if self.busy_ms < SPEED_KNOWN_MS {
            return None;
        }
        Some(self.bytes.saturating_mul(1000) / self.busy_ms)
    }
}

/// Source of a plan.
#[derive(Debug)]
pub(super) struct Source {
    /// True if the source had the complete image from the start, false if it is fetching the image like this node.
    pub(super) is_whole: bool,
    pub(super) tier: Tier,
    /// True if the source has failed: it finishes its assignments, and gets no more.
    pub(super) has_failed: bool,
    /// Amount that the source has of each piece.
    pub(super) has: Vec<Coverage>,
    /// Ranges that the source has of each blob, by the blob's index in the plan.
    pub(super) ranges: BTreeMap<usize, ChunkRanges>,
    /// Number of assignments that the source is working on.
    pub(super) assignments: u32,
    pub(super) speed: Speed,
}

impl Source {
    pub(super) fn new(is_whole: bool, tier: Tier, pieces: usize) -> Self {
        Self {
            is_whole,
            tier,
            has_failed: false,
            has: vec![Coverage::Nothing; pieces],
            ranges: BTreeMap::new(),
            assignments: 0,
            speed: Speed::default(),
        }
    }

    pub(super) fn count_until(&mut self, now_ms: u64) {
        self.speed.until(now_ms, self.assignments > 0);
    }

    /// Returns true if the source has all missing content of a piece, and has not failed.
    pub(super) fn can_deliver(&self, piece: usize) -> bool {
        !self.has_failed && self.has[piece] == Coverage::All
    }

    /// Bytes per second; 0 while unknown.
    pub(super) fn rate(&self) -> u64 {
        self.speed.rate().unwrap_or(0)
    }
}
