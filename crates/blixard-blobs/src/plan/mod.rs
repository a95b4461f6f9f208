//! Decides which piece is fetched from which source. Plain data: the time is an argument, and nothing waits.
//!
//! Each source has a few workers that ask the plan what to fetch next. Sources that are still fetching the image
//! themselves are *peers*. Sources that have the complete image are *whole*. The plan follows these rules:
//!
//! - The rarest piece first, and a random one among equals: receivers then have different pieces to exchange.
//! - Peers share what a complete source has, and near peers what a far source has: each takes its own part first. The
//!   keys of the nodes decide which part belongs to which node, without any messages. While the peers deliver more than
//!   half as much as such a source, it is asked only for what no other source has.
//! - Near sources before far ones, and doubtful ones last: see [`Tier`].
//! - Fast sources get longer requests, so that each request takes about the same time.
//! - Content that a reader waits for comes before everything else. Until it is present, and while a guest reads, the
//!   rest is paused, for a limited time.
//! - Content that a reader is expected to need soon comes before the rest.
//! - An assignment that a slow source would hold up is reassigned to a faster, idle source. If a reader waits for
//!   it, the faster source need not be idle.
//! - All missing blocks of a 16 KiB group go into one request: only whole groups can be read, or served to peers.

mod demanded;
mod piece;
#[cfg(test)]
mod simulation;
mod source;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use blixard_core::{BlobHash, EndpointId};
use iroh_blobs::protocol::ChunkRanges;

use super::tree::{inside, whole_groups};
use demanded::Demanded;
pub(super) use piece::{Assignment, Blob, Urgency};
use piece::{Coverage, PIECE_BYTES_MAX, Piece, State, bytes};
use source::Source;
pub(super) use source::Tier;

/// Fewest concurrent requests to a source. While one waits for its first byte, the other keeps the link busy.
pub(super) const WORKERS_PER_SOURCE: usize = 2;
/// Target duration of a request in milliseconds: long compared with its round trip, and short enough that a source that
/// fails costs little.
const REQUEST_MS: u64 = 250;
/// Longest time in which the near sources must be able to deliver all missing content, in milliseconds. If they would
/// need longer, far sources are also asked for content that near ones have, because a reader may be waiting for it.
const NEAR_MS_MAX: u64 = 30_000;
/// Minimum advantage for reassigning an assignment, in milliseconds: the slower source must need this much longer than
/// twice the time of the faster one. Moving an assignment discards the data that is on its way.
const REASSIGN_GAIN_MS: u64 = 500;
/// Time that an assignment stays with a source of unknown speed before it may be reassigned, in milliseconds.
const SILENCE_MS: u64 = 2_000;
/// Maximum number of range boundaries recorded for a source and blob: several times what one answer contains. Reports
/// that would exceed it are ignored.
const EDGES_MAX: usize = 400_000;
/// Number of times that a piece may be reassigned. Wrong estimates of speeds must not move it forever.
const REASSIGNS_MAX: u32 = 3;

/// Next step for a worker of a source.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// Fetch this assignment.
    Fetch(Assignment),
    /// Take the assignment with this number back from its worker, then ask again.
    Reassign(u64),
    /// Wait for a change: other workers are busy, and may return pieces.
    Wait,
    /// Wait for the source to get more content: it has none of what is missing, and no worker is busy.
    Starve,
    /// Nothing is left to fetch.
    Done,
}

/// The plan's record of an assignment that a worker is executing.
#[derive(Debug)]
struct Assigned {
    source: EndpointId,
    blob: usize,
    pieces: Vec<usize>,
    ranges: ChunkRanges,
    why: Urgency,
    bytes: u64,
    received_bytes: u64,
    since_ms: u64,
    /// Source to which the assignment was reassigned, if it was.
    reassigned_to: Option<EndpointId>,
}

/// Rank of a piece: its kind (see `choose`), the number of sources that have it, and a tie-breaker. The lowest rank is
/// fetched first.
type Rank = (u8, u32, u64);

