//! Token bucket. Plain data: the time is an argument.

use std::time::{Duration, Instant};

/// Longest burst after a pause, as time at the full rate. Longer than a task waits to run on a busy host, so that no
/// part of the rate is lost, and too short to matter over ten seconds.
const BURST: Duration = Duration::from_millis(100);
/// Minimum burst at low rates: a few groups of 16 KiB.
const BURST_BYTES_MIN: u64 = 64 << 10;
/// Levels are counted in billionths of a byte, so that a rate multiplied by nanoseconds has no remainder.
const FRACTIONS: i128 = 1_000_000_000;

/// Token bucket for one rate.
#[derive(Debug, Clone)]
pub(super) struct TokenBucket {
    bytes_per_s: u64,
    /// Tokens that are left. Below zero once a request took more than there was, because requests are never split.
    level: i128,
    filled_at: Instant,
}

impl TokenBucket {
    /// Creates an empty bucket.
    pub(super) fn new(bytes_per_s: u64, now: Instant) -> Self {
        Self {
            bytes_per_s: bytes_per_s.max(1),
            level: 0,
            filled_at: now,
        }
    }

    pub(super) fn rate(&self) -> u64 {
        self.bytes_per_s
    }

    /// Changes the rate. A negative level stays.
    pub(super) fn set_rate(&mut self, bytes_per_s: u64, now: Instant) {
        self.fill(now);
        self.bytes_per_s = bytes_per_s.max(1);
        self.level = self.level.min(self.capacity());
    }

    fn capacity(&self) -> i128 {
        let burst = i128::from(self.bytes_per_s) * BURST.as_nanos() as i128;
        burst.max(i128::from(BURST_BYTES_MIN) * FRACTIONS)
    }

    /// Adds the tokens for the time since the last call.
    pub(super) fn fill(&mut self, now: Instant) {
        let passed = now.saturating_duration_since(self.filled_at).as_nanos() as i128;
        self.filled_at = self.filled_at.max(now);
        self.level = (self.level + i128::from(self.bytes_per_s) * passed).min(self.capacity());
    }

    /// Returns true if a request may go, as of the last call of [`Self::fill`].
    pub(super) fn has_tokens(&self) -> bool {
        self.level > 0
    }

    pub(super) fn take(&mut self, bytes: u64) {
        self.level -= i128::from(bytes) * FRACTIONS;
    }

    /// Undoes a [`Self::take`].
    pub(super) fn refund(&mut self, bytes: u64) {
        self.level = (self.level + i128::from(bytes) * FRACTIONS).min(self.capacity());
    }

    /// Time from which on a request may go.
    pub(super) fn ready_at(&self) -> Instant {
        if self.has_tokens() {
            return self.filled_at;
        }
        let missing = (1 - self.level).unsigned_abs();
        let wait_ns = missing.div_ceil(u128::from(self.bytes_per_s));
        self.filled_at + Duration::from_nanos(u64::try_from(wait_ns).unwrap_or(u64::MAX))
    }
}

/// Maximum number of bytes that a bucket of this rate admits beyond the rate itself, in any time span.
#[cfg(test)]
pub(super) fn burst_bytes(bytes_per_s: u64) -> u64 {
    (bytes_per_s / 10).max(BURST_BYTES_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bucket_has_tokens_at_the_predicted_time() {
        let start = Instant::now();
        let mut bucket = TokenBucket::new(1000, start);
        bucket.take(500);
        let at = bucket.ready_at();
        assert!(at > start + Duration::from_millis(500) && at < start + Duration::from_millis(501));
        bucket.fill(at - Duration::from_nanos(1));
        assert!(!bucket.has_tokens());
        bucket.fill(at);
        assert!(bucket.has_tokens() && bucket.ready_at() <= at);
    }

    #[test]
    fn a_pause_allows_only_one_burst() {
        let start = Instant::now();
        let mut bucket = TokenBucket::new(10 << 20, start);
        bucket.fill(start + Duration::from_secs(3600));
        let mut sent = 0;
        while bucket.has_tokens() {
            bucket.take(1 << 10);
            sent += 1 << 10;
        }
        assert!(
            sent >= burst_bytes(10 << 20) && sent <= burst_bytes(10 << 20) + (1 << 10),
            "{sent}"
        );
        bucket.fill(start);
        assert!(!bucket.has_tokens(), "an earlier time must add no tokens");
    }

    #[test]
    fn a_changed_rate_keeps_a_negative_level() {
        let start = Instant::now();
        let mut bucket = TokenBucket::new(1 << 20, start);
        bucket.take(1 << 20);
        bucket.set_rate(2 << 20, start);
        let wait = bucket.ready_at() - start;
        assert!(
            wait >= Duration::from_millis(500) && wait < Duration::from_millis(501),
            "{wait:?}"
        );
    }
}
