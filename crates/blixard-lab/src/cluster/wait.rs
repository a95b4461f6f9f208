//! The time limit of a wait for a condition, and the pauses between its checks.

use std::time::{Duration, Instant};

const SPARING_PAUSE_MIN: Duration = Duration::from_millis(40);
const SPARING_PAUSE_MAX: Duration = Duration::from_millis(400);

/// Length of the pause between two checks.
#[derive(Debug, Clone, Copy)]
pub enum Pace {
    /// Always this long. A benchmark needs short pauses, because it measures the time until a check succeeds.
    Fixed(Duration),
    /// Three times as long as the last check took, which leaves most of a CPU to the program under test.
    Sparing,
}

/// A wait that has begun. The caller checks its condition, and calls [`Wait::pause`] after each failed check.
#[derive(Debug)]
pub struct Wait {
    pace: Pace,
    deadline: Instant,
    check_started: Instant,
}

impl Wait {
    /// Begins a wait that lasts at most `timeout`.
    pub fn begin(timeout: Duration, pace: Pace) -> Self {
        let now = Instant::now();
        Self {
            pace,
            deadline: now + timeout,
            check_started: now,
        }
    }

    /// Sleeps until the next check is due. Returns false at once if the time limit has passed.
    #[must_use]
    pub fn pause(&mut self) -> bool {
        if Instant::now() >= self.deadline {
            return false;
        }

        std::thread::sleep(match self.pace {
            Pace::Fixed(pause) => pause,
            Pace::Sparing => {
                (3 * self.check_started.elapsed()).clamp(SPARING_PAUSE_MIN, SPARING_PAUSE_MAX)
            }
        });
        self.check_started = Instant::now();
        true
    }
}
