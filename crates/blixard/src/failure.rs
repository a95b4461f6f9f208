//! Failures of the program: the exit code and the code of an error, and the next step for the user.

use std::process::ExitCode;

use blixard_api::user::UserState;
use blixard_api::{ClientError, ErrorCode, Fault, FaultKind, next_step_for};
use blixard_client::internal::{Failure as ClientFailure, FailureKind};
use blixard_core::Text;
use blixard_images::ImageError;
use blixard_runtime::damage::Damage;
use blixard_transport::TicketError;
use serde::{Serialize, Serializer};

/// Variable with a key and the addresses of nodes, which replaces the state folder.
pub(crate) const KEY_VARIABLE: &str = "BLIXARD_KEY";

/// Returns true if the key of this command comes from its environment.
pub(crate) fn has_key_variable() -> bool {
    std::env::var_os(KEY_VARIABLE).is_some_and(|key| !key.is_empty())
}

/// Exit codes and their meanings. The program's help prints this table, and scripts may rely on it.
pub(crate) const EXIT_CODES: &[(Exit, &str)] = &[
    (Exit::Success, "success"),
    (Exit::Failure, "any other failure"),
    (
        Exit::Usage,
        "the command line, an environment variable or the configuration file is wrong",
    ),
    (
        Exit::Unreachable,
        "no host is reachable, or the only host that can answer is unreachable",
    ),
    (
        Exit::Refused,
        "not permitted: the cluster does not know your key, or your role is too low",
    ),
    (Exit::NotFound, "not found: the named object does not exist"),
    (
        Exit::Conflict,
        "rejected: the state or the limits of the cluster do not allow the request",
    ),
    (
        Exit::NoLeader,
        "the cluster has no leader, or the outcome of the request is unknown",
    ),
    (
        Exit::WaitFailed,
        "the request was accepted, but it failed later or took too long",
    ),
    (
        Exit::WaitEnded,
        "the time limit of `--wait` has passed; the request continues",
    ),
    (
        Exit::JoinRefused,
        "`blixard node`: the cluster refused to let the host join",
    ),
    (
        Exit::ForeignData,
        "`blixard node`: the data directory belongs to another cluster or another node id",
    ),
    (
        Exit::Removed,
        "`blixard node`: the host was removed from the cluster",
    ),
    (
        Exit::Damaged,
        "a file or image that Blixard stores is damaged or missing",
    ),
    (
        Exit::Interrupted,
        "you interrupted the command; a request that it has sent continues",
    ),
    (
        Exit::NoLogin,
        "`run`, `vm ssh`, `vm exec`, `vm cp`: the connection to the guest or the login failed",
    ),
];

/// Exit code of the program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
#[allow(missing_docs, reason = "the table above describes each code")]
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
    /// Returns the code of an error with this exit code about which no more is known.
    fn general_code(self) -> ErrorCode {
        match self {
            Self::Usage => ErrorCode::InvalidRequest,
            Self::Unreachable => ErrorCode::Unavailable,
            Self::Refused | Self::JoinRefused | Self::Removed => ErrorCode::NotPermitted,
            Self::NotFound => ErrorCode::NotFound,
            Self::Conflict | Self::ForeignData => ErrorCode::Conflict,
            Self::NoLeader => ErrorCode::NoLeader,
            Self::WaitEnded => ErrorCode::TimedOut,
            Self::Damaged => ErrorCode::Damaged,
            Self::Interrupted => ErrorCode::Cancelled,
            Self::Success | Self::Failure | Self::WaitFailed | Self::NoLogin => ErrorCode::Failed,
        }
    }
}

