//! Errors of the library. Its modules build a chain of context around one cause, and callers get that as [`Error`].

use std::fmt;

use blixard_api::{ClientError, ErrorCode};

/// Reason why a call has failed. Programs branch on [`code`](Self::code); the text is for people, and may change.
#[derive(Debug)]
#[non_exhaustive]
pub struct Error {
    chain: anyhow::Error,
}

impl Error {
    pub(crate) fn new(chain: anyhow::Error) -> Self {
        Self { chain }
    }

    /// Returns the cause, for programs.
    pub fn code(&self) -> ErrorCode {
        for cause in self.chain.chain() {
            if let Some(failure) = cause.downcast_ref::<Failure>() {
                return failure.code;
            }
            if let Some(error) = cause.downcast_ref::<ClientError>() {
                return error.code();
            }
        }
        ErrorCode::Failed
    }

    /// Returns the action that resolves the error, for people.
    pub fn next_step(&self) -> Option<&str> {
        for cause in self.chain.chain() {
            if let Some(failure) = cause.downcast_ref::<Failure>() {
                return failure.next_step.as_deref();
            }
            if let Some(ClientError::Fault(fault)) = cause.downcast_ref() {
                return fault.next_step.as_deref();
            }
        }
        None
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#}", self.chain)
    }
}

impl std::error::Error for Error {}

/// Class of a failure. The command line has an exit code for each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureKind {
    /// A file or an option is wrong.
    Input,
    /// The named object does not exist.
    NotFound,
    /// The state or the limits of the cluster do not allow the request.
    Conflict,
    /// The request was accepted, but failed later or took too long.
    WaitFailed,
    /// A time limit that the user has chosen has passed.
    WaitEnded,
    /// The user has stopped the wait.
    Interrupted,
}

/// Cause of an error that the library has found, as opposed to the fault of a node.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// Class of the failure.
    pub kind: FailureKind,
    /// Cause, for programs.
    pub code: ErrorCode,
    /// Advice for the user.
    pub next_step: Option<String>,
    message: String,
}

impl Failure {
    pub(crate) fn new(kind: FailureKind, message: impl ToString) -> Self {
        let code = match kind {
            FailureKind::Input => ErrorCode::InvalidRequest,
            FailureKind::NotFound => ErrorCode::NotFound,
            FailureKind::Conflict => ErrorCode::Conflict,
            FailureKind::WaitFailed => ErrorCode::Failed,
            FailureKind::WaitEnded => ErrorCode::TimedOut,
            FailureKind::Interrupted => ErrorCode::Cancelled,
        };
        Self {
            kind,
            code,
            next_step: None,
            message: message.to_string(),
        }
    }

    pub(crate) fn input(message: impl ToString) -> Self {
        Self::new(FailureKind::Input, message)
    }

    /// Replaces the general code of the kind.
    pub(crate) fn code(mut self, code: ErrorCode) -> Self {
        self.code = code;
        self
    }

    pub(crate) fn next_step(mut self, next_step: impl ToString) -> Self {
        self.next_step = Some(next_step.to_string());
        self
    }
}
