//! The times at which all paths of this process send less, so that each can measure its round trip without a queue.
//!
//! A round trip also passes the uplink of the peer. So drains begin at multiples of [`SLOT_MS`] on the wall clock,
//! and hosts drain together. Wrong clocks only make the queues longer.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use crate::clock;

/// Time between two possible drains.
const SLOT_MS: u64 = 2000;
/// Number of slots from one drain to the next, unless a path asks for one.
const REGULAR_SLOTS: u64 = 4;

/// The drains of one host. Its paths share an uplink, so a drain of a single path would only leave room for the others.
#[derive(Debug)]
pub struct Drains {
    origin: Instant,
    /// Reading of the wall clock at the origin.
    origin_unix_ms: AtomicU64,
    /// The last even and the last odd slot for which a drain was requested. There are two, so that a request for the
    /// next slot does not overwrite the drain that is under way.
    asked_slots: [AtomicU64; 2],
}

impl Drains {
    /// Returns the drains of this process, aligned with the wall clock. All its senders have the same uplink.
    pub fn of_process() -> Arc<Self> {
        static DRAINS: LazyLock<Arc<Drains>> =
            LazyLock::new(|| Arc::new(Drains::new(Instant::now())));
        DRAINS.align(Instant::now(), clock::now().0);
        DRAINS.clone()
    }

    /// Creates drains whose slots count from `origin`.
    pub fn new(origin: Instant) -> Self {
        Self {
            origin,
            origin_unix_ms: AtomicU64::new(0),
            asked_slots: Default::default(),
        }
    }

    fn ms_since_origin(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.origin).as_millis() as u64
    }

    fn unix_ms(&self, now: Instant) -> u64 {
        self.origin_unix_ms.load(Ordering::Relaxed) + self.ms_since_origin(now)
    }

    /// Aligns the slots with a reading of the wall clock.
    pub fn align(&self, now: Instant, unix_ms: u64) {
        let at_origin = unix_ms.saturating_sub(self.ms_since_origin(now));
        self.origin_unix_ms.store(at_origin, Ordering::Relaxed);
    }

    /// Requests a drain at the beginning of the next slot.
    pub fn ask(&self, now: Instant) {
        let slot = self.unix_ms(now) / SLOT_MS + 1;
        self.asked_slots[slot as usize % 2].store(slot, Ordering::Relaxed);
    }

    /// Returns true if a drain has begun less than `length` ago.
    pub(super) fn has_begun_within(&self, now: Instant, length: Duration) -> bool {
        let unix_ms = self.unix_ms(now);
        let slot = unix_ms / SLOT_MS;
        let is_asked = self.asked_slots[slot as usize % 2].load(Ordering::Relaxed) == slot;
        let has_drain = is_asked || slot.is_multiple_of(REGULAR_SLOTS);
        has_drain && Duration::from_millis(unix_ms % SLOT_MS) < length
    }
}