impl From<FailureKind> for Exit {
    fn from(kind: FailureKind) -> Self {
        match kind {
            FailureKind::Input => Self::Usage,
            FailureKind::NotFound => Self::NotFound,
            FailureKind::Conflict => Self::Conflict,
            FailureKind::WaitFailed => Self::WaitFailed,
            FailureKind::WaitEnded => Self::WaitEnded,
            FailureKind::Interrupted => Self::Interrupted,
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

/// Failure with an exit code of its own, for causes that no other error type covers.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct Failure {
    exit: Exit,
    code: ErrorCode,
    message: String,
    next_step: Option<String>,
}

impl Failure {
    /// Creates a failure that ends the process with `exit`.
    pub(crate) fn new(exit: Exit, message: impl ToString) -> Self {
        Self {
            exit,
            code: exit.general_code(),
            message: message.to_string(),
            next_step: None,
        }
    }

    /// Creates a failure for wrong input of the user.
    pub(crate) fn usage(message: impl ToString) -> Self {
        Self::new(Exit::Usage, message)
    }

    /// Replaces the general code of the exit code.
    pub(crate) fn code(mut self, code: ErrorCode) -> Self {
        self.code = code;
        self
    }

    /// Adds advice for the user.
    pub(crate) fn next_step(mut self, next_step: impl ToString) -> Self {
        self.next_step = Some(next_step.to_string());
        self
    }
}

/// Standard output was closed by its reader, as `head` does. The process then ends with success and prints no error.
#[derive(Debug, thiserror::Error)]
#[error("standard output was closed")]
pub(crate) struct OutputClosed;

/// Returns the exit code for an error.
pub(crate) fn exit_of(error: &anyhow::Error) -> Exit {
    for cause in error.chain() {
        if cause.is::<OutputClosed>() {
            return Exit::Success;
        }
        if let Some(failure) = cause.downcast_ref::<Failure>() {
            return failure.exit;
        }
        if let Some(failure) = cause.downcast_ref::<ClientFailure>() {
            return failure.kind.into();
        }
        if let Some(error) = cause.downcast_ref::<ImageError>() {
            return match error.code {
                ErrorCode::InvalidRequest => Exit::Usage,
                ErrorCode::Conflict => Exit::Conflict,
                ErrorCode::Damaged => Exit::Damaged,
                _ => Exit::Failure,
            };
        }
        if cause.is::<TicketError>() {
            return Exit::Usage;
        }
        if cause.is::<Damage>() {
            return Exit::Damaged;
        }
        if let Some(error) = cause.downcast_ref::<ClientError>() {
            return match error {
                ClientError::Unreachable(_) => Exit::Unreachable,
                ClientError::Lost(_) => Exit::NoLeader,
                ClientError::Unreadable(_) => Exit::Failure,
                ClientError::Refused(..) => Exit::Refused,
                ClientError::Ambiguous(_) => Exit::Usage,
                ClientError::Fault(fault) => match fault.kind {
                    FaultKind::BadRequest | FaultKind::Conflict => Exit::Conflict,
                    FaultKind::Forbidden => Exit::Refused,
                    FaultKind::NotFound => Exit::NotFound,
                    FaultKind::Unavailable => Exit::Unreachable,
                    FaultKind::NoLeader | FaultKind::Unknown => Exit::NoLeader,
                    FaultKind::Internal => Exit::Failure,
                },
            };
        }
    }
    Exit::Failure
}

/// Returns the fault of a node, if that is what a cause is.
fn as_fault<'a>(cause: &'a (dyn std::error::Error + 'static)) -> Option<&'a Fault> {
    match cause.downcast_ref()? {
        ClientError::Fault(fault) => Some(fault),
        _ => None,
    }
}

/// Returns the message of an error with all its causes.
pub(crate) fn text_of(error: &anyhow::Error) -> Text {
    let mut text = Text::default();
    for (position, cause) in error.chain().enumerate() {
        if position > 0 {
            text.append(&Text::from(": "));
        }
        text.append(&match as_fault(cause) {
            Some(fault) => fault.message_text(),
            // Other errors may quote the reason of a VM or an operation.
            None => Text::from_released(&cause.to_string()),
        });
    }
    text
}

/// Returns advice for the user about an error, if there is any.
pub(crate) fn next_step_of(error: &anyhow::Error) -> Option<Text> {
    let next_step = plain_next_step(error)?;
    let of_fault = error
        .chain()
        .find_map(as_fault)
        .and_then(Fault::next_step_text);
    match of_fault {
        Some(text) if text.to_string() == next_step => Some(text),
        _ => Some(Text::from_released(&next_step)),
    }
}

fn plain_next_step(error: &anyhow::Error) -> Option<String> {
    for cause in error.chain() {
        if let Some(failure) = cause.downcast_ref::<Failure>() {
            return failure.next_step.clone();
        }
        if let Some(failure) = cause.downcast_ref::<ClientFailure>() {
            return failure.next_step.clone();
        }
        if let Some(error) = cause.downcast_ref::<ImageError>() {
            return error.next_step.clone();
        }
        if let Some(damage) = cause.downcast_ref::<Damage>() {
            return Some(damage.next_step.clone());
        }
        if let Some(error) = cause.downcast_ref::<ClientError>() {
            return match error {
                ClientError::Unreachable(_) => Some(
                    "check that `blixard node` runs there, and that its UDP port is reachable from this host"
                        .to_owned(),
                ),
                ClientError::Lost(_) => {
                    Some("check whether the request took effect before you retry it".to_owned())
                }
                ClientError::Unreadable(_) => {
                    Some("use the same version of Blixard as the host".to_owned())
                }
                ClientError::Ambiguous(_) => {
                    Some("name the host with --addr HOST:PORT, or run this command on that host".to_owned())
                }
                ClientError::Refused(..) if has_key_variable() => Some(format!(
                    "the key in {KEY_VARIABLE} has expired or was revoked: ask an admin for a new API key from `blixard client create`"
                )),
                ClientError::Refused(_, key)
                    if UserState::locate().is_ok_and(|user| user.has_signed_in()) =>
                {
                    Some(format!(
                        "your login may have ended: run `blixard login`; in a cluster without single sign-on, ask an admin to run \
                     `blixard client grant {key} --role ROLE`"
                    ))
                }
                ClientError::Refused(_, key) => {
                    let folder = UserState::locate().map_or_else(
                        |_| "your state folder".to_owned(),
                        |state| format!("the state folder {}", state.dir().display()),
                    );
                    Some(format!(
                        "ask an admin to run `blixard client grant {key} --role admin` for your key in {folder}; or run this as a user \
                         that the cluster knows, such as the one who started its first host; or set BLIXARD_STATE_DIR to that user's state \
                         folder; or, if the cluster has single sign-on, run `blixard login`"
                    ))
                }
                ClientError::Fault(fault) => fault.next_step.clone(),
            };
        }
    }
    None
}

/// An error, as `-o json` and `-o yaml` print it.
#[derive(Debug, Serialize)]
pub(crate) struct ErrorView {
    code: ErrorCode,
    pub(crate) message: String,
    #[serde(serialize_with = "serialize_words")]
    next_step: Option<Text>,
    field: Option<String>,
    exit_code: u8,
    /// The message, with its mentions of hosts.
    #[serde(skip)]
    pub(crate) text: Text,
}

fn serialize_words<S: Serializer>(text: &Option<Text>, serializer: S) -> Result<S::Ok, S::Error> {
    text.as_ref().map(Text::to_string).serialize(serializer)
}

impl ErrorView {
    pub(crate) fn of(error: &anyhow::Error) -> Self {
        let exit = exit_of(error);
        let mut view = Self {
            code: exit.general_code(),
            message: format!("{error:#}"),
            next_step: next_step_of(error),
            field: None,
            exit_code: exit as u8,
            text: text_of(error),
        };
        for cause in error.chain() {
            if let Some(failure) = cause.downcast_ref::<Failure>() {
                view.code = failure.code;
                break;
            }
            if let Some(failure) = cause.downcast_ref::<ClientFailure>() {
                view.code = failure.code;
                break;
            }
            if let Some(error) = cause.downcast_ref::<ImageError>() {
                view.code = error.code;
                break;
            }
            if let Some(error) = cause.downcast_ref::<ClientError>() {
                view.code = error.code();
                if let ClientError::Fault(fault) = error {
                    view.field.clone_from(&fault.field);
                }
                break;
            }
        }

        // Without a leader, the advice of the message alone does not help.
        if exit == Exit::NoLeader
            && let Some(general) = next_step_for(view.code)
            && view.next_step.is_some()
            && view.further_step().is_none()
        {
            view.next_step = Some(general.into());
        }
        view
    }

    /// Returns the next step, unless the message ends with that step.
    pub(crate) fn further_step(&self) -> Option<&Text> {
        let next_step = self.next_step.as_ref();
        next_step.filter(|step| !self.message.ends_with(&step.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use anyhow::Context;
    use blixard_api::Fault;
    use blixard_core::EndpointId;

    use super::*;

    #[test]
    fn exit_codes_are_unique() {
        let mut codes: Vec<u8> = EXIT_CODES.iter().map(|(exit, _)| *exit as u8).collect();
        assert_eq!(
            codes,
            [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 130, 255]
        );
        codes.dedup();
        assert_eq!(codes.len(), EXIT_CODES.len());
    }

    #[test]
    fn context_does_not_change_the_exit_code() {
        let code = |error: anyhow::Error| {
            exit_of(
                &Err::<(), _>(error)
                    .context("do this")
                    .context("do that")
                    .expect_err("it is one"),
            )
        };
        let fault = |kind| code(ClientError::Fault(Fault::new(kind, "why")).into());
        assert_eq!(fault(FaultKind::BadRequest), Exit::Conflict);
        assert_eq!(fault(FaultKind::Conflict), Exit::Conflict);
        assert_eq!(fault(FaultKind::Forbidden), Exit::Refused);
        assert_eq!(fault(FaultKind::NotFound), Exit::NotFound);
        assert_eq!(fault(FaultKind::NoLeader), Exit::NoLeader);
        assert_eq!(fault(FaultKind::Unknown), Exit::NoLeader);
        assert_eq!(fault(FaultKind::Internal), Exit::Failure);
        assert_eq!(
            code(ClientError::Unreachable(anyhow::anyhow!("gone")).into()),
            Exit::Unreachable
        );
        assert_eq!(
            code(ClientError::Refused("no".into(), EndpointId([1; 32])).into()),
            Exit::Refused
        );
        assert_eq!(code(Failure::usage("bad").into()), Exit::Usage);
        assert_eq!(code(OutputClosed.into()), Exit::Success);
        assert_eq!(code(anyhow::anyhow!("anything")), Exit::Failure);
    }

    #[test]
    fn advice_for_an_unknown_key_names_its_folder() {
        let refused = ClientError::Refused("unknown key".into(), EndpointId([1; 32]));
        let step = plain_next_step(&refused.into()).unwrap_or_default();
        assert!(
            step.contains("state folder") && step.contains("first host"),
            "{step}"
        );
    }
}
