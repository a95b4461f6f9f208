//! Carries out the requests of the node, and the signal of a host that shuts down.

use std::time::{Duration, Instant};

use super::Supervisor;
use crate::folder::{Folder, GuardRecord};
use crate::guard::control::{GuardRequest, GuardResponse};
use crate::guard::migration::Parts;
use crate::guard::schedule::Schedule;

/// Timeout for guests when the host shuts down. It is shorter than the 90 s after which systemd kills all processes by
/// default. Other init systems and settings leave less time.
const HOST_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);

impl Supervisor<'_> {
    pub(super) fn read_requests(&mut self, index: usize) {
        let Supervisor {
            control,
            schedule,
            record,
            folder,
            monitor,
            lease,
            has_pause_monitor,
            migration,
            ..
        } = self;
        control.serve(index, |request| {
            match request {
                GuardRequest::Stop { timeout_ms } => {
                    apply_stop(schedule, record, folder, Duration::from_millis(timeout_ms))
                }
                GuardRequest::Kill => schedule.kill(),
                GuardRequest::Enforce { .. } if !*has_pause_monitor => {
                    return GuardResponse::Refused(
                        "an earlier release has started the guest".to_owned(),
                    );
                }
                GuardRequest::Enforce { epoch, terms } => {
                    if epoch != record.epoch || !lease.enforce(terms) {
                        return GuardResponse::Refused("no lease covers the guest".to_owned());
                    }
                }
                GuardRequest::Release { number } => lease.release(number),
                GuardRequest::Hold { is_held } => {
                    if !migration.hold(is_held, lease) {
                        return GuardResponse::Refused(
                            "the guest is being suspended or resumed".to_owned(),
                        );
                    }
                }
                GuardRequest::Suspend => {
                    if record.unsuspended.take().is_some() {
                        let _ = folder.write_guard(record);
                    }
                    if let Err(detail) = migration.save(Parts {
                        folder,
                        monitor,
                        lease,
                    }) {
                        return GuardResponse::Refused(detail);
                    }
                }
                GuardRequest::Settle => {
                    // Cleared before the answer, so that the driver then reads the result of this attempt only.
                    if record.unsettled.take().is_some() || !record.lazy {
                        let _ = folder.write_guard(record);
                    }
                    if let Err(detail) = monitor.settle() {
                        return GuardResponse::Refused(detail);
                    }
                }
            }
            GuardResponse::Accepted
        });
    }

    /// Handles SIGTERM or SIGINT, which mean that the host shuts down. Suspends the guest if the plan asks for that and
    /// it is possible, and otherwise shuts the guest down.
    pub(super) fn end_with_host(&mut self) {
        self.is_host_ending = true;
        let parts = Parts {
            folder: self.folder,
            monitor: &mut self.monitor,
            lease: &self.lease,
        };
        let may_suspend = self.suspends_with_host && self.record.ready && !self.record.stopping;
        if !may_suspend || self.migration.save(parts).is_err() {
            apply_stop(
                &mut self.schedule,
                &mut self.record,
                self.folder,
                HOST_SHUTDOWN_TIMEOUT,
            );
        }
    }

    /// Records why the guest could not be saved. If the host is waiting for that, the guest shuts down instead.
    pub(super) fn record_unsuspended(&mut self, failure: Option<String>) {
        if failure.is_none() {
            return;
        }
        self.record.unsuspended = failure;
        // Without the record, the driver waits for its time limit.
        let _ = self.folder.write_guard(&self.record);
        if self.is_host_ending {
            apply_stop(
                &mut self.schedule,
                &mut self.record,
                self.folder,
                HOST_SHUTDOWN_TIMEOUT,
            );
        }
    }
}

fn apply_stop(
    schedule: &mut Schedule,
    record: &mut GuardRecord,
    folder: &Folder,
    timeout: Duration,
) {
    if schedule.stop(Instant::now(), timeout) {
        record.stopping = true;
        // The record is only displayed; the request is valid without it.
        let _ = folder.write_guard(record);
    }
}
