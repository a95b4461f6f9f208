//! Rate limit and counters for the packets that a node forwards for others.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Maximum burst after an idle time, as a time at the full rate. It admits the packets that a link of usual latency
/// delivers at once.
const BURST: Duration = Duration::from_millis(100);
/// Rate until the node sets another one.
const MBIT_DEFAULT: u32 = 1000;

/// Rate limit for all forwarded packets together, and their counters.
#[derive(Debug)]
pub(super) struct ForwardLimiter {
    rate_limiter: Mutex<RateLimiter>,
    carried_bytes: AtomicU64,
    lost_bytes: AtomicU64,
}

#[derive(Debug)]
struct RateLimiter {
    bytes_per_s: u64,
    /// Time at which all admitted bytes would be sent at the configured rate.
    done_at: Instant,
}

impl RateLimiter {
    /// Returns true when this many bytes may be sent now, and counts them.
    fn admit(&mut self, bytes: u64, now: Instant) -> bool {
        let begin = self.done_at.max(now);
        let Some(takes_ns) = bytes
            .saturating_mul(1_000_000_000)
            .checked_div(self.bytes_per_s)
        else {
            return false;
        };
        let is_admitted = begin <= now + BURST;
        if is_admitted {
            self.done_at = begin + Duration::from_nanos(takes_ns);
        }
        is_admitted
    }
}

impl Default for ForwardLimiter {
    fn default() -> Self {
        let rate_limiter = RateLimiter {
            bytes_per_s: bytes_per_s(MBIT_DEFAULT),
            done_at: Instant::now(),
        };
        Self {
            rate_limiter: Mutex::new(rate_limiter),
            carried_bytes: AtomicU64::new(0),
            lost_bytes: AtomicU64::new(0),
        }
    }
}

fn bytes_per_s(mbit: u32) -> u64 {
    u64::from(mbit) * 125_000
}

impl ForwardLimiter {
    /// Sets the rate in Mbit/s. 0 disables forwarding.
    pub(super) fn set(&self, mbit: u32) {
        self.rate_limiter.lock().bytes_per_s = bytes_per_s(mbit);
    }

    /// Returns true when forwarding is enabled.
    pub(super) fn is_enabled(&self) -> bool {
        self.rate_limiter.lock().bytes_per_s > 0
    }

    /// Calls `pass` if the rate admits the bytes, and counts them as forwarded if it returns true. Otherwise counts
    /// them as lost.
    pub(super) fn pass(&self, bytes: usize, pass: impl FnOnce() -> bool) {
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        let is_admitted = self.rate_limiter.lock().admit(bytes, Instant::now());
        let counted = if is_admitted && pass() {
            &self.carried_bytes
        } else {
            &self.lost_bytes
        };
        counted.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the forwarded and the lost bytes.
    pub(super) fn counted(&self) -> (u64, u64) {
        (
            self.carried_bytes.load(Ordering::Relaxed),
            self.lost_bytes.load(Ordering::Relaxed),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traffic_stays_within_the_rate_and_one_burst() {
        let start = Instant::now();
        let mut rate_limiter = RateLimiter {
            bytes_per_s: bytes_per_s(8),
            done_at: start,
        };
        let mut sent = 0;
        for ms in 0..2000 {
            for _ in 0..10 {
                sent += if rate_limiter.admit(1000, start + Duration::from_millis(ms)) {
                    1000
                } else {
                    0
                };
            }
        }
        // 1 MB per second for 2 s, and a burst of 0.1 s.
        assert!((2_000_000..2_110_000).contains(&sent), "{sent}");
        rate_limiter.bytes_per_s = 0;
        assert!(!rate_limiter.admit(1, start + Duration::from_secs(60)));
    }
}
