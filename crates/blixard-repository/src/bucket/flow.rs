//! Derives the delivered bytes and the round trips of one TCP connection from readings of its state. Plain data.
//!
//! The kernel's smoothed round trip follows a change only after about eight acknowledgements. On a slow link that
//! several connections share, these take a second. So each reading also notes how far the kernel has sent. The readings
//! around the sending of a byte and around its acknowledgement then give bounds for its round trip.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Fewest segments that a connection writes at once. A receiver delays the acknowledgement of a single segment.
const PIECE_SEGMENTS_MIN: u64 = 3;

/// State of a socket, as the kernel reports it.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TcpState {
    /// Written bytes that the receiver has acknowledged.
    pub(super) acknowledged_bytes: u64,
    /// Written bytes that have not left this host.
    pub(super) unsent_bytes: u64,
    /// Most bytes of data in one packet.
    pub(super) segment_bytes: u64,
    pub(super) smoothed_round_trip: Duration,
    pub(super) shortest_round_trip: Duration,
    /// True while the receiver lacks a segment, and has later ones.
    pub(super) has_gap: bool,
    /// True while the kernel repeats a segment after a timeout. The connection may be dead.
    pub(super) is_stalled: bool,
}

/// Bytes that were acknowledged, and the round trip of the last one.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Delivery {
    pub(super) bytes: u64,
    pub(super) round_trip: Duration,
}

/// Bytes that the kernel has sent between two readings.
struct Sent {
    /// Position after the last byte.
    end: u64,
    after: Instant,
    before: Instant,
}

pub(super) struct Flow {
    written_bytes: u64,
    /// Bytes that earlier deliveries have covered.
    delivered_bytes: u64,
    /// The last reading, and its time.
    state: TcpState,
    read_at: Instant,
    /// Bytes in flight, the oldest first.
    sent: VecDeque<Sent>,
}

impl Flow {
    pub(super) fn new(now: Instant, state: &TcpState) -> Self {
        Self {
            written_bytes: 0,
            delivered_bytes: 0,
            state: *state,
            read_at: now,
            sent: VecDeque::new(),
        }
    }

    pub(super) fn segment_bytes(&self) -> u64 {
        self.state.segment_bytes.max(1)
    }

    pub(super) fn piece_bytes_min(&self) -> u64 {
        PIECE_SEGMENTS_MIN * self.segment_bytes()
    }

    pub(super) fn unsent_bytes(&self) -> u64 {
        self.state.unsent_bytes
    }

    fn unacknowledged_bytes(&self) -> u64 {
        self.written_bytes
            .saturating_sub(self.state.acknowledged_bytes)
    }

    pub(super) fn is_busy(&self) -> bool {
        self.unacknowledged_bytes() > 0
    }

    /// Returns the bytes that count against the window. With at most one segment in flight, there are none: the
    /// receiver delays its acknowledgement, or does not read. Neither that nor a stalled connection may hold the other
    /// connections up.
    pub(super) fn counted_bytes(&self) -> u64 {
        let bytes = self.unacknowledged_bytes();
        if self.state.is_stalled || bytes <= self.unsent_bytes() + self.segment_bytes() {
            return 0;
        }
        bytes
    }

    pub(super) fn written(&mut self, now: Instant, bytes: u64) {
        // An idle socket is not read, but its state is known.
        if !self.is_busy() {
            self.read_at = now;
        }
        self.written_bytes += bytes;
    }

    /// Records a reading. Returns `None` if it says nothing about the round trip.
    pub(super) fn observe(&mut self, now: Instant, state: &TcpState) -> Option<Delivery> {
        let previous = std::mem::replace(&mut self.state, *state);
        let previous_at = std::mem::replace(&mut self.read_at, now);
        let acknowledged = state.acknowledged_bytes;

        let end = self.written_bytes.saturating_sub(state.unsent_bytes);
        if self.sent.back().is_none_or(|last| last.end < end) {
            self.sent.push_back(Sent {
                end,
                after: previous_at,
                before: now,
            });
        }
        while self
            .sent
            .front()
            .is_some_and(|sent| sent.end < acknowledged)
        {
            self.sent.pop_front();
        }

        // The acknowledgement of a single last segment may have been delayed. Its bytes join the next delivery.
        let new_bytes = acknowledged.saturating_sub(previous.acknowledged_bytes);
        if new_bytes == 0 || (new_bytes <= self.segment_bytes() && acknowledged >= end) {
            return None;
        }

        let sent = self.sent.front()?;
        let at_most = now.saturating_duration_since(sent.after);
        let mut at_least = previous_at.saturating_duration_since(sent.before);
        if previous.has_gap {
            // The bytes have waited at the receiver for a repeated segment, not in a queue.
            at_least = Duration::ZERO;
        }
        let round_trip = state.smoothed_round_trip.min(at_most).max(at_least);
        let delivered = std::mem::replace(&mut self.delivered_bytes, acknowledged);
        Some(Delivery {
            bytes: acknowledged.saturating_sub(delivered),
            round_trip: round_trip.max(state.shortest_round_trip),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT_BYTES: u64 = 1000;

    /// Writes ten segments, and reads the socket each 4 ms. `acknowledged_at` gives the acknowledged bytes at a time
    /// in ms. Returns the bytes and the round trip in ms of each delivery.
    fn deliveries(
        smoothed_ms: u64,
        has_gap: bool,
        acknowledged_at: fn(u64) -> u64,
    ) -> Vec<(u64, u128)> {
        let start = Instant::now();
        let mut state = TcpState {
            segment_bytes: SEGMENT_BYTES,
            smoothed_round_trip: Duration::from_millis(smoothed_ms),
            has_gap,
            ..TcpState::default()
        };
        let mut flow = Flow::new(start, &state);
        flow.written(start, 10 * SEGMENT_BYTES);

        let mut found = Vec::new();
        for ms in (4..200).step_by(4) {
            state.acknowledged_bytes = acknowledged_at(ms);
            if let Some(delivery) = flow.observe(start + Duration::from_millis(ms), &state) {
                found.push((delivery.bytes, delivery.round_trip.as_millis()));
            }
        }
        found
    }

    fn all_after_50_ms(ms: u64) -> u64 {
        if ms < 50 { 0 } else { 10 * SEGMENT_BYTES }
    }

    #[test]
    fn the_readings_correct_an_outdated_round_trip_of_the_kernel() {
        assert_eq!(deliveries(50, false, all_after_50_ms), [(10_000, 50)]);
        assert_eq!(deliveries(5, false, all_after_50_ms), [(10_000, 44)]);
        assert_eq!(deliveries(500, false, all_after_50_ms), [(10_000, 52)]);
    }

    #[test]
    fn neither_a_loss_nor_a_delayed_acknowledgement_looks_like_a_queue() {
        assert_eq!(deliveries(25, true, all_after_50_ms), [(10_000, 25)]);

        let last_segment_is_late = |ms| match ms {
            0..40 => 9 * SEGMENT_BYTES,
            _ => 10 * SEGMENT_BYTES,
        };
        assert_eq!(deliveries(1, false, last_segment_is_late), [(9000, 1)]);
    }
}
