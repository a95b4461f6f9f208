//! The form in which a topic explains one of its refusals.

use crate::{ErrorCode, Text, text};

/// Class of a refusal. The class decides the HTTP status and the exit code, so a released refusal keeps its class.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusalClass {
    /// The request is wrong in itself.
    Invalid,
    /// The caller has no right to the request.
    NotAllowed,
    /// An object that the request names does not exist.
    NotFound,
    /// A project would exceed a limit.
    OverQuota,
    /// The objects that the request names do not allow the request.
    Conflict,
}

/// Class, code, message and next step of a refusal.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Explanation {
    /// Class of the refusal.
    pub class: RefusalClass,
    /// Cause, for programs.
    pub code: ErrorCode,
    /// Cause, for people. It often ends with the next step.
    pub message: Text,
    /// Advice on what to do next. `None` for the refusal of a node's report, and if the message or its values already
    /// say what to do.
    pub next_step: Option<Text>,
}

impl Explanation {
    /// Explains a conflict with the objects that a request names.
    pub(crate) fn new(code: ErrorCode, problem: impl Into<Text>) -> Self {
        Self {
            class: RefusalClass::Conflict,
            code,
            message: problem.into(),
            next_step: None,
        }
    }

    /// Explains a request that is wrong in itself.
    pub(crate) fn invalid(problem: impl Into<Text>) -> Self {
        Self::new(ErrorCode::InvalidRequest, problem).in_class(RefusalClass::Invalid)
    }

    /// Explains a command that no program of Blixard sends, and that a user therefore cannot correct.
    pub(crate) fn malformed(problem: impl Into<Text>) -> Self {
        Self::invalid(problem).with_hint("correct the program that has sent the command")
    }

    /// Explains a request to which the caller has no right.
    pub(crate) fn not_allowed(problem: impl Into<Text>) -> Self {
        Self::new(ErrorCode::NotPermitted, problem).in_class(RefusalClass::NotAllowed)
    }

    /// Explains a request for an object that does not exist.
    pub(crate) fn not_found(problem: impl Into<Text>) -> Self {
        Self::new(ErrorCode::NotFound, problem).in_class(RefusalClass::NotFound)
    }

    pub(crate) fn in_class(mut self, class: RefusalClass) -> Self {
        self.class = class;
        self
    }

    /// Replaces the general code of the class.
    pub(crate) fn with_code(mut self, code: ErrorCode) -> Self {
        self.code = code;
        self
    }

    /// Adds the next step, and ends the message with that step.
    pub(crate) fn then(mut self, next_step: impl Into<Text>) -> Self {
        let problem = self.message;
        let next_step = next_step.into();
        self.message = text!("{problem}: {next_step}", problem, next_step);
        self.with_hint(next_step)
    }

    /// Adds a next step that is no part of the message.
    pub(crate) fn with_hint(mut self, next_step: impl Into<Text>) -> Self {
        self.next_step = Some(next_step.into());
        self
    }
}
