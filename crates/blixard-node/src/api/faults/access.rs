//! Faults of requests about clients and their roles.

use blixard_api::{Fault, FaultKind};
use blixard_core::ClientRole;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum AccessFault {
    UnknownCaller,
    ClientNotFound,
    GrantHasEnded,
    RoleTooLow {
        project: String,
        role: ClientRole,
        needed: ClientRole,
    },
    NoRoleInProject {
        project: String,
    },
}

impl From<AccessFault> for Fault {
    fn from(fault: AccessFault) -> Self {
        match fault {
            AccessFault::UnknownCaller => {
                let problem = "the caller is unknown";
                Self::new(FaultKind::Forbidden, problem)
                    .with_hint("ask an admin to run `blixard client grant` for your key")
            }
            AccessFault::ClientNotFound => {
                let problem = "the caller is no client of this cluster";
                Self::new(FaultKind::NotFound, problem)
                    .with_hint("ask an admin to run `blixard client grant` for your key")
            }
            AccessFault::GrantHasEnded => {
                let problem = "the client has lost its role right after it got it";
                Self::new(FaultKind::NotFound, problem)
                    .with_hint("`blixard client list` shows the roles")
            }
            AccessFault::RoleTooLow {
                project,
                role,
                needed,
            } => {
                let problem = format!(
                    "this needs the role {needed} in project {project}, and your key has the role \
                     {role} there"
                );
                Self::new(FaultKind::Forbidden, problem).then("ask an admin")
            }
            AccessFault::NoRoleInProject { project } => {
                let problem = format!("your key has no role in project {project}");
                Self::new(FaultKind::Forbidden, problem)
                    .then("choose one of `blixard project list` with --project")
            }
        }
    }
}
