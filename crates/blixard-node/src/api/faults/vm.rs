//! Faults of requests about VMs and their guests.

use blixard_api::{ErrorCode, Fault, FaultKind};
use blixard_core::{NodeId, VmName, text};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum VmFault {
    VmNotFound(VmName),
    Deleted,
    UnknownWithoutLeader {
        node: NodeId,
        vm: VmName,
    },
    NoExplanationWithoutLeader,
    Unplaced(VmName),
    OwnNodeIsSilent {
        node: NodeId,
        vm: VmName,
        reason: String,
    },
    SuspendingNodeIsSilent {
        node: NodeId,
        vm: VmName,
    },
    NotRunning {
        vm: String,
    },
    NeedsRestart {
        vm: String,
        reason: &'static str,
    },
    GuestFailed {
        vm: String,
        reason: String,
    },
    NotRunningForConsole,
    ConsoleHasEnded,
    LogNotFound,
    NoLogin(VmName),
    TunnelLimitReached {
        limit: usize,
    },
    OpenFileLimitReached {
        tunnels: usize,
    },
}

impl From<VmFault> for Fault {
    fn from(fault: VmFault) -> Self {
        match fault {
            VmFault::VmNotFound(vm) => {
                let problem = format!("there is no vm named {vm}");
                Self::with_code(FaultKind::NotFound, ErrorCode::VmNotFound, problem)
            }
            VmFault::Deleted => {
                let problem = "the VM was deleted";
                Self::with_code(FaultKind::NotFound, ErrorCode::VmNotFound, problem)
            }
            VmFault::UnknownWithoutLeader { node, vm } => {
                let problem = text!(
                    "{node} reaches no leader, and its last known state has no VM named {vm}",
                    node
                );
                Self::about_hosts(FaultKind::NoLeader, problem)
            }
            VmFault::NoExplanationWithoutLeader => {
                let problem = "the leader is unreachable, so the states of the hosts are unknown";
                Self::new(FaultKind::NoLeader, problem).then("try again")
            }
            VmFault::Unplaced(vm) => {
                let problem = format!("VM {vm} is not placed on a host yet");
                let next_step = format!("see `blixard vm explain {vm}`");
                Self::new(FaultKind::Conflict, problem).then(next_step)
            }
            VmFault::OwnNodeIsSilent { node, vm, reason } => {
                let problem = text!("{node}, which has VM {vm}, is unreachable: {reason}", node);
                Self::about_hosts(FaultKind::Unavailable, problem)
            }
            VmFault::SuspendingNodeIsSilent { node, vm } => {
                let problem = text!(
                    "{node} does not answer, so it cannot save the guest of VM {vm}",
                    node
                );
                let next_step = format!("see `blixard vm show {vm}`");
                Self::from_text(FaultKind::Conflict, ErrorCode::Unavailable, problem)
                    .then(next_step)
            }
            VmFault::NotRunning { vm } => {
                let problem = format!("VM {vm} does not run");
                let next_step = format!("`blixard vm start {vm}` starts it");
                Self::with_code(FaultKind::Conflict, ErrorCode::NotRunning, problem).then(next_step)
            }
            VmFault::NeedsRestart { vm, reason } => {
                let next_step = format!("run `blixard vm restart {vm}`");
                Self::with_code(FaultKind::Conflict, ErrorCode::NeedsRestart, reason)
                    .then(next_step)
            }
            VmFault::GuestFailed { vm, reason } => {
                let problem = format!("VM {vm}: {reason}");
                Self::new(FaultKind::Conflict, problem)
            }
            VmFault::NotRunningForConsole => {
                let problem = "the VM does not run, so it has no console";
                Self::with_code(FaultKind::Conflict, ErrorCode::NotRunning, problem)
                    .then("`blixard vm logs` shows what it printed")
            }
            VmFault::ConsoleHasEnded => {
                let problem = "the console has ended";
                Self::new(FaultKind::Conflict, problem).then("open another one")
            }
            VmFault::LogNotFound => {
                let problem = "the VM has not run yet, so there is no log";
                Self::new(FaultKind::NotFound, problem).with_hint("start the VM")
            }
            VmFault::NoLogin(vm) => {
                let problem = format!("VM {vm} was created with --no-login");
                let next_step = format!("log in with a key of your own, as USER@{vm}");
                Self::new(FaultKind::Conflict, problem).then(next_step)
            }
            VmFault::TunnelLimitReached { limit } => {
                let problem = format!("a host has reached its limit of {limit} tunnels");
                Self::with_code(FaultKind::Conflict, ErrorCode::LimitReached, problem)
                    .then("close some")
            }
            VmFault::OpenFileLimitReached { tunnels } => {
                let problem = format!("a host has reached its limit of {tunnels} tunnels");
                Self::with_code(FaultKind::Conflict, ErrorCode::LimitReached, problem)
                    .then("close some, or raise the node's limit of open files")
            }
        }
    }
}
