//! Tells rare packet loss from congestion.
//!
//! BBR 3 slows down in each round trip that loses a packet. On a fast path with 1 % random loss, that is every round
//! trip. A buffer that overflows loses many packets in a short time, which exceeds this allowance.

/// Lost bytes that are allowed per 100 acknowledged bytes.
const PERCENT: u64 = 2;
/// Largest allowance that can be saved up: about 16 packets.
const SAVED_BYTES_MAX: u64 = 24_000;

/// Token bucket of lost bytes that do not count as congestion.
#[derive(Debug, Clone, Copy)]
pub(super) struct LossAllowance {
    bytes: u64,
}

impl LossAllowance {
    pub(super) fn new() -> Self {
        Self {
            bytes: SAVED_BYTES_MAX,
        }
    }

    pub(super) fn acknowledged(&mut self, bytes: u64) {
        self.bytes = (self.bytes + bytes * PERCENT / 100).min(SAVED_BYTES_MAX);
    }

    /// Returns true while losses are frequent, and shortly after a burst of them.
    pub(super) fn is_low(&self) -> bool {
        self.bytes < SAVED_BYTES_MAX / 2
    }

    /// Deducts a lost packet. Returns false when the allowance is used up.
    pub(super) fn covers(&mut self, lost_bytes: u64) -> bool {
        let is_covered = lost_bytes <= self.bytes;
        self.bytes = self.bytes.saturating_sub(lost_bytes);
        is_covered
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of losses among 10,000 packets that count as congestion.
    fn reported(is_lost: impl Fn(u32) -> bool) -> usize {
        let mut allowance = LossAllowance::new();
        let is_reported = |number: &u32| {
            if !is_lost(*number) {
                allowance.acknowledged(1500);
            }
            is_lost(*number) && !allowance.covers(1500)
        };
        (0..10_000).filter(is_reported).count()
    }

    #[test]
    fn only_frequent_losses_and_bursts_count_as_congestion() {
        assert_eq!(reported(|number| number % 100 == 0), 0);
        assert!(
            reported(|number| number % 20 == 0) > 470,
            "5 % loss is congestion"
        );
        assert_eq!(reported(|number| (9000..9100).contains(&number)), 84);
    }
}
