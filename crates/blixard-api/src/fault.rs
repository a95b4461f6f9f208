//! Errors of the control API, with a kind for programs and a message for people.

use std::fmt;

use axum::Json;
use axum::response::{IntoResponse, Response};
use blixard_core::{ConsensusError, RecoveryRefusal, Rejection};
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
    /// Kind of the fault, for programs.
    pub kind: FaultKind,
    /// Description of the problem and of what to do, for people.
    pub message: String,
}

impl Fault {
    /// Creates a fault.
    pub fn new(kind: FaultKind, message: impl fmt::Display) -> Self {
        Self {
            kind,
            message: message.to_string(),
        }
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

    /// Returns true if the node stopped while it worked on the request, as it does for an upgrade. Only the message
    /// shows this, because clients of release 0.1.0 cannot decode a new kind.
    pub(super) fn is_from_stopping_node(&self) -> bool {
        matches!(
            self.kind,
            FaultKind::Unknown | FaultKind::NoLeader | FaultKind::Internal
        ) && self.message.contains("this node's consensus has stopped")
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
        let kind = match &rejection {
            Rejection::Invalid(_) => FaultKind::BadRequest,
            Rejection::UnknownToken(_)
            | Rejection::UnknownNode(_)
            | Rejection::UnknownClient
            | Rejection::UnknownImage
            | Rejection::UnknownRecipient(_)
            | Rejection::UnknownTarget(_)
            | Rejection::UnknownVolume(_)
            | Rejection::UnknownSnapshot { .. }
            | Rejection::UnknownVm => FaultKind::NotFound,
            Rejection::NotAllowed(_) => FaultKind::Forbidden,
            _ => FaultKind::Conflict,
        };
        Self::new(kind, rejection)
    }
}

impl From<ConsensusError> for Fault {
    fn from(error: ConsensusError) -> Self {
        let kind = match &error {
            ConsensusError::NoLeader { .. } => FaultKind::NoLeader,
            ConsensusError::Unknown { .. } => FaultKind::Unknown,
            ConsensusError::Stopped { .. } => FaultKind::Internal,
        };
        Self::new(kind, error)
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
