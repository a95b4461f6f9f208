//! Judges whether the copy of a guest's memory will end.

use std::io;
use std::time::{Duration, Instant};

use blixard_hypervisor::Departure;

/// Time after which the rate of the link is known.
const MEASURED_AFTER: Duration = Duration::from_secs(3);
/// Time for which later passes over the memory may fail to get shorter.
const STAGNATION_MAX: Duration = Duration::from_secs(20);

const MIB: f64 = 1024.0 * 1024.0;

/// Course of the copy of one guest.
pub(super) struct Convergence {
    begun: Instant,
    last: Departure,
    /// Least remaining memory at any improvement. An improvement is a new pass that begins with a tenth less than this,
    /// or a rise of the guest's throttle.
    least_bytes: u64,
    /// Time of the last improvement.
    improved_at: Instant,
}

impl Convergence {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            begun: now,
            last: Departure::default(),
            least_bytes: u64::MAX,
            improved_at: now,
        }
    }

    /// Returns a warning if the guest changes its memory faster than the link copies it. Fails when slowing the guest
    /// down has not helped.
    pub(super) fn judge(&mut self, seen: Departure, now: Instant) -> io::Result<Option<String>> {
        let last = std::mem::replace(&mut self.last, seen);
        let elapsed = now - self.begun;
        let link_bytes_per_s = seen.sent_bytes as f64 / elapsed.as_secs_f64().max(0.001);
        let dirty_bytes_per_s = seen.dirty_bytes_per_s as f64;
        let rates = format!(
            "the guest changes {:.1} MiB/s of memory, and the link copies {:.1}",
            dirty_bytes_per_s / MIB,
            link_bytes_per_s / MIB
        );

        // The first pass copies all memory, so only later passes count.
        let is_new_pass = seen.pass > last.pass.max(1);
        let has_shrunk = is_new_pass && seen.remaining_bytes < self.least_bytes / 10 * 9;
        let is_throttled_more = seen.throttle_percent > last.throttle_percent;
        if has_shrunk || is_throttled_more {
            self.least_bytes = self.least_bytes.min(seen.remaining_bytes);
            self.improved_at = now;
        } else if is_new_pass && now - self.improved_at > STAGNATION_MAX {
            return Err(io::Error::other(format!(
                "the move does not converge: {rates}; try again later, or with --cold"
            )));
        }

        let is_too_fast = elapsed >= MEASURED_AFTER
            && (dirty_bytes_per_s > link_bytes_per_s || seen.throttle_percent > 0);
        if !is_too_fast {
            return Ok(None);
        }
        Ok(Some(format!(
            "the move may not converge: {rates}; the guest will be slowed down"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges a migration that sends 10 MiB/s and begins a pass each second. Returns the seconds of its first warning
    /// and of its failure.
    fn verdicts(
        dirty_mib_per_s: u64,
        remaining_mib: impl Fn(u64) -> u64,
    ) -> (Option<u64>, Option<u64>) {
        let begun = Instant::now();
        let mut warned = None;
        let mut convergence = Convergence::new(begun);
        for second in 1..60 {
            let mut seen = Departure::default();
            seen.pass = second;
            seen.sent_bytes = second * (10 << 20);
            seen.remaining_bytes = remaining_mib(second) << 20;
            seen.dirty_bytes_per_s = dirty_mib_per_s << 20;
            match convergence.judge(seen, begun + Duration::from_secs(second)) {
                Ok(warning) => warned = warned.or(warning.map(|_| second)),
                Err(_) => return (warned, Some(second)),
            }
        }
        (warned, None)
    }

    #[test]
    fn a_migration_whose_passes_get_no_shorter_is_given_up() {
        assert_eq!(verdicts(50, |_| 100), (Some(3), Some(23)));
        assert_eq!(
            verdicts(5, |second| (1 << 20) >> (second / 4)),
            (None, None)
        );
    }
}
