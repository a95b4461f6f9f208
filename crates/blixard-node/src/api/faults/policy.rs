//! Faults of requests about policies.

use blixard_api::Fault;
use blixard_core::PolicyName;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PolicyFault {
    Renamed {
        in_path: PolicyName,
        in_definition: PolicyName,
    },
    NewWithRevision,
}

impl From<PolicyFault> for Fault {
    fn from(fault: PolicyFault) -> Self {
        match fault {
            PolicyFault::Renamed {
                in_path,
                in_definition,
            } => {
                let problem = format!(
                    "the path names {in_path} and the definition {in_definition}: a policy keeps \
                     its name"
                );
                Self::invalid_field("definition.name", problem)
            }
            PolicyFault::NewWithRevision => {
                let problem = "a new policy has no revision";
                Self::invalid_field("revision", problem).then("leave out this field, or only_new")
            }
        }
    }
}
