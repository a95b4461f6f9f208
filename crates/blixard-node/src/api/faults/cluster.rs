//! Faults of requests about the leadership of the cluster, and its recovery without a majority.

use blixard_api::{ErrorCode, Fault, FaultKind};
use blixard_core::{NodeId, text};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ClusterFault {
    IsStarting,
    NoLeader,
    LeaderHasChanged,
    NotAVoter(NodeId),
    SuccessorIsSilent(NodeId),
    VotersAreSilent,
    NoneElected { seconds: u64 },
    OtherElected { leader: NodeId, wanted: NodeId },
    NewestLogIsOnUnknownNode,
    NewestLogHasMoved,
}

impl From<ClusterFault> for Fault {
    fn from(fault: ClusterFault) -> Self {
        match fault {
            ClusterFault::IsStarting => {
                let problem = "this host is not part of a cluster yet";
                Self::new(FaultKind::Unavailable, problem)
            }
            ClusterFault::NoLeader => {
                let problem = "there is no leader";
                Self::with_code(FaultKind::Unavailable, ErrorCode::NoLeader, problem)
                    .then("see `blixard cluster status --stale`")
            }
            ClusterFault::LeaderHasChanged => {
                let problem = "the leader has just changed";
                Self::new(FaultKind::Unavailable, problem).then("try again")
            }
            ClusterFault::NotAVoter(node) => {
                let problem = text!("{node} is not a voter, and cannot lead", node);
                Self::about_hosts(FaultKind::Conflict, problem).then("see `blixard cluster status`")
            }
            ClusterFault::SuccessorIsSilent(node) => {
                let problem = text!("{node} does not answer the leader", node);
                Self::from_text(FaultKind::Conflict, ErrorCode::Unavailable, problem)
            }
            ClusterFault::VotersAreSilent => {
                let problem = "no other voter answers the leader";
                Self::with_code(FaultKind::Conflict, ErrorCode::Unavailable, problem)
            }
            ClusterFault::NoneElected { seconds } => {
                let problem = format!("no other host was elected within {seconds} s");
                Self::new(FaultKind::Unavailable, problem).then("see `blixard cluster status`")
            }
            ClusterFault::OtherElected { leader, wanted } => {
                let problem = text!("{leader} was elected in place of {wanted}", leader, wanted);
                Self::about_hosts(FaultKind::Unavailable, problem)
                    .with_hint("run the command again")
            }
            ClusterFault::NewestLogIsOnUnknownNode => {
                let problem = "the host with the most up-to-date log is unknown to this host";
                Self::new(FaultKind::Unavailable, problem)
                    .with_hint("ask another host, with --addr")
            }
            ClusterFault::NewestLogHasMoved => {
                let problem = "another host now has the most up-to-date log";
                Self::new(FaultKind::Unavailable, problem).then("try again")
            }
        }
    }
}
