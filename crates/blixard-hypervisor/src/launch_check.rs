//! Decides whether a launch is current. All drivers share these rules.

use crate::driver::LaunchError;
use crate::launch::Launch;
use crate::observed::{ObservedVm, VmState};

/// Result of comparing a launch with the observed state of its VM.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LaunchCheck {
    /// The run can start.
    MayStart,
    /// The requested run is already active.
    RunsAlready,
    /// The requested run is being launched.
    Starting,
}

/// Compares a launch with the observed state. Epoch and run only rise, so a launch with lower numbers is out of date.
pub(crate) fn check_launch(seen: &ObservedVm, launch: &Launch) -> Result<LaunchCheck, LaunchError> {
    let epoch = seen.epoch;
    let run = seen.run;
    let is_same = (epoch, run) == (launch.epoch, launch.run);
    match &seen.state {
        VmState::Damaged { detail } => Err(LaunchError::Unsuitable {
            detail: format!(
                "a record of the vm is damaged ({detail}); delete the vm and create it anew"
            ),
        }),
        _ if (epoch, run) > (launch.epoch, launch.run) => Err(LaunchError::Stale { epoch, run }),
        VmState::Running(_) if is_same => Ok(LaunchCheck::RunsAlready),
        VmState::Starting if is_same => Ok(LaunchCheck::Starting),
        VmState::Running(_) | VmState::Starting => Err(LaunchError::AnotherRun { epoch, run }),
        // A run that has ended can be restarted, as a restart policy requires.
        VmState::Exited { .. } => Ok(LaunchCheck::MayStart),
    }
}
