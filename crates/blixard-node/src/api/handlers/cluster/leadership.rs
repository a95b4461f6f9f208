//! Requests to transfer leadership. Only the leader can do it.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::extract::State;
use blixard_core::{AuditOperation, HEALTHY_WITHIN_MS, NodeId};

use crate::api::faults::ClusterFault;
use crate::api::messages::body::Body;
use crate::api::messages::response::Json;
use crate::api::state::Server;
use blixard_api::{Fault, TransferLeader};
use blixard_consensus::GroupView;

/// Longest time for another node to be elected. The chosen node starts an election at once. If it does not win, other
/// nodes start one after an election timeout.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which this node checks for a new leader.
const POLL_EVERY: Duration = Duration::from_millis(20);

/// Transfers leadership from this node to another one, and waits until another node leads.
pub(crate) async fn transfer(
    State(server): State<Server>,
    Body(context, request): Body<TransferLeader>,
) -> Result<Json<NodeId>, Fault> {
    let raft = &server.inner.raft;
    let before = raft.view();
    if !before.is_leader() {
        return Err(ClusterFault::LeaderHasChanged.into());
    }
    let to = successor(&before, request.to)?;
    if to == before.node {
        return Ok(Json(to));
    }
    raft.transfer_leadership(to).await?;
    let elected = async {
        loop {
            match raft.view().leader {
                Some(leader) if leader != before.node => return leader,
                _ => tokio::time::sleep(POLL_EVERY).await,
            }
        }
    };
    let leader = tokio::time::timeout(ELECTION_TIMEOUT, elected)
        .await
        .map_err(|_| ClusterFault::NoneElected {
            seconds: ELECTION_TIMEOUT.as_secs(),
        })?;
    server.record(
        context.caller.0,
        AuditOperation::TransferLeader,
        format!("from={} to={leader}", before.node),
    );
    if leader != to {
        return Err(ClusterFault::OtherElected { leader, wanted: to }.into());
    }
    Ok(Json(leader))
}

/// Returns the voter that is to lead next. It must respond to the current leader.
fn successor(group: &GroupView, wanted: Option<NodeId>) -> Result<NodeId, ClusterFault> {
    let answering: BTreeSet<NodeId> = group.heard_from(&group.voters, u64::MAX, HEALTHY_WITHIN_MS);
    match wanted {
        Some(node) if !group.voters.contains(&node) => Err(ClusterFault::NotAVoter(node)),
        Some(node) if !answering.contains(&node) => Err(ClusterFault::SuccessorIsSilent(node)),
        Some(node) => Ok(node),
        None => {
            let others = answering.into_iter().filter(|node| *node != group.node);
            let most_current = others.max_by_key(|node| group.matched.get(node));
            most_current.ok_or(ClusterFault::VotersAreSilent)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// View of leader 1 with the voters 1, 2, 3 and 5, of which 3 does not respond, and the learner 4.
    fn group() -> GroupView {
        let silent = [
            (2, Some(10)),
            (3, Some(HEALTHY_WITHIN_MS + 1)),
            (4, Some(10)),
            (5, Some(20)),
        ];
        let matched = [(2, 7), (3, 9), (4, 9), (5, 8)];
        GroupView {
            node: NodeId(1),
            leader: Some(NodeId(1)),
            term: 1,
            voters: [1, 2, 3, 5].map(NodeId).into(),
            changing: false,
            learners: [NodeId(4)].into(),
            silent_ms: silent.map(|(node, ms)| (NodeId(node), ms)).into(),
            matched: matched.map(|(node, index)| (NodeId(node), index)).into(),
            last_log: 9,
            committed: 9,
            applied: 9,
            snapshot: 0,
            stopped: None,
        }
    }

    #[test]
    fn a_responding_voter_may_lead_and_the_longest_log_is_preferred() {
        let to = |node: u64| successor(&group(), Some(NodeId(node)));
        assert_eq!(to(2), Ok(NodeId(2)));
        assert_eq!(to(1), Ok(NodeId(1)), "it leads already");
        assert_eq!(to(3), Err(ClusterFault::SuccessorIsSilent(NodeId(3))));
        assert_eq!(to(4), Err(ClusterFault::NotAVoter(NodeId(4))));
        assert_eq!(successor(&group(), None), Ok(NodeId(5)));
        let alone = GroupView {
            voters: [NodeId(1)].into(),
            ..group()
        };
        assert!(successor(&alone, None).is_err());
    }
}
