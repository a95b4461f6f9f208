//! Lets a refused step wait for the steps beside it.
//!
//! OpenTofu runs the steps that do not refer to each other at the same time, and in no order. So the step that frees a
//! name or a volume may begin after the step that takes it.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::Instant;

/// Time without any running step after which no further step is expected.
const QUIET_TIME: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Counts the steps of one run.
#[derive(Default)]
pub(super) struct StepRetries {
    running: Cell<usize>,
    succeeded: Cell<usize>,
}

impl StepRetries {
    /// Runs a step. If `may_pass` accepts its error as temporary, runs the step again each time another step has
    /// succeeded, and once more when no other step is left.
    pub(super) async fn run<T>(
        &self,
        may_pass: fn(&anyhow::Error) -> bool,
        step: impl AsyncFn() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let mut is_last_attempt = false;
        loop {
            let succeeded_before = self.succeeded.get();
            self.running.update(|count| count + 1);
            let result = step().await;
            self.running.update(|count| count - 1);

            match &result {
                Ok(_) => self.succeeded.update(|count| count + 1),
                Err(error) if may_pass(error) && !is_last_attempt => {
                    is_last_attempt = !self.has_progress(succeeded_before).await;
                    continue;
                }
                Err(_) => {}
            }
            return result;
        }
    }

    /// Waits until another step has succeeded. Returns false if no step is left.
    async fn has_progress(&self, succeeded_before: usize) -> bool {
        let mut last_busy = Instant::now();
        while self.succeeded.get() == succeeded_before {
            if self.running.get() > 0 {
                last_busy = Instant::now();
            } else if last_busy.elapsed() >= QUIET_TIME {
                return false;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        true
    }
}
