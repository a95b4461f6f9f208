//! Faults of requests about the members of the cluster: their tokens, names, connections and removal.

use blixard_api::{ErrorCode, Fault, FaultKind};
use blixard_core::{NodeId, text};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum MemberFault {
    IsSilent { node: NodeId, reason: String },
    IsQueriedNode(NodeId),
    SilentAfterPing { seconds: u64 },
    RemovedNodeNotFound(NodeId),
    NameTaken { name: String },
    ReservedName { name: String, meaning: &'static str },
    FilesAreUnlisted { node: NodeId, risk: String },
    NoDashboard(NodeId),
    UselessToken,
    TicketLost,
}

impl From<MemberFault> for Fault {
    fn from(fault: MemberFault) -> Self {
        match fault {
            MemberFault::IsSilent { node, reason } => {
                let problem = text!("{node} does not answer: {reason}", node);
                Self::about_hosts(FaultKind::Unavailable, problem)
            }
            MemberFault::IsQueriedNode(node) => {
                let problem = text!("{node} is the queried host itself", node);
                Self::about_hosts(FaultKind::Conflict, problem).then("name another one")
            }
            MemberFault::SilentAfterPing { seconds } => {
                let problem = format!("no response within {seconds} s");
                Self::new(FaultKind::Unavailable, problem)
            }
            MemberFault::RemovedNodeNotFound(node) => {
                let problem = text!("{node} was removed", node);
                Self::about_hosts(FaultKind::NotFound, problem).with_hint("see `blixard host list`")
            }
            MemberFault::NameTaken { name } => {
                let problem = format!("another host is named {name} already");
                Self::with_code(FaultKind::Conflict, ErrorCode::NameTaken, problem)
                    .then("choose another name, or rename that host first")
            }
            MemberFault::ReservedName { name, meaning } => {
                let problem = format!("{name} means {meaning}, so no host can be called by it");
                Self::new(FaultKind::Conflict, problem).then("choose another name")
            }
            MemberFault::FilesAreUnlisted { node, risk } => {
                let problem = text!(
                    "{node} does not list its files, which may have {risk}",
                    node
                );
                Self::about_hosts(FaultKind::Conflict, problem)
                    .then("try again when it answers, or add --force")
            }
            MemberFault::NoDashboard(node) => {
                let problem = text!("{node} serves no dashboard", node);
                Self::about_hosts(FaultKind::Conflict, problem)
                    .then("set ui.listen there, or run `blixard ui` without --node")
            }
            MemberFault::UselessToken => {
                let problem = "a token needs at least one use and a lifetime";
                Self::new(FaultKind::BadRequest, problem).with_hint("choose values above 0")
            }
            MemberFault::TicketLost => {
                let problem = "the token was created, but its ticket was lost with the response";
                Self::new(FaultKind::Unknown, problem).then("revoke it and create another")
            }
        }
    }
}
