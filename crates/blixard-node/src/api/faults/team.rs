//! Faults of requests about logins by single sign-on.

use blixard_api::{ErrorCode, Fault, FaultKind};
use blixard_oidc::{LoginError, quoted};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum TeamFault {
    NoProvider,
    UnknownIssuer { issuer: String },
    NoMatchingRule { user: String },
    RuleDoesNotCount { user: String, reason: String },
    LoginHasEnded,
    LoginLimitReached,
    FlowNotBegun,
}

impl From<TeamFault> for Fault {
    fn from(fault: TeamFault) -> Self {
        match fault {
            TeamFault::NoProvider => {
                let problem = "the cluster has no single sign-on";
                Self::new(FaultKind::Conflict, problem)
                    .then("an admin turns it on with `blixard sso set`")
            }
            TeamFault::UnknownIssuer { issuer } => {
                let problem = format!("no rule names the issuer {}", quoted(&issuer));
                Self::new(FaultKind::Forbidden, problem)
                    .then("an admin adds one with `blixard sso allow --issuer`")
            }
            TeamFault::NoMatchingRule { user } => {
                let problem = format!("no rule gives {user} a role");
                Self::new(FaultKind::Forbidden, problem)
                    .then("an admin adds one with `blixard sso allow`")
            }
            TeamFault::RuleDoesNotCount { user, reason } => {
                let problem = format!("{user} gets no role, because {reason}");
                Self::new(FaultKind::Forbidden, problem)
            }
            TeamFault::LoginHasEnded => {
                let problem = "the login has ended right after it began";
                Self::new(FaultKind::NotFound, problem).with_hint("run `blixard login` again")
            }
            TeamFault::LoginLimitReached => {
                let problem = "this host runs too many logins";
                Self::with_code(FaultKind::Conflict, ErrorCode::LimitReached, problem)
                    .then("try again in a minute, or use another host")
            }
            TeamFault::FlowNotBegun => {
                let problem = "this browser has not begun it, or too long ago";
                Self::new(FaultKind::Forbidden, problem).with_hint("begin the login again")
            }
        }
    }
}

/// Converts the failure of a login.
pub(crate) fn of_login(error: LoginError) -> Fault {
    match error {
        LoginError::Unreachable(_) => Fault::new(FaultKind::Unavailable, error)
            .with_hint("try again later; keys that have a role still work"),
        LoginError::Unusable(_) => Fault::new(FaultKind::Conflict, error),
        LoginError::Refused { .. } | LoginError::BadToken(_) => {
            Fault::new(FaultKind::Forbidden, error)
        }
    }
}

/// Converts a failure to begin a device flow. No user has taken part yet, so a refusal is about the client.
pub(crate) fn of_device_client(error: LoginError) -> Fault {
    match error {
        LoginError::Refused { .. } => of_login(error).with_hint(
            "an admin checks the client's secret, allows it the device flow, or names a second \
             client with `blixard sso set --device-client-id`",
        ),
        _ => of_login(error),
    }
}

/// Converts a failure to reach the provider that an admin is setting up.
pub(crate) fn of_new_provider(error: LoginError) -> Fault {
    match error {
        LoginError::Unreachable(_) => of_login(error).with_hint(
            "check that the hosts reach this URL; if they do not trust its certificate, add \
             --ca-file",
        ),
        _ => of_login(error),
    }
}
