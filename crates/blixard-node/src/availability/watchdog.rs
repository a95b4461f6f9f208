//! Lets the hardware watchdog reset a host whose kernel, or whose guards, no longer enforce the lease.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use blixard_hypervisor::{VmState, Watchdog};
use blixard_runtime::tasks;

use super::{Availability, AvailabilityServices, Work};
use blixard_agent::agent::list_with_halts;

const FEED_EVERY: Duration = Duration::from_millis(500);
/// Wait before a device that has failed is opened again.
const RETRY_WAIT: Duration = Duration::from_secs(5);

/// A watchdog that is stopped with its task. After a crash of the node it keeps running.
struct Running(Option<Watchdog>);

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.0.take().map(Watchdog::stop) {
            tracing::error!(%error, "cannot stop the watchdog, which will reset this host");
        }
    }
}

impl Availability {
    /// Runs the watchdog while this node needs a lease. Returns if none is configured.
    pub(crate) async fn run_watchdog(self) {
        let AvailabilityServices {
            me, raft, watchdog, ..
        } = &self.inner.services;
        let Some(path) = watchdog else { return };
        // A watchdog that an earlier process has left running must be fed or stopped.
        let mut is_due = self.inner.end_ms.load(Ordering::Relaxed) > 0;
        loop {
            if std::mem::take(&mut is_due) || raft.read(|state| state.needs_lease(*me)) {
                let failure = self.feed_while_needed(path).await.err();
                self.inner.watchdog_ms.store(0, Ordering::Relaxed);
                let wait = if failure.is_some() {
                    RETRY_WAIT
                } else {
                    Duration::ZERO
                };
                self.record(
                    Work::Watchdog,
                    failure.map(|error| format!("watchdog {}: {error}", path.display())),
                );
                tokio::time::sleep(wait).await;
            }
            tokio::time::sleep(FEED_EVERY).await;
        }
    }

    async fn feed_while_needed(&self, path: &Path) -> std::io::Result<()> {
        let AvailabilityServices { me, raft, .. } = &self.inner.services;
        let watchdog = Watchdog::start(path)?;
        self.inner.watchdog_ms.store(
            u64::try_from(watchdog.timeout().as_millis()).unwrap_or(0),
            Ordering::Relaxed,
        );
        self.record(Work::Watchdog, None);

        let running = Running(Some(watchdog));
        while raft.read(|state| state.needs_lease(*me)) {
            if self.left_ms() > 0 || self.are_guests_halted().await {
                running.0.iter().try_for_each(Watchdog::feed)?;
            }
            tokio::time::sleep(FEED_EVERY).await;
        }
        Ok(())
    }

    /// Returns true if no guest executes that has to run under the lease.
    async fn are_guests_halted(&self) -> bool {
        let AvailabilityServices { raft, driver, .. } = &self.inner.services;
        let driver = driver.clone();
        let Ok(Ok(found)) = tasks::blocking(move || list_with_halts(&*driver)).await else {
            return false;
        };
        let executing = found
            .iter()
            .filter(|(it, halt)| matches!(it.state, VmState::Running(_)) && halt.is_none());
        let mut executing = executing.filter_map(|(it, _)| it.vm.parse().ok());
        raft.read(|state| {
            !executing.any(|vm| {
                state
                    .availability
                    .protections
                    .get(&vm)
                    .is_some_and(|it| it.is_enforced)
            })
        })
    }
}
