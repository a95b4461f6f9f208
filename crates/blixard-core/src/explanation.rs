//! The form in which a topic explains one of its refusals.

use crate::ErrorCode;

/// Code, message and next step of a refusal.
pub(crate) struct Explanation {
    pub(crate) code: ErrorCode,
    pub(crate) message: String,
    /// The refusal of a node's report has none. Nor has a refusal whose message or values say what to do.
    pub(crate) next_step: Option<String>,
}

impl Explanation {
    pub(crate) fn new(code: ErrorCode, problem: impl Into<String>) -> Self {
        Self {
            code,
            message: problem.into(),
            next_step: None,
        }
    }

    /// Adds the next step, and ends the message with that step.
    pub(crate) fn then(mut self, next_step: impl Into<String>) -> Self {
        let next_step = next_step.into();
        self.message = format!("{}: {next_step}", self.message);
        self.next_step = Some(next_step);
        self
    }

    /// Adds a next step that is no part of the message.
    pub(crate) fn with_hint(mut self, next_step: impl Into<String>) -> Self {
        self.next_step = Some(next_step.into());
        self
    }
}
