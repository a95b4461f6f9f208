//! Faults of requests about the recovery of a VM from one of its copies.

use blixard_api::{ErrorCode, Fault, FaultKind};
use blixard_core::VmName;
use blixard_core::copies::CopyPlace;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum CopiesFault {
    NeedsUpgrade(VmName),
    NotFound(VmName),
    NothingToRecover(VmName),
    DisksAreBack(VmName),
    NoUsableCopy(VmName),
    UnusableCopy {
        vm: VmName,
        place: CopyPlace,
        reason: String,
    },
    UnreadableCopy {
        reason: String,
    },
    Diskless(VmName),
    OwnNodeIsSilent(VmName),
    GuestStillRuns,
}

impl From<CopiesFault> for Fault {
    fn from(fault: CopiesFault) -> Self {
        match fault {
            CopiesFault::NeedsUpgrade(vm) => {
                let problem = "a recovery needs release 0.5.0 on all hosts";
                let next_step = format!("upgrade them, or run `blixard vm failover {vm}`");
                Self::with_code(FaultKind::Conflict, ErrorCode::NeedsUpgrade, problem)
                    .then(next_step)
            }
            CopiesFault::NotFound(vm) => {
                let problem = format!("VM {vm} has no such copy");
                let next_step = format!("see `blixard vm recover {vm} --dry-run`");
                Self::new(FaultKind::NotFound, problem).then(next_step)
            }
            CopiesFault::NothingToRecover(vm) => {
                let problem = format!("VM {vm} has its disks, so there is nothing to recover");
                Self::new(FaultKind::Conflict, problem)
                    .then("to go back in time, restore a snapshot or backup")
            }
            CopiesFault::DisksAreBack(vm) => {
                let problem = format!("VM {vm} has its disks again, and none was replaced");
                Self::new(FaultKind::Conflict, problem)
                    .with_hint("to go back in time, run the restore again")
            }
            CopiesFault::NoUsableCopy(vm) => {
                let problem = format!("no copy of VM {vm} can be used now");
                let next_step = format!("see `blixard vm recover {vm} --dry-run`");
                Self::new(FaultKind::Conflict, problem).then(next_step)
            }
            CopiesFault::UnusableCopy { vm, place, reason } => {
                let problem = format!("VM {vm} cannot continue from {place}: {reason}");
                let next_step =
                    format!("`blixard vm recover {vm} --dry-run` shows the other copies");
                Self::new(FaultKind::Conflict, problem).with_hint(next_step)
            }
            CopiesFault::UnreadableCopy { reason } => {
                Self::new(FaultKind::Conflict, reason).with_hint("see `blixard trash list`")
            }
            CopiesFault::Diskless(vm) => {
                let problem = format!("VM {vm} has no disk");
                Self::new(FaultKind::Conflict, problem)
                    .with_hint("restore the backup as a new VM, with --name")
            }
            CopiesFault::OwnNodeIsSilent(vm) => {
                let problem = format!("the host of VM {vm} does not answer");
                let next_step = format!("start that host, or run `blixard vm recover {vm}`");
                Self::with_code(FaultKind::Conflict, ErrorCode::Unavailable, problem)
                    .then(next_step)
            }
            CopiesFault::GuestStillRuns => {
                let problem = "the guest has not ended yet, and no disk was replaced";
                Self::new(FaultKind::Conflict, problem)
                    .then("run the command again, or turn its host off")
            }
        }
    }
}
