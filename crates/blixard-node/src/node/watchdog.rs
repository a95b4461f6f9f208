//! Reports to the service manager that this node works: not only that its process exists, but that its main loops make
//! progress. When a loop stalls for the time that the service manager allows, the service manager restarts the process.
//! Guests are not affected.

use std::sync::Arc;
use std::time::Duration;

use blixard_runtime::metrics::{LOOPS, Metrics};

/// Number of checks within the time that the service manager allows. One slow check does no harm.
const CHECKS: u32 = 4;

/// Number of iterations of each loop at the last report to the service manager.
#[derive(Debug, Default)]
struct LoopCounts {
    reported: [u64; LOOPS.len()],
}

impl LoopCounts {
    /// Succeeds when every loop has advanced since the last success. Otherwise returns the name of the first one that
    /// has not.
    fn all_advanced(&mut self, now: [u64; LOOPS.len()]) -> Result<(), &'static str> {
        let stalled = LOOPS
            .iter()
            .zip(self.reported.iter().zip(now))
            .find(|(_, (reported, now))| **reported == *now);
        match stalled {
            Some((name, _)) => Err(name),
            None => {
                self.reported = now;
                Ok(())
            }
        }
    }
}

/// Reports to the service manager's watchdog, which waits for `limit` at most. Never returns.
pub(super) async fn feed(metrics: Arc<Metrics>, limit: Duration) {
    let mut turns = LoopCounts::default();
    loop {
        tokio::time::sleep(limit / CHECKS).await;
        let now = LOOPS.map(|name| metrics.turns_of(name).get());
        if let Err(name) = turns.all_advanced(now) {
            tracing::warn!(
                task = name,
                "a task made no progress since the last check; not notifying the watchdog"
            );
        } else if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Watchdog]) {
            tracing::warn!(%error, "failed to notify the watchdog of the service manager");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_stalled_loop_is_enough_to_stop_the_reports() {
        let mut turns = LoopCounts::default();
        let first = LOOPS[0];
        let last = LOOPS[LOOPS.len() - 1];
        assert_eq!(
            turns.all_advanced([0; LOOPS.len()]),
            Err(first),
            "no loop has run yet"
        );
        assert_eq!(turns.all_advanced([1; LOOPS.len()]), Ok(()));
        assert_eq!(turns.all_advanced([1; LOOPS.len()]), Err(first));
        let mut but_one = [9; LOOPS.len()];
        but_one[LOOPS.len() - 1] = 1;
        assert_eq!(turns.all_advanced(but_one), Err(last));
        but_one[LOOPS.len() - 1] = 2;
        assert_eq!(
            turns.all_advanced(but_one),
            Ok(()),
            "progress of the other loops in the meantime counts"
        );
    }
}
