//! Faults of requests about migrations and rebalancing.

use blixard_api::{ErrorCode, Fault, FaultKind};
use blixard_core::VmName;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum MigrationFault {
    Unplaced(VmName),
    CannotMove { vm: VmName, reason: String },
    CannotMoveLive { vm: VmName, reason: String },
    NothingToCancel(VmName),
    PlanHasChanged { vm: String },
}

impl From<MigrationFault> for Fault {
    fn from(fault: MigrationFault) -> Self {
        match fault {
            MigrationFault::Unplaced(vm) => {
                let problem = format!("VM {vm} cannot move: it has no host");
                let next_step = format!("see `blixard vm explain {vm}`");
                Self::new(FaultKind::Conflict, problem).with_hint(next_step)
            }
            MigrationFault::CannotMove { vm, reason } => {
                let problem = format!("VM {vm} cannot move: {reason}");
                Self::new(FaultKind::Conflict, problem)
            }
            MigrationFault::CannotMoveLive { vm, reason } => {
                let next_step = "--cold moves it with a reboot";
                let problem = format!("VM {vm} cannot move: {reason}; {next_step}");
                Self::new(FaultKind::Conflict, problem).with_hint(next_step)
            }
            MigrationFault::NothingToCancel(vm) => {
                let problem = format!("VM {vm} has no migration that can be cancelled");
                let next_step = format!("see `blixard vm show {vm}`");
                Self::new(FaultKind::Conflict, problem).with_hint(next_step)
            }
            MigrationFault::PlanHasChanged { vm } => {
                let problem = format!("the plan has changed, and now moves VM {vm}");
                Self::with_code(FaultKind::Conflict, ErrorCode::StaleRevision, problem)
                    .then("read it again")
            }
        }
    }
}
