//! Faults of requests about operations.

use blixard_api::{Fault, FaultKind};
use blixard_core::OperationId;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum OperationFault {
    NotFound(OperationId),
    ImportsNoVm(OperationId),
}

impl From<OperationFault> for Fault {
    fn from(fault: OperationFault) -> Self {
        match fault {
            OperationFault::NotFound(id) => {
                let problem = format!("there is no operation {id}, or its record is gone");
                Self::new(FaultKind::NotFound, problem).then("see `blixard operation list`")
            }
            OperationFault::ImportsNoVm(id) => {
                Self::bad_request(format!("operation {id} imports no VM"))
                    .then("begin an import with `POST /v1/vm-imports`")
            }
        }
    }
}
