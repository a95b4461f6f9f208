//! The error of a download or of a list of images.

use blixard_core::ErrorCode;

/// Failure with a code, and with advice for the user.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct ImageError {
    /// The cause, for programs.
    pub code: ErrorCode,
    message: String,
    /// What the user can do.
    pub next_step: Option<String>,
}

impl ImageError {
    /// Creates an error without advice.
    pub fn new(code: ErrorCode, message: impl ToString) -> Self {
        Self {
            code,
            message: message.to_string(),
            next_step: None,
        }
    }

    /// Creates the error for wrong input of a user.
    pub(crate) fn invalid(message: impl ToString) -> Self {
        Self::new(ErrorCode::InvalidRequest, message)
    }

    /// Adds what the user can do.
    #[must_use]
    pub fn next_step(mut self, next_step: impl ToString) -> Self {
        self.next_step = Some(next_step.to_string());
        self
    }

    /// Returns the first such error in a chain.
    pub fn find_in(error: &anyhow::Error) -> Option<&Self> {
        error.chain().find_map(|cause| cause.downcast_ref())
    }
}
