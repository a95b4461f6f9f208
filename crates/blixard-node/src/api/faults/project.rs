//! Faults of requests about projects.

use blixard_api::Fault;
use blixard_core::ProjectName;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ProjectFault {
    Renamed {
        in_path: ProjectName,
        in_definition: ProjectName,
    },
}

impl From<ProjectFault> for Fault {
    fn from(fault: ProjectFault) -> Self {
        match fault {
            ProjectFault::Renamed {
                in_path,
                in_definition,
            } => {
                let problem = format!(
                    "the path names {in_path} and the definition {in_definition}: a project keeps \
                     its name"
                );
                Self::invalid_field("definition.name", problem)
            }
        }
    }
}
