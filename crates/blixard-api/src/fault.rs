//! Errors of the control API: a kind and a code for programs, a message and a next step for people.

mod message;

use std::fmt;

use axum::Json;
use axum::response::{IntoResponse, Response};
use blixard_core::{ConsensusError, ErrorCode, RecoveryRefusal, Rejection};
use http::StatusCode;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Kind of a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultKind {
    /// The request is malformed or exceeds a limit.
    BadRequest,
    /// The caller is not allowed to make the request.
    Forbidden,
    /// An object that the request names does not exist.
    NotFound,
    /// The state of the cluster does not allow the request.
    Conflict,
    /// Another node is needed for the response, and it is unreachable.
    Unavailable,
    /// There is no leader, because fewer than a majority of the voters run.
    NoLeader,
    /// The leader was lost during the request. The request may or may not have taken effect.
    Unknown,
    /// The node had an internal error.
    Internal,
}

impl FaultKind {
    /// All kinds, each with its meaning for the caller.
    pub const ALL: [(Self, &'static str); 8] = [
        (
            Self::BadRequest,
            "The request is malformed or exceeds a limit.",
        ),
        (
            Self::Forbidden,
            "The caller's role does not allow the request.",
        ),
        (
            Self::NotFound,
            "An object that the request names does not exist.",
        ),
        (
            Self::Conflict,
            "The cluster's state does not allow the request.",
        ),
        (
            Self::Unavailable,
            "Another node is needed for the response, and it is unreachable.",
        ),
        (
            Self::NoLeader,
            "There is no leader: fewer than a majority of the voters run.",
        ),
        (
            Self::Unknown,
            "The leader was lost during the request, which may or may not have taken effect.",
        ),
        (Self::Internal, "The node had an internal error."),
    ];

    /// Returns the code of a fault of this kind about which no more is known.
    fn general_code(self) -> ErrorCode {
        match self {
            Self::BadRequest => ErrorCode::InvalidRequest,
            Self::Forbidden => ErrorCode::NotPermitted,
            Self::NotFound => ErrorCode::NotFound,
            Self::Conflict => ErrorCode::Conflict,
            Self::Unavailable => ErrorCode::Unavailable,
            Self::NoLeader => ErrorCode::NoLeader,
            Self::Unknown => ErrorCode::OutcomeUnknown,
            Self::Internal => ErrorCode::Internal,
        }
    }

    /// Returns the HTTP status of responses with this kind of fault.
    pub fn status(self) -> StatusCode {
        match self {
            Self::BadRequest => StatusCode::BAD_REQUEST,
            Self::Forbidden => StatusCode::FORBIDDEN,
            Self::NotFound => StatusCode::NOT_FOUND,
            Self::Conflict => StatusCode::CONFLICT,
            Self::Unavailable => StatusCode::BAD_GATEWAY,
            Self::NoLeader => StatusCode::SERVICE_UNAVAILABLE,
            Self::Unknown => StatusCode::GATEWAY_TIMEOUT,
            Self::Internal => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

/// Error response of the control API.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct Fault {
    /// Kind of the fault, which decides the HTTP status.
    pub kind: FaultKind,
    /// Description of the problem, for people. It often ends with the next step.
    pub message: String,
    /// Cause of the fault, for programs. Nodes before release 0.4.0 send none.
    #[serde(default)]
    pub code: ErrorCode,
    /// Action that resolves the fault, for people.
    #[serde(default)]
    pub next_step: Option<String>,
    /// Path of the field or name of the parameter that is wrong, such as `definition.vcpus`.
    #[serde(default)]
    pub field: Option<String>,
}

/// Returns the next step that fits all errors with a code.
pub fn next_step_for(code: ErrorCode) -> Option<&'static str> {
    Some(match code {
        ErrorCode::NeedsUpgrade => {
            "a node runs an older release: `blixard cluster upgrade` shows how to upgrade it"
        }
        ErrorCode::VmNotFound => "`blixard vm list` shows the VMs",
        ErrorCode::ImageNotFound => "`blixard image list` shows the images",
        ErrorCode::NameTaken => "choose another name",
        ErrorCode::LimitReached => "delete those that are no longer needed",
        ErrorCode::DoesNotFit => "`blixard vm explain NAME` shows what each node lacks",
        ErrorCode::NodeHasVms => {
            "`blixard host drain HOST` or `blixard cluster leave --drain` moves them to other nodes"
        }
        ErrorCode::Unavailable => "`blixard host list` shows which hosts answer",
        ErrorCode::NoLeader => {
            "start more voters: `blixard cluster status --stale` shows the missing ones"
        }
        ErrorCode::NodeStopping | ErrorCode::OutcomeUnknown => {
            "check whether the request took effect before you retry it"
        }
        ErrorCode::Internal => "`blixard logs --level warn` shows the cause",
        _ => return None,
    })
}

impl Fault {
    /// Creates a fault with the general code of its kind.
    pub fn new(kind: FaultKind, message: impl fmt::Display) -> Self {
        Self::with_code(kind, kind.general_code(), message)
    }

    /// Creates a fault with a code of its own.
    pub fn with_code(kind: FaultKind, code: ErrorCode, message: impl fmt::Display) -> Self {
        let message = message.to_string();
        let next_step = match code {
            // The released advice of this rejection is older than the drain.
            ErrorCode::NodeHasVms => next_step_for(code),
            _ => message::advice_in(&message).or(next_step_for(code)),
        };
        Self {
            kind,
            code,
            next_step: next_step.map(str::to_owned),
            field: None,
            message,
        }
    }

    /// Adds the next step, and ends the message with that step.
    #[must_use]
    pub fn then(mut self, next_step: impl fmt::Display) -> Self {
        self.message = format!("{}: {next_step}", self.message);
        self.with_hint(next_step)
    }

    /// Adds a next step that is no part of the message.
    #[must_use]
    pub fn with_hint(mut self, next_step: impl fmt::Display) -> Self {
        self.next_step = Some(next_step.to_string());
        self
    }

    /// Creates a fault about one field or parameter of a request.
    pub fn invalid_field(field: impl fmt::Display, message: impl fmt::Display) -> Self {
        let mut fault = Self::with_code(FaultKind::BadRequest, ErrorCode::InvalidField, message);
        let correction = || format!("correct `{field}`");
        fault.next_step.get_or_insert_with(correction);
        fault.field = Some(field.to_string());
        fault
    }

    /// Reads the body of a response. The fault of a node before release 0.4.0 gets its code here.
    pub fn decode(body: &[u8]) -> Option<Self> {
        let fault: Self = serde_json::from_slice(body).ok()?;
        if fault.code != ErrorCode::Unknown || fault.next_step.is_some() {
            return Some(fault);
        }
        Some(Self::from_released_text(fault.kind, fault.message))
    }

    fn from_released_text(kind: FaultKind, message: String) -> Self {
        let code = message::released_code(kind, &message);
        Self::with_code(kind, code.unwrap_or(kind.general_code()), message)
    }

    /// Creates a fault about an object that does not exist.
    pub fn not_found(what: impl fmt::Display) -> Self {
        Self::new(FaultKind::NotFound, what)
    }

    /// Creates a fault for a result of a command that has the wrong type.
    pub fn wrong_answer() -> Self {
        Self::new(
            FaultKind::Internal,
            "the result of the command has the wrong type",
        )
    }

    /// Creates a fault about a request that is malformed or exceeds a limit.
    pub fn bad_request(what: impl fmt::Display) -> Self {
        Self::new(FaultKind::BadRequest, what)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Fault {}

impl From<Rejection> for Fault {
    fn from(rejection: Rejection) -> Self {
        use FaultKind::{BadRequest, Conflict, Forbidden, NotFound};

        let (kind, code) = match &rejection {
            Rejection::Refused(refusal) => {
                let mut fault = Self::with_code(Conflict, refusal.code(), refusal);
                fault.next_step = refusal.next_step().or(fault.next_step);
                return fault;
            }
            // These two have one variant for many causes.
            Rejection::NotAllowed(text) => {
                return Self::from_released_text(Forbidden, text.clone());
            }
            Rejection::Impossible(text) => return Self::from_released_text(Conflict, text.clone()),
            Rejection::Invalid(_) => (BadRequest, ErrorCode::InvalidRequest),
            Rejection::UnknownVm => (NotFound, ErrorCode::VmNotFound),
            Rejection::UnknownImage => (NotFound, ErrorCode::ImageNotFound),
            Rejection::UnknownToken(_)
            | Rejection::UnknownNode(_)
            | Rejection::UnknownClient
            | Rejection::UnknownRecipient(_)
            | Rejection::UnknownTarget(_)
            | Rejection::UnknownVolume(_)
            | Rejection::UnknownProject(_)
            | Rejection::UnknownRule(_)
            | Rejection::UnknownPolicy(_)
            | Rejection::UnknownPool(..)
            | Rejection::UnknownDevice(..)
            | Rejection::NotAttached { .. }
            | Rejection::UnknownSnapshot { .. } => (NotFound, ErrorCode::NotFound),
            Rejection::VmNameTaken(_)
            | Rejection::ImageNameTaken(_)
            | Rejection::ProjectNameTaken(_)
            | Rejection::PolicyNameTaken(_)
            | Rejection::RecipientNameTaken(_) => (Conflict, ErrorCode::NameTaken),
            Rejection::RequestIdTaken => (Conflict, ErrorCode::RequestIdTaken),
            Rejection::StaleRevision { .. } | Rejection::StalePolicy(_) => {
                (Conflict, ErrorCode::StaleRevision)
            }
            Rejection::LimitReached { .. } => (Conflict, ErrorCode::LimitReached),
            Rejection::OverQuota(_) => (Conflict, ErrorCode::OverQuota),
            Rejection::DoesNotFit { .. } => (Conflict, ErrorCode::DoesNotFit),
            Rejection::ImageInUse { .. } => (Conflict, ErrorCode::InUse),
            Rejection::NodeHasVms { .. } => (Conflict, ErrorCode::NodeHasVms),
            Rejection::VmProtected(_) => (Conflict, ErrorCode::Protected),
            _ => (Conflict, ErrorCode::Conflict),
        };
        Self::with_code(kind, code, rejection)
    }
}

impl From<ConsensusError> for Fault {
    fn from(error: ConsensusError) -> Self {
        let kind = match &error {
            ConsensusError::NoLeader { .. } => FaultKind::NoLeader,
            ConsensusError::Unknown { .. } => FaultKind::Unknown,
            ConsensusError::Stopped { .. } => FaultKind::Internal,
        };
        Self::with_code(kind, error.code(), error)
    }
}

impl From<RecoveryRefusal> for Fault {
    fn from(refusal: RecoveryRefusal) -> Self {
        let kind = match refusal {
            RecoveryRefusal::Unknown(_) => FaultKind::NotFound,
            _ => FaultKind::Conflict,
        };
        Self::new(kind, refusal)
    }
}

impl From<anyhow::Error> for Fault {
    fn from(error: anyhow::Error) -> Self {
        Self::new(FaultKind::Internal, format!("{error:#}"))
    }
}

impl IntoResponse for Fault {
    fn into_response(self) -> Response {
        if self.kind == FaultKind::Internal {
            tracing::error!(error = %self.message, "request failed");
        }
        (self.kind.status(), Json(self)).into_response()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use blixard_core::NodeId;

    use super::*;

    #[test]
    fn a_rejection_has_a_code_and_a_next_step() {
        let name = || "web".parse().unwrap();
        let has_vms = Rejection::NodeHasVms {
            node: NodeId(2),
            vms: "web".to_owned(),
        };
        let not_stopped = "VM web is not stopped: run `blixard vm stop web` first";
        for (rejection, code, next_step) in [
            (
                Rejection::VmNameTaken(name()),
                ErrorCode::NameTaken,
                "choose another name",
            ),
            (
                Rejection::VmProtected(name()),
                ErrorCode::Protected,
                "`blixard vm set web --locked=off` allows",
            ),
            (has_vms, ErrorCode::NodeHasVms, "`blixard host drain"),
            (
                Rejection::Impossible(not_stopped.to_owned()),
                ErrorCode::Conflict,
                "run `blixard vm stop web` first",
            ),
        ] {
            let fault = Fault::from(rejection);
            assert_eq!(fault.code, code);
            assert!(fault.next_step.unwrap().starts_with(next_step), "{code:?}");
        }
    }

    #[test]
    fn faults_of_earlier_and_later_releases_are_read() {
        for (body, code) in [
            (
                r#"{"kind":"not_found","message":"there is no such request in this API"}"#,
                ErrorCode::NeedsUpgrade,
            ),
            (
                r#"{"kind":"forbidden","message":"this needs feature level 3, and the cluster has level 2"}"#,
                ErrorCode::NeedsUpgrade,
            ),
            (
                r#"{"kind":"internal","message":"this node's consensus has stopped: shutdown"}"#,
                ErrorCode::NodeStopping,
            ),
            (
                r#"{"kind":"not_found","message":"there is no token 7"}"#,
                ErrorCode::NotFound,
            ),
            (
                r#"{"kind":"conflict","message":"full","code":"quota","next_step":"pay"}"#,
                ErrorCode::Unknown,
            ),
        ] {
            assert_eq!(Fault::decode(body.as_bytes()).unwrap().code, code, "{body}");
        }
    }
}
