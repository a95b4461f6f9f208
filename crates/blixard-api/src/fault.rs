//! Errors of the control API: a kind and a code for programs, a message and a next step for people.

mod released;

use std::fmt;

use axum::Json;
use axum::response::{IntoResponse, Response};
use blixard_core::{
    ConsensusError, ErrorCode, RecoveryRefusal, RefusalClass, Rejection, Text, text,
};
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
    /// The message and the next step in parts, if they mention a host. Nodes before release 0.5.0 send none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parts: Option<Box<FaultParts>>,
}

/// Texts of a fault, in parts that let a client show the names of hosts.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FaultParts {
    /// Parts of the message.
    pub message: Text,
    /// Parts of the next step.
    pub next_step: Option<Text>,
}

/// Returns the next step that fits all errors with a code.
pub fn next_step_for(code: ErrorCode) -> Option<&'static str> {
    Some(match code {
        ErrorCode::NeedsUpgrade => {
            "a host runs an older release: `blixard cluster upgrade` shows how to upgrade it"
        }
        ErrorCode::VmNotFound => "`blixard vm list` shows the VMs",
        ErrorCode::ImageNotFound => "`blixard image list` shows the images",
        ErrorCode::NameTaken => "choose another name",
        ErrorCode::LimitReached => "delete those that are no longer needed",
        ErrorCode::DoesNotFit => "`blixard vm explain NAME` shows what each host lacks",
        ErrorCode::NodeHasVms => {
            "`blixard host drain HOST` or `blixard cluster leave --drain` migrates them to other hosts; if the host is dead, run `blixard vm recover --host HOST`"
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

    /// Creates a fault with a code of its own, and with the next step that fits all errors with that code.
    pub fn with_code(kind: FaultKind, code: ErrorCode, message: impl fmt::Display) -> Self {
        Self::from_text(kind, code, message.to_string())
    }

    /// Creates a fault as [`Self::with_code`] does, from a message that may mention hosts.
    #[doc(hidden)]
    pub fn from_text(kind: FaultKind, code: ErrorCode, message: impl Into<Text>) -> Self {
        let fault = Self {
            kind,
            code,
            message: String::new(),
            next_step: None,
            field: None,
            parts: None,
        };
        fault.with_texts(message.into(), next_step_for(code).map(Text::from))
    }

    /// Creates a fault as [`Self::new`] does, from a message that mentions hosts.
    #[doc(hidden)]
    pub fn about_hosts(kind: FaultKind, message: Text) -> Self {
        Self::from_text(kind, kind.general_code(), message)
    }

    /// Adds the next step, and ends the message with that step.
    #[doc(hidden)]
    #[must_use]
    pub fn then(self, next_step: impl Into<Text>) -> Self {
        let problem = self.message_text();
        let next_step = next_step.into();
        let message = text!("{problem}: {next_step}", problem, next_step);
        self.with_texts(message, Some(next_step))
    }

    /// Adds a next step that is no part of the message.
    #[doc(hidden)]
    #[must_use]
    pub fn with_hint(self, next_step: impl Into<Text>) -> Self {
        let message = self.message_text();
        self.with_texts(message, Some(next_step.into()))
    }

    fn with_texts(mut self, message: Text, next_step: Option<Text>) -> Self {
        self.message = message.to_string();
        self.next_step = next_step.as_ref().map(Text::to_string);

        self.parts = None;
        if message.mentions_host() || next_step.as_ref().is_some_and(Text::mentions_host) {
            self.parts = Some(Box::new(FaultParts { message, next_step }));
        }
        self
    }

    /// Returns the message, with its mentions of hosts.
    pub fn message_text(&self) -> Text {
        match &self.parts {
            // The field `message` is public, so a program may have replaced that text alone.
            Some(parts) if parts.message.to_string() == self.message => parts.message.clone(),
            _ => Text::from_released(&self.message),
        }
    }

    /// Returns the next step, with its mentions of hosts.
    pub fn next_step_text(&self) -> Option<Text> {
        let next_step = self.next_step.as_deref()?;
        match self
            .parts
            .as_ref()
            .and_then(|parts| parts.next_step.as_ref())
        {
            Some(parts) if parts.to_string() == next_step => Some(parts.clone()),
            _ => Some(Text::from_released(next_step)),
        }
    }

    /// Creates a fault about one field or parameter of a request.
    pub fn invalid_field(field: impl fmt::Display, message: impl fmt::Display) -> Self {
        let mut fault = Self::with_code(FaultKind::BadRequest, ErrorCode::InvalidField, message)
            .with_hint(format!("correct `{field}`"));
        fault.field = Some(field.to_string());
        fault
    }

    /// Reads the body of a response. The fault of a node before release 0.4.0 gets its code here.
    pub fn decode(body: &[u8]) -> Option<Self> {
        let fault: Self = serde_json::from_slice(body).ok()?;
        if fault.code != ErrorCode::Unknown || fault.next_step.is_some() {
            return Some(fault);
        }
        Some(released::fault_of(
            fault.kind,
            fault.kind.general_code(),
            &fault.message,
        ))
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
        let explanation = rejection.explain();
        let kind = match explanation.class {
            RefusalClass::Invalid => FaultKind::BadRequest,
            RefusalClass::NotAllowed => FaultKind::Forbidden,
            RefusalClass::NotFound => FaultKind::NotFound,
            RefusalClass::OverQuota | RefusalClass::Conflict => FaultKind::Conflict,
        };

        // Below feature level 5, the state answers with a sentence.
        if let Rejection::Invalid(sentence)
        | Rejection::NotAllowed(sentence)
        | Rejection::OverQuota(sentence)
        | Rejection::Impossible(sentence) = &rejection
        {
            return released::fault_of(kind, explanation.code, sentence);
        }

        let fault = Self::from_text(kind, explanation.code, explanation.message);
        match explanation.next_step {
            Some(next_step) => fault.with_hint(next_step),
            None => fault,
        }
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
        let (kind, next_step) = match refusal {
            RecoveryRefusal::Unknown(_) => (FaultKind::NotFound, "see `blixard host list`"),
            _ => (
                FaultKind::Conflict,
                "`blixard cluster status --stale` shows which hosts answer",
            ),
        };
        Self::new(kind, refusal).with_hint(next_step)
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
    fn no_next_step_is_guessed_from_the_words_of_a_message() {
        let fault = Fault::bad_request("target nas: read repository.json: Is a directory");
        assert_eq!(fault.next_step, None);
    }

    #[test]
    fn a_client_gets_the_hosts_that_a_fault_mentions() {
        let has_vms = Rejection::NodeHasVms {
            node: NodeId(2),
            vms: "web".to_owned(),
        };
        let body = serde_json::to_vec(&Fault::from(has_vms)).unwrap();
        let mut fault = Fault::decode(&body).unwrap();
        assert!(fault.message.starts_with("node 2 has vms placed on it"));

        let message = fault.message_text().with_names(|_| Some("rack"));
        let next_step = fault.next_step_text().unwrap().with_names(|_| Some("rack"));
        assert!(
            message.starts_with("rack has vms placed on it"),
            "{message}"
        );
        assert!(
            next_step.starts_with("`blixard host drain rack`"),
            "{next_step}"
        );

        fault.message = "replaced".to_owned();
        assert_eq!(fault.message_text(), Text::from("replaced"));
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
