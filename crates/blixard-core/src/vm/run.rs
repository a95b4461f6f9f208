//! Says whether the guest of a VM runs, or should run.

use super::record::{Phase, Power, Vm};

impl Vm {
    /// Returns true if the VM has been started, and has neither ended by itself nor failed for good.
    pub fn should_run(&self) -> bool {
        self.desired.power == Power::On && !self.is_run_over()
    }

    /// Returns true if the present run is over and only a user can begin another.
    pub(crate) fn is_run_over(&self) -> bool {
        self.observed.as_ref().is_some_and(|observed| {
            let over = matches!(
                observed.phase,
                Phase::Stopped { .. }
                    | Phase::Failed {
                        retrying: false,
                        ..
                    }
            );
            over && observed.run == self.desired.run
        })
    }

    /// Returns true if the VM has no guest, and gets none until a user starts it.
    pub(crate) fn is_off(&self) -> bool {
        self.is_run_over() || self.desired.power == Power::Off && !self.has_been_started()
    }

    /// Returns true if the guest of the wanted run executes, as far as the state knows.
    pub(crate) fn is_running(&self) -> bool {
        let Some(seen) = &self.observed else {
            return false;
        };
        seen.phase == Phase::Running
            && seen.run == self.desired.run
            && self.desired.power == Power::On
    }

    /// Returns true unless it is certain that no guest of the VM runs, or is being launched.
    pub fn may_have_guest(&self) -> bool {
        self.has_been_started() && !self.is_run_over()
    }
}
