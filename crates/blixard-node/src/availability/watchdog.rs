//! Lets the hardware watchdog reset a host whose kernel, or whose guards, no longer enforce the lease.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use blixard_core::steps::reason_of;
use blixard_core::{Actor, AvailabilityChange, Change, Command};
use blixard_hypervisor::{VmState, Watchdog};
use blixard_runtime::{clock, tasks};

use super::{Availability, AvailabilityServices, Work};
use blixard_agent::agent::list_with_halts;

const FEED_EVERY: Duration = Duration::from_millis(500);
/// Wait before a device that has failed is opened again.
const RETRY_WAIT: Duration = Duration::from_secs(5);
/// Interval at which the watchdog's failure, if any, is compared with the cluster's record of it.
const REPORT_EVERY: Duration = Duration::from_secs(1);

/// Stops the watchdog when its task is dropped. After a crash of the node, the watchdog keeps running.
struct Running(Option<Watchdog>);

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.0.take().map(Watchdog::stop) {
            tracing::error!(%error, "cannot stop the watchdog, which will reset this host");
        }
    }
}

impl Availability {
    /// Runs the watchdog while this node needs a lease, and tells the cluster if that fails. Returns if none is configured.
    pub(crate) async fn run_watchdog(self) {
        let AvailabilityServices { raft, watchdog, .. } = &self.inner.services;
        let Some(path) = watchdog else {
            // An earlier process may have had a watchdog, and reported a failure of it. This clears that record.
            while raft.barrier().await.is_err() || !self.report_watchdog().await {
                tokio::time::sleep(RETRY_WAIT).await;
            }
            return;
        };
        // A report may wait long for a leader, and must not delay the feeding.
        let report = async {
            loop {
                self.report_watchdog().await;
                tokio::time::sleep(REPORT_EVERY).await;
            }
        };
        tokio::join!(self.feed_whenever_needed(path), report);
    }

    /// Reports the watchdog's failure, or the end of a failure, to the cluster. Returns false if the report has to be
    /// repeated.
    async fn report_watchdog(&self) -> bool {
        let AvailabilityServices { me, raft, .. } = &self.inner.services;
        let failure = self.failures_by_work().get(&Work::Watchdog).cloned();
        let failure = failure.map(|text| reason_of(std::io::Error::other(text)));
        let is_known =
            raft.read(|state| state.availability.watchdog_failures.get(me) == failure.as_ref());
        let change =
            Change::Availability(AvailabilityChange::ReportWatchdog { node: *me, failure });
        if is_known || raft.read(|state| state.check_level(&change).is_err()) {
            return true;
        }
        let command = Command {
            request: None,
            at: clock::now(),
            by: Actor::Node(*me),
            change,
        };
        matches!(raft.propose(&command).await, Ok(Ok(_)))
    }

    async fn feed_whenever_needed(&self, path: &Path) {
        let AvailabilityServices { me, raft, .. } = &self.inner.services;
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
            // If a protected guest still executes after the end of the permit, the feeding stops and the host is reset.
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
        raft.read(|state| {
            for (guest, halt) in &found {
                let is_executing = matches!(guest.state, VmState::Running(_)) && halt.is_none();
                if is_executing
                    && let Ok(vm) = guest.vm.parse()
                    && let Some(protection) = state.availability.protections.get(&vm)
                    && protection.is_enforced
                {
                    return false;
                }
            }
            true
        })
    }
}
