//! The round trip of a path without a queue, and the longest one that a sender accepts.
//!
//! The base is the shortest round trip that the path has had. The target is the base plus the accepted queueing delay.
//!
//! The base must not rise with the queues of Blixard's own senders, on this host or another: each rise would allow a
//! longer queue, and so cause the next rise. All these senders keep the round trip around their target. So a path that
//! has missed its target for long has a new route, or shares its link with another program. Only then does the base
//! rise.

use std::time::{Duration, Instant};

/// Queueing delay that a sender accepts. Shorter delays also come from busy processors and radio links.
const DELAY: Duration = Duration::from_millis(20);
/// Time without a round trip within the target after which the base rises. It spans two regular drains (`drains.rs`).
const PATIENCE: Duration = Duration::from_secs(16);
/// Time without a round trip within the target after which senders stop adding to their window. It spans one regular
/// drain.
const OVERDUE: Duration = Duration::from_secs(9);
/// A delay of more than the base divided by this number shows a queue.
const QUEUE_DIVISOR: u32 = 4;

#[derive(Debug, Clone, Copy)]
pub(super) struct Base {
    base: Duration,
    /// The base as it would be without rises.
    shortest: Duration,
    /// Start of the round trips that have all missed the target, and the shortest of them.
    late: Option<(Instant, Duration)>,
}

impl Base {
    pub(super) fn new() -> Self {
        Self {
            base: Duration::MAX,
            shortest: Duration::MAX,
            late: None,
        }
    }

    /// Records a round trip. The other methods need at least one.
    pub(super) fn record(&mut self, now: Instant, round_trip: Duration) {
        self.base = self.base.min(round_trip);
        self.shortest = self.shortest.min(round_trip);
        if round_trip <= self.target() {
            self.late = None;
            return;
        }

        let (since, shortest) = self.late.get_or_insert((now, round_trip));
        *shortest = round_trip.min(*shortest);
        if now >= *since + PATIENCE {
            self.base = *shortest;
            self.late = None;
        }
    }

    /// Returns the longest round trip that a sender accepts. If the base has risen, as by another program's queue, the
    /// accepted delay is at least half of that rise, so that the sender can compete with that program.
    pub(super) fn target(&self) -> Duration {
        let foreign = self.base - self.shortest;
        self.base + DELAY.max(foreign / 2)
    }

    /// Returns the base.
    pub(super) fn get(&self) -> Duration {
        self.base
    }

    /// Returns true if not even a drain has brought the round trip to the target.
    pub(super) fn is_overdue(&self, now: Instant) -> bool {
        self.late.is_some_and(|(since, _)| now >= since + OVERDUE)
    }

    /// Returns true if a packet has waited in a queue.
    pub(super) fn shows_queue(&self, round_trip: Duration) -> bool {
        round_trip > self.base + (self.base / QUEUE_DIVISOR).min(DELAY / 2)
    }

    /// Returns true if a packet has waited for at least half of the accepted delay.
    pub(super) fn shows_long_queue(&self, round_trip: Duration) -> bool {
        round_trip > self.base + DELAY / 2
    }
}
