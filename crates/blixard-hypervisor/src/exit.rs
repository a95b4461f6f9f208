//! Record of the end of a run, and the rule that tells reboots from a reset loop.

use serde::{Deserialize, Serialize};

use crate::observed::{ExitReason, VmState};

/// Runtime in milliseconds below which a reset counts as quick.
const QUICK_RESET_MS: u64 = 30_000;
/// Quick resets in a row that count as a failure. A first boot may need three: the firmware adds a boot entry, SELinux
/// labels the files, and cloud-init installs a kernel.
const QUICK_RESETS_MAX: u32 = 5;

/// Record of the end of a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExitRecord {
    pub(crate) epoch: u64,
    pub(crate) run: u64,
    /// Never [`ExitReason::GuestFailed`], which earlier releases cannot read.
    reason: ExitReason,
    at_ms: u64,
    ran_ms: u64,
    /// Failure of the guest that caused the end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    failure: Option<String>,
    /// Number of boots in a row, up to this one, that ended in a quick reset.
    #[serde(default)]
    quick_resets: u32,
}

impl ExitRecord {
    pub(crate) fn new(epoch: u64, run: u64, reason: ExitReason, at_ms: u64, ran_ms: u64) -> Self {
        Self {
            epoch,
            run,
            reason,
            at_ms,
            ran_ms,
            failure: None,
            quick_resets: 0,
        }
    }

    /// Adds the failure that the guard has seen, or that follows from the end of the `previous` boot.
    pub(crate) fn with_failure(
        mut self,
        failure: Option<String>,
        previous: Option<ExitRecord>,
    ) -> Self {
        if self.reason == ExitReason::GuestRebooted && self.ran_ms < QUICK_RESET_MS {
            let earlier_resets = match previous {
                Some(previous) if (previous.epoch, previous.run) == (self.epoch, self.run) => {
                    previous.quick_resets
                }
                _ => 0,
            };
            self.quick_resets = earlier_resets.saturating_add(1);
        }

        let resets = self.quick_resets;
        let seconds = QUICK_RESET_MS / 1000;
        self.failure = match failure {
            // Some images of Ubuntu first try to boot without their initramfs, and fall back to it by a panic and a reset.
            Some(_) if resets == 1 => None,
            None if resets >= QUICK_RESETS_MAX => Some(format!(
                "the guest reset {resets} times in a row, each within {seconds} s of its start"
            )),
            failure => failure,
        };
        self
    }

    pub(crate) fn reason(&self) -> ExitReason {
        match &self.failure {
            Some(detail) => ExitReason::GuestFailed {
                detail: detail.clone(),
            },
            None => self.reason.clone(),
        }
    }

    pub(crate) fn state(&self) -> VmState {
        VmState::Exited {
            reason: self.reason(),
            at_ms: self.at_ms,
            ran_ms: self.ran_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns for each boot, given by its run and its duration in seconds, whether its reset is a failure.
    fn failures(boots: &[(u64, u64)]) -> Vec<bool> {
        let mut previous = None;
        let reset = |&(run, seconds): &(u64, u64)| {
            let exit = ExitRecord::new(1, run, ExitReason::GuestRebooted, 0, seconds * 1000);
            let exit = exit.with_failure(None, previous.take());
            previous.insert(exit).reason() != ExitReason::GuestRebooted
        };
        boots.iter().map(reset).collect()
    }

    #[test]
    fn only_quick_resets_in_a_row_of_one_run_are_a_failure() {
        assert_eq!(
            failures(&[(1, 29); 6]),
            [false, false, false, false, true, true]
        );
        assert_eq!(
            failures(&[(1, 1), (1, 1), (1, 1), (1, 1), (1, 30), (1, 1)]),
            [false; 6]
        );
        assert_eq!(
            failures(&[(1, 1), (1, 1), (1, 1), (1, 1), (2, 1)]),
            [false; 5]
        );
    }
}
