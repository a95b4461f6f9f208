//! Limits the congestion window, so that bulk data keeps the queues of a path short.
//!
//! BBR allows twice the bytes in flight that a path holds, and more when several connections share a link. The excess
//! waits in the link's buffer, and Raft's messages wait behind it. So the window shrinks while even the fastest packet
//! of a round trip is late.
//!
//! The window grows only while it is used, and at most doubles in a round. Otherwise one moment without a queue would
//! allow a burst that fills the buffer.
//!
//! A transfer that begins on a full link mistakes the queueing delay for the base round trip. So all paths of the host
//! that see a queue send much less for a moment, which is a drain (`drains.rs`). Drains happen when a path begins to
//! send, and at intervals.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::base::Base;
use super::drains::Drains;

/// Duration of a drain in target round trips, and its bounds. Without the upper one, a slow path would always drain.
const DRAIN_ROUNDS: u32 = 3;
const DRAIN_MIN: Duration = Duration::from_millis(200);
const DRAIN_MAX: Duration = Duration::from_secs(1);
/// Divisor of the bytes in flight during a drain.
const DRAIN_DIVISOR: u64 = 4;
/// Smallest window during a drain: two packets.
const DRAIN_BYTES_MIN: u64 = 3000;
/// Shortest round. On a short path, a limiter's burst allowance hides the rate for many round trips.
const ROUND_MIN: Duration = Duration::from_millis(20);
/// Growth of the limit in each round, about two packets. It evens out the shares of connections.
const STEP_BYTES: u64 = 3000;
/// Number of rounds without a queue after which the limit doubles in each round.
const CALM_ROUNDS_MAX: u32 = 16;
/// Multiple of the bytes of a round beyond which the limit does not grow.
const HEADROOM: u64 = 4;
/// Smallest window. With fewer packets in flight, the receiver delays its acknowledgements.
const WINDOW_BYTES_MIN: u64 = 6000;
/// First window, about 32 packets in place of 10. It saves almost two round trips of each transfer.
/// A link of 10 Mbit/s sends them in 40 ms. A sender that has no more than this to send
/// in a round causes no queue.
pub const FIRST_WINDOW_BYTES: u64 = 48_000;

/// Limit of one path.
#[derive(Debug, Clone)]
pub struct QueueLimit {
    base: Base,
    round: Round,
    limit_bytes: u64,
    /// Bytes of the last round that has changed the limit.
    round_bytes: u64,
    /// Consecutive rounds without a long queue, up to `CALM_ROUNDS_MAX`. The limit grows faster with this number.
    calm_rounds: u32,
    /// True if the last acknowledged packet has waited in a queue.
    has_queue: bool,
    drains: Arc<Drains>,
    /// True while the host drains.
    is_drain_time: bool,
    /// True while this path takes part in the drain of the host.
    is_draining: bool,
    /// True after the first round that was not sparse.
    has_been_busy: bool,
    /// End of the last such round, or the beginning of the path.
    busy_at: Instant,
}

/// Acknowledgements of at least one round trip.
#[derive(Debug, Clone, Copy)]
struct Round {
    start: Instant,
    shortest: Duration,
    bytes: u64,
    /// True while the sender has had nothing more to send.
    is_app_limited: bool,
    meets_drain: bool,
}

impl Round {
    fn new(start: Instant) -> Self {
        Self {
            start,
            shortest: Duration::MAX,
            bytes: 0,
            is_app_limited: true,
            meets_drain: false,
        }
    }

    /// Returns true for a round of a few packets. They cause no queue, and their acknowledgements may be delayed.
    fn is_sparse(&self) -> bool {
        self.bytes < DRAIN_BYTES_MIN / 2 || (self.is_app_limited && self.bytes < FIRST_WINDOW_BYTES)
    }
}

impl QueueLimit {
    /// Creates the limit of a path that has sent nothing yet.
    pub fn new(now: Instant, drains: Arc<Drains>) -> Self {
        Self {
            base: Base::new(),
            round: Round::new(now),
            limit_bytes: FIRST_WINDOW_BYTES,
            round_bytes: FIRST_WINDOW_BYTES,
            calm_rounds: CALM_ROUNDS_MAX,
            has_queue: false,
            drains,
            is_drain_time: false,
            is_draining: false,
            has_been_busy: false,
            busy_at: now,
        }
    }

