//! The exit codes of the program, by name.
//!
//! The tests have their own list of the numbers, so that a changed number in the program makes them fail.

use std::process::ExitStatus;

/// Exit code of `doctor` when a check has failed. That command does not use the codes of [`Exit`] for its findings.
pub(crate) const DOCTOR_FOUND_FAILURE: i32 = 2;

/// Exit code of the program. `blixard --help` describes each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    Success = 0,
    Failure = 1,
    Usage = 2,
    Unreachable = 3,
    Refused = 4,
    NotFound = 5,
    Conflict = 6,
    NoLeader = 7,
    WaitFailed = 8,
    WaitEnded = 9,
    JoinRefused = 10,
    ForeignData = 11,
    Removed = 12,
    Damaged = 13,
    Interrupted = 130,
    NoLogin = 255,
}

impl Exit {
    const ALL: [Self; 16] = [
        Self::Success,
        Self::Failure,
        Self::Usage,
        Self::Unreachable,
        Self::Refused,
        Self::NotFound,
        Self::Conflict,
        Self::NoLeader,
        Self::WaitFailed,
        Self::WaitEnded,
        Self::JoinRefused,
        Self::ForeignData,
        Self::Removed,
        Self::Damaged,
        Self::Interrupted,
        Self::NoLogin,
    ];

    /// Returns the exit code of a process. Returns `None` if a signal or a panic has ended the process.
    pub(crate) fn of(status: ExitStatus) -> Option<Self> {
        let code = status.code()?;
        Self::ALL.into_iter().find(|exit| i32::from(*exit) == code)
    }
}

impl From<Exit> for i32 {
    fn from(exit: Exit) -> Self {
        exit as Self
    }
}
