//! Exponential backoff with jitter.

use std::time::Duration;

/// Returns the wait after a number of consecutive failures: `min` at first, doubled up to `max`, with jitter (see
/// [`spread_out`]).
pub fn after(failures: u32, min: Duration, max: Duration) -> Duration {
    spread_out(doubled(failures, min, max))
}

/// Returns a random time between half and all of `full`, so that tasks that started to wait together do not continue
/// together.
pub fn spread_out(full: Duration) -> Duration {
    spread(full, random_byte())
}

/// Returns the maximum wait after a number of consecutive failures.
pub fn doubled(failures: u32, min: Duration, max: Duration) -> Duration {
    min.saturating_mul(1 << failures.saturating_sub(1).min(20))
        .min(max)
}

/// Returns half of `full`, plus `part` / 255 of the other half.
pub fn spread(full: Duration, part: u8) -> Duration {
    full / 2 + (full / 2) * u32::from(part) / 255
}

/// Returns a random byte, or zero if the system provides none. Waits then have no jitter.
pub fn random_byte() -> u8 {
    let mut byte = [0; 1];
    let _ = getrandom::fill(&mut byte);
    byte[0]
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN: Duration = Duration::from_millis(50);

    #[test]
    fn waits_double_within_their_bounds() {
        for max in [MIN * 40, MIN * 1200] {
            for failures in 1..100 {
                for part in [0, 1, 128, 255] {
                    let wait = spread(doubled(failures, MIN, max), part);
                    assert!(
                        wait >= MIN / 2 && wait <= max,
                        "{failures} failures wait {wait:?}"
                    );
                }
                let wait = after(failures, MIN, max);
                assert!(
                    wait >= MIN / 2 && wait <= max,
                    "{failures} failures wait {wait:?}"
                );
            }
            assert!(after(1, MIN, max) <= MIN && after(20, MIN, max) >= max / 2);
            assert_eq!(spread(doubled(3, MIN, max), 255), MIN * 4);
            assert_eq!(spread(doubled(u32::MAX, MIN, max), 255), max);
        }
    }
}