    /// Returns the most bytes that may be in flight.
    pub fn window(&self) -> u64 {
        if self.is_draining {
            return DRAIN_BYTES_MIN.max(self.round_bytes / DRAIN_DIVISOR);
        }
        self.limit_bytes.max(WINDOW_BYTES_MIN)
    }

    /// Returns the most bytes that may be sent in a second. The end of a drain must not send a window at once.
    pub fn rate(&self) -> u64 {
        match self.base.get() {
            Duration::MAX => u64::MAX,
            base => (self.window() as f64 / base.as_secs_f64()) as u64,
        }
    }

    /// Returns the last time at which the path has carried more than a few packets.
    pub fn busy_at(&self) -> Instant {
        self.busy_at
    }

    /// Returns true if packets are sent at least as fast as the path delivers them.
    pub fn fills_path(&self) -> bool {
        self.has_queue && !self.is_draining
    }

    /// Records the acknowledgement of bytes. `is_app_limited` is true if the sender has nothing more to send.
    pub fn acknowledged(&mut self, now: Instant, sent: Instant, bytes: u64, is_app_limited: bool) {
        let round_trip = now.saturating_duration_since(sent);
        let round_trip = round_trip.max(Duration::from_micros(1));
        self.base.record(now, round_trip);
        self.has_queue = self.base.shows_queue(round_trip);
        self.follow_drains(now, round_trip);

        self.round.shortest = self.round.shortest.min(round_trip);
        self.round.bytes += bytes;
        self.round.is_app_limited &= is_app_limited;
        self.round.meets_drain |= self.is_drain_time;
        if sent >= self.round.start && now >= self.round.start + ROUND_MIN {
            let round = std::mem::replace(&mut self.round, Round::new(now));
            self.end_round(now, round, round_trip);
        }
    }

    /// Joins a drain of the host when it begins, if the path has a long queue. Leaves the drain when it ends.
    fn follow_drains(&mut self, now: Instant, round_trip: Duration) {
        let length = (self.base.target() * DRAIN_ROUNDS).clamp(DRAIN_MIN, DRAIN_MAX);
        let is_drain_time = self.drains.has_begun_within(now, length);
        if is_drain_time != self.is_drain_time {
            self.is_drain_time = is_drain_time;
            self.is_draining = is_drain_time && self.base.shows_long_queue(round_trip);
        }
    }

    fn end_round(&mut self, now: Instant, round: Round, last_round_trip: Duration) {
        if round.is_sparse() {
            self.has_queue = false;
            return;
        }
        self.busy_at = now;
        if !std::mem::replace(&mut self.has_been_busy, true) {
            self.drains.ask(now);
        }
        // A round that overlaps a drain does not change the limit: the other paths take their share back after the
        // drain.
        if round.meets_drain {
            return;
        }

        let target = self.base.target();
        self.round_bytes = round.bytes.min(self.limit_bytes);
        self.calm_rounds = if self.base.shows_long_queue(last_round_trip) {
            0
        } else {
            CALM_ROUNDS_MAX.min(self.calm_rounds + 1)
        };
        if round.shortest > target {
            // Even the fastest packet was late. The bytes of the round were in flight together, so scaling them by
            // target / round trip gives the window that meets the target.
            let fitting = round.bytes as f64 * target.div_duration_f64(round.shortest);
            let step_bytes = STEP_BYTES * u64::from(!self.base.is_overdue(now));
            self.limit_bytes = fitting as u64 + step_bytes;
        } else if last_round_trip <= target {
            // The effect of a change shows only one round later, so the window grows by the square root of the possible
            // factor.
            let half_step = target.div_duration_f64(last_round_trip).sqrt();
            let probe = 1.0 + f64::from(self.calm_rounds) / f64::from(CALM_ROUNDS_MAX);
            let grown = self.window() as f64 * half_step.max(probe).min(2.0);
            let grown = (grown as u64 + STEP_BYTES).min(round.bytes * HEADROOM);
            self.limit_bytes = self.limit_bytes.max(grown);
        }
    }
}

#[cfg(test)]
mod tests;