/// Pieces of one fetch, and its sources.
#[derive(Debug)]
pub(super) struct Plan {
    me: EndpointId,
    seed: u64,
    /// Hash and length of each blob. Pieces and assignments refer to a blob by its index here.
    blobs: Vec<(BlobHash, u64)>,
    pieces: Vec<Piece>,
    sources: BTreeMap<EndpointId, Source>,
    assigned: BTreeMap<u64, Assigned>,
    last_number: u64,
    /// Number of pieces that are not complete.
    left: usize,
    demanded: Demanded,
}

impl Plan {
    /// Creates a plan for the missing content of some blobs. The seed decides among equal pieces.
    pub(super) fn new(me: EndpointId, blobs: &[Blob], seed: u64) -> Self {
        let pieces: Vec<Piece> = blobs
            .iter()
            .enumerate()
            .flat_map(|(at, blob)| Piece::of_blob(at, blob))
            .collect();
        let blobs = blobs.iter().map(|blob| (blob.hash, blob.bytes)).collect();
        let left = pieces.len();
        let sources = BTreeMap::new();
        let assigned = BTreeMap::new();
        let demanded = Demanded::default();
        Self {
            me,
            seed,
            blobs,
            pieces,
            sources,
            assigned,
            last_number: 0,
            left,
            demanded,
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.left == 0
    }

    /// Length of the missing content in bytes.
    pub(super) fn missing_bytes(&self) -> u64 {
        let missing = self
            .pieces
            .iter()
            .filter(|piece| piece.state != State::Here);
        missing
            .map(|piece| piece.missing_bytes)
            .fold(0, u64::saturating_add)
    }

    /// Adds a source, of which nothing is known yet.
    pub(super) fn join(&mut self, source: EndpointId, is_whole: bool, tier: Tier) {
        self.leave(source);
        self.sources
            .insert(source, Source::new(is_whole, tier, self.pieces.len()));
    }

    /// Removes a source. The workers return its assignments themselves.
    pub(super) fn leave(&mut self, source: EndpointId) {
        let Some(gone) = self.sources.remove(&source) else {
            return;
        };
        for (piece, has) in self.pieces.iter_mut().zip(gone.has) {
            if has == Coverage::All {
                piece.sources -= 1;
            }
        }
    }

    /// Gives a source no more assignments. It may still finish those that it has.
    pub(super) fn fail(&mut self, source: EndpointId) {
        if let Some(source) = self.sources.get_mut(&source) {
            source.has_failed = true;
        }
    }

    /// Speed of a source in bytes per second; 0 while unknown.
    pub(super) fn rate(&self, source: EndpointId) -> u64 {
        self.sources.get(&source).map_or(0, Source::rate)
    }

    /// Moves a source to another tier.
    pub(super) fn place(&mut self, source: EndpointId, tier: Tier) {
        if let Some(source) = self.sources.get_mut(&source) {
            source.tier = tier;
        }
    }

    /// Records what a source has of a blob. Ignores groups that it does not have completely. Returns true if that is
    /// more than was known.
    pub(super) fn learn(
        &mut self,
        source: EndpointId,
        blob: BlobHash,
        ranges: &ChunkRanges,
    ) -> bool {
        let Some(blob) = self.blobs.iter().position(|(hash, _)| *hash == blob) else {
            return false;
        };
        let Some(known) = self.sources.get_mut(&source) else {
            return false;
        };
        let blob_bytes = self.blobs[blob].1;
        let held = known.ranges.entry(blob).or_default();
        let more = &*held | &whole_groups(&inside(ranges, 0..blob_bytes), blob_bytes);
        if more == *held || more.boundaries().len() > EDGES_MAX {
            return false;
        }
        *held = more;
        for index in 0..self.pieces.len() {
            // A source loses nothing that it had, so complete pieces need no update.
            if self.pieces[index].blob == blob && self.sources[&source].has[index] != Coverage::All
            {
                self.update_source(source, index);
            }
        }
        true
    }

    /// Returns true if a source has enough unrequested pieces to be busy for `ms` milliseconds, so that its ranges need
    /// not be queried until then. Returns false while a reader waits, because the source may have received the awaited
    /// content meanwhile.
    pub(super) fn has_plenty(&self, source: EndpointId, ms: u64) -> bool {
        if self.has_waiting_reader() {
            return false;
        }
        let Some(source) = self.sources.get(&source) else {
            return false;
        };
        let Some(rate) = source.speed.rate() else {
            return false;
        };

        let needed_bytes = rate.saturating_mul(ms) / 1000;
        let mut free_bytes = 0u64;
        for (piece, has) in self.pieces.iter().zip(&source.has) {
            if *has == Coverage::All && piece.is_free() {
                free_bytes = free_bytes.saturating_add(piece.missing_bytes);
                if free_bytes >= needed_bytes {
                    return true;
                }
            }
        }
        false
    }

    /// Returns true if a source has all missing content of a blob, so that there is nothing more to learn from it.
    pub(super) fn has_all(&self, source: EndpointId, blob: BlobHash) -> bool {
        let Some(blob) = self.blobs.iter().position(|(hash, _)| *hash == blob) else {
            return true;
        };
        let Some(known) = self.sources.get(&source) else {
            return false;
        };
        let mut pieces = self
            .pieces
            .iter()
            .zip(&known.has)
            .filter(|(piece, _)| piece.blob == blob);
        pieces.all(|(piece, has)| piece.state == State::Here || *has == Coverage::All)
    }

    /// Returns true if a source has any content that is, or was, missing.
    pub(super) fn has_any(&self, source: EndpointId) -> bool {
        self.sources
            .get(&source)
            .is_some_and(|source| source.has.iter().any(|has| *has != Coverage::Nothing))
    }

    /// Recomputes how much of a piece a source has, and the piece's count of sources.
    fn update_source(&mut self, source: EndpointId, index: usize) {
        let Some(source) = self.sources.get_mut(&source) else {
            return;
        };
        let piece = &mut self.pieces[index];
        if piece.state == State::Here {
            return;
        }
        let has = match source.ranges.get(&piece.blob) {
            Some(ranges) => piece.amount_in(ranges),
            None => Coverage::Nothing,
        };
        let had = std::mem::replace(&mut source.has[index], has);
        if had == Coverage::All {
            piece.sources -= 1;
        }
        if has == Coverage::All {
            piece.sources += 1;
        }
    }

    /// Returns the next step for a worker of a source. Times are in milliseconds from any starting point, and never
    /// decrease.
    pub(super) fn take(&mut self, id: EndpointId, now_ms: u64) -> Next {
        if self.is_done() {
            return Next::Done;
        }
        for source in self.sources.values_mut() {
            source.count_until(now_ms);
        }

        // Content that a reader waits for comes first, and then content that a reader will need soon.
        if let Some(assignment) = self.take_demanded(id, now_ms) {
            return Next::Fetch(assignment);
        }
        if let Some(number) = self.find_slow_assignment(id, now_ms, true) {
            return Next::Reassign(number);
        }
        if let Some(assignment) = self.take_ahead(id, now_ms) {
            return Next::Fetch(assignment);
        }

        if self.is_rest_paused(now_ms) {
            return Next::Wait;
        }
        let Some(source) = self.sources.get(&id) else {
            return Next::Wait;
        };
        if let Some(pieces) = self.choose(id, source) {
            let ranges = pieces.iter().fold(ChunkRanges::empty(), |all, index| {
                &all | &self.pieces[*index].missing
            });
            return Next::Fetch(self.assign(id, pieces, ranges, Urgency::Rest, now_ms));
        }
        if let Some((index, ranges)) = self.choose_part(source) {
            return Next::Fetch(self.assign(id, vec![index], ranges, Urgency::Rest, now_ms));
        }

        if let Some(number) = self.find_slow_assignment(id, now_ms, false) {
            return Next::Reassign(number);
        }
        if self.assigned.is_empty() {
            Next::Starve
        } else {
            Next::Wait
        }
    }

    fn assign(
        &mut self,
        id: EndpointId,
        pieces: Vec<usize>,
        ranges: ChunkRanges,
        why: Urgency,
        now_ms: u64,
    ) -> Assignment {
        self.last_number += 1;
        let number = self.last_number;
        let blob = self.pieces[pieces[0]].blob;
        let (hash, blob_bytes) = self.blobs[blob];
        for index in &pieces {
            self.pieces[*index].state = State::Assigned;
        }
        if let Some(source) = self.sources.get_mut(&id) {
            source.assignments += 1;
        }
        let assignment = Assignment {
            number,
            hash,
            blob_bytes,
            ranges: ranges.clone(),
            why,
        };
        let assigned = Assigned {
            source: id,
            blob,
            pieces,
            ranges,
            why,
            bytes: assignment.bytes(),
            received_bytes: 0,
            since_ms: now_ms,
            reassigned_to: None,
        };
        self.assigned.insert(number, assigned);
        assignment
    }

    /// Pieces of one blob to request from a source: as many as it delivers in the duration of a request.
    fn choose(&self, id: EndpointId, source: &Source) -> Option<Vec<usize>> {
        let preferred = self.preferred_to(source);
        let has_peers = self.sources.values().any(|source| !source.is_whole);
        let sharing = self.sharing(source);
        let is_reserve = self.is_reserve(source, &sharing);
        let rank = |index: usize| -> Option<Rank> {
            let piece = &self.pieces[index];
            let State::Waiting { reserved_for } = piece.state else {
                return None;
            };
            if source.has[index] != Coverage::All || self.is_reserved_for_other(id, index) {
                return None;
            }
            if reserved_for == Some(id) {
                return Some((0, 0, 0));
            }
            if preferred.iter().any(|better| better.can_deliver(index)) {
                return None;
            }
            // Kind 0: no peer shares this source, or the piece is in this node's part. Kind 1: the piece is in the part
            // of a peer, and no sharing peer has it yet. Kind 2: a sharing peer already has the piece.
            let kind = if sharing.is_empty() {
                0
            } else if sharing
                .iter()
                .any(|(_, peer)| peer.has[index] == Coverage::All)
            {
                2
            } else {
                u8::from(!self.is_mine(piece.key, &sharing))
            };
            if kind > 0 && is_reserve {
                return None;
            }
            // Without peers there is no exchange, so fetch in order, which suits disks.
            let tie = if has_peers {
                mix(self.seed ^ index as u64)
            } else {
                index as u64
            };
            Some((kind, piece.sources, tie))
        };

        let ranked = (0..self.pieces.len()).filter_map(|index| Some((rank(index)?, index)));
        let (best, first) = ranked.min()?;

        // Fill the request with later pieces of the same kind and rarity.
        let room = source.rate().saturating_mul(REQUEST_MS) / 1000;
        let mut left = room
            .min(PIECE_BYTES_MAX)
            .saturating_sub(self.pieces[first].missing_bytes);
        let mut chosen = vec![first];
        for index in first + 1..self.pieces.len() {
            let piece = &self.pieces[index];
            if piece.blob != self.pieces[first].blob || piece.missing_bytes > left {
                break;
            }
            if rank(index).is_some_and(|rank| (rank.0, rank.1) == (best.0, best.1)) {
                left -= piece.missing_bytes;
                chosen.push(index);
            }
        }
        Some(chosen)
    }

    /// Among the pieces that no source has completely, returns the piece of which this source has the most, and the
    /// ranges that it has of that piece.
    fn choose_part(&self, source: &Source) -> Option<(usize, ChunkRanges)> {
        let parts = self.pieces.iter().enumerate().filter_map(|(index, piece)| {
            if !piece.is_free() || piece.sources > 0 || source.has[index] != Coverage::Part {
                return None;
            }
            let ranges = &piece.missing & source.ranges.get(&piece.blob)?;
            if ranges.is_empty() {
                return None;
            }
            Some((index, ranges))
        });
        parts.max_by_key(|(index, ranges)| bytes(ranges, self.blobs[self.pieces[*index].blob].1))
    }

    /// Returns true if a piece was reassigned to another source, and that source can deliver it.
    fn is_reserved_for_other(&self, id: EndpointId, index: usize) -> bool {
        let State::Waiting {
            reserved_for: Some(other),
        } = self.pieces[index].state
        else {
            return false;
        };
        other != id
            && self
                .sources
                .get(&other)
                .is_some_and(|other| other.can_deliver(index))
    }

    /// Sources that are asked before this one for any piece that they have.
    fn preferred_to(&self, source: &Source) -> Vec<&Source> {
        if source.tier == Tier::Far && !self.near_suffice() {
            return Vec::new();
        }
        self.sources
            .values()
            .filter(|other| other.tier < source.tier)
            .collect()
    }

    /// Returns true if the near sources, as far as their speed is known, deliver all missing content in time.
    fn near_suffice(&self) -> bool {
        let near = self
            .sources
            .values()
            .filter(|source| source.tier == Tier::Near);
        let rates: Vec<u64> = near.filter_map(|near| near.speed.rate()).collect();
        let bytes = rates.iter().sum::<u64>().saturating_mul(NEAR_MS_MAX) / 1000;
        rates.is_empty() || bytes >= self.missing_bytes()
    }

    /// Returns true if a source is held in reserve: it is then asked only for pieces of this node's part that no
    /// sharing peer has. If a sharing peer is of a better tier than the source, that is the case while any sharing peer
    /// is busy and the near sources are fast enough. Otherwise the busy peers must deliver more than half as fast as
    /// the source.
    fn is_reserve(&self, source: &Source, sharing: &[(&EndpointId, &Source)]) -> bool {
        let is_farther = sharing.iter().any(|(_, peer)| peer.tier < source.tier);
        let mut busy = sharing.iter().filter(|(_, peer)| peer.assignments > 0);
        if is_farther {
            return busy.next().is_some() && self.near_suffice();
        }
        busy.map(|(_, peer)| peer.rate())
            .sum::<u64>()
            .saturating_mul(2)
            > source.rate()
    }

    /// Returns the peers with which this node shares a source: each node fetches its own part of the image from the
    /// source, and the other parts from the other nodes.
    ///
    /// A far or doubtful source is shared with the near peers. If there are no near peers, it is treated like a near
    /// source. A near source that is whole is shared with all peers that are not doubtful. A near source that is itself
    /// a peer is not shared.
    fn sharing(&self, source: &Source) -> Vec<(&EndpointId, &Source)> {
        let peers = self
            .sources
            .iter()
            .filter(|(_, peer)| !peer.is_whole && peer.tier != Tier::Doubtful);
        let near: Vec<_> = peers
            .clone()
            .filter(|(_, peer)| peer.tier == Tier::Near)
            .collect();
        match (
            source.tier == Tier::Near || near.is_empty(),
            source.is_whole,
        ) {
            (false, _) => near,
            (true, true) => peers.collect(),
            (true, false) => Vec::new(),
        }
    }

    /// Returns true if a piece is in this node's part of a shared source. Uses rendezvous hashing: the node with the
    /// highest hash of its own key and the piece's key owns the piece, so the nodes agree without messages.
    fn is_mine(&self, key: u64, sharing: &[(&EndpointId, &Source)]) -> bool {
        let draw = |id: &EndpointId| {
            let head = u64::from_le_bytes(id.0[..8].try_into().expect("8 of 32 bytes are 8"));
            (mix(mix(head) ^ key), *id)
        };
        let own = draw(&self.me);
        sharing.iter().all(|(id, _)| draw(id) < own)
    }

    /// Finds an assignment that this source would complete so much sooner than its current source that moving it pays,
    /// and marks it as reassigned. With `must_be_waited`, considers only assignments that a reader waits for.
    fn find_slow_assignment(
        &mut self,
        id: EndpointId,
        now_ms: u64,
        must_be_waited: bool,
    ) -> Option<u64> {
        let source = self.sources.get(&id)?;
        if source.tier == Tier::Doubtful || (must_be_waited && !self.has_waiting_reader()) {
            return None;
        }
        // The assignments of a source share its rate, and this source would have one more.
        let own_rate = source
            .speed
            .rate()
            .map(|rate| rate / u64::from(source.assignments + 1));
        let assignments = self.assigned.iter().filter_map(|(number, assigned)| {
            if assigned.reassigned_to.is_some() || assigned.source == id {
                return None;
            }
            let may_move = assigned.pieces.iter().all(|index| {
                source.has[*index] == Coverage::All && self.pieces[*index].moves < REASSIGNS_MAX
            });
            if !may_move {
                return None;
            }
            if must_be_waited && !self.is_reader_waiting(assigned) {
                return None;
            }

            let rest = assigned.bytes.saturating_sub(assigned.received_bytes);
            let holder = self.sources.get(&assigned.source)?;
            let rate = match holder.speed.rate() {
                Some(rate @ 1..) => rate / u64::from(holder.assignments.max(1)),
                // A source without a measured speed counts as stalled after `SILENCE_MS`.
                _ if now_ms.saturating_sub(assigned.since_ms) >= SILENCE_MS => 0,
                _ => return None,
            };
            // A source whose speed is unknown may be slow as well.
            let here_ms = match own_rate {
                Some(own_rate) => Self::transfer_ms(rest, own_rate),
                None => SILENCE_MS,
            };
            let there_ms = Self::transfer_ms(rest, rate);
            if there_ms <= here_ms.saturating_mul(2).saturating_add(REASSIGN_GAIN_MS) {
                return None;
            }
            Some((there_ms, *number))
        });

        let (_, number) = assignments.max()?;
        self.assigned.get_mut(&number)?.reassigned_to = Some(id);
        Some(number)
    }

    /// Time for some bytes at a rate in bytes per second. At a rate of 0 they never arrive.
    fn transfer_ms(bytes: u64, rate: u64) -> u64 {
        bytes
            .saturating_mul(1000)
            .checked_div(rate)
            .unwrap_or(u64::MAX)
    }

    /// Records how many bytes of an assignment have arrived so far.
    pub(super) fn received(&mut self, number: u64, bytes: u64, now_ms: u64) {
        let Some(assigned) = self.assigned.get_mut(&number) else {
            return;
        };
        let more = bytes.saturating_sub(assigned.received_bytes);
        assigned.received_bytes += more;
        if let Some(source) = self.sources.get_mut(&assigned.source) {
            source.count_until(now_ms);
            source.speed.add(more);
        }
    }

    /// Ends an assignment that arrived completely. Returns true if other workers may have new work because of that. The
    /// assignment's own worker asks again in any case.
    pub(super) fn finish(&mut self, number: u64, now_ms: u64) -> bool {
        let Some(assigned) = self.end(number, now_ms) else {
            return false;
        };
        let has_rest = self.update_pieces(&assigned, &assigned.ranges);
        let is_idle = self
            .sources
            .get(&assigned.source)
            .is_none_or(|source| source.assignments == 0);
        has_rest || is_idle || assigned.why == Urgency::Waited || self.is_done()
    }

    /// Ends an assignment that did not arrive completely, so that the rest is requested again. `present` is what this
    /// node has of the blob.
    pub(super) fn return_assignment(&mut self, number: u64, present: &ChunkRanges, now_ms: u64) {
        if let Some(assigned) = self.end(number, now_ms) {
            self.update_pieces(&assigned, present);
        }
    }

    fn end(&mut self, number: u64, now_ms: u64) -> Option<Assigned> {
        let assigned = self.assigned.remove(&number)?;
        if let Some(source) = self.sources.get_mut(&assigned.source) {
            source.count_until(now_ms);
            source.assignments = source.assignments.saturating_sub(1);
        }
        Some(assigned)
    }

    /// Updates the pieces of an assignment that has ended. Returns true if any of their content is still missing.
    fn update_pieces(&mut self, assigned: &Assigned, present: &ChunkRanges) -> bool {
        let blob_bytes = self.blobs[assigned.blob].1;
        let mut has_rest = false;
        for index in &assigned.pieces {
            let piece = &mut self.pieces[*index];
            piece.remove_present(present, blob_bytes);
            if piece.missing.is_empty() {
                piece.state = State::Here;
                self.left -= 1;
                continue;
            }
            has_rest = true;
            piece.moves += u32::from(assigned.reassigned_to.is_some());
            piece.state = State::Waiting {
                reserved_for: assigned.reassigned_to,
            };
            let sources: Vec<EndpointId> = self.sources.keys().copied().collect();
            for source in sources {
                self.update_source(source, *index);
            }
        }
        has_rest
    }
}

/// Mixes the bits of a number, so that neighboring numbers have nothing in common.
fn mix(number: u64) -> u64 {
    // The finalizer of splitmix64.
    let mut mixed = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}
