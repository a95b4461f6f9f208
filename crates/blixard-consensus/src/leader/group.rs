//! Changes the Raft group: by the steps of the core's plan for the voters, and by the needs of the feed.

use std::collections::BTreeSet;
use std::time::Instant;

use blixard_core::{HEALTHY_WITHIN_MS, MembershipStep, NodeId};

use super::direct::Reach;
use super::leader_term::LeaderTerm;
use super::{CAUGHT_UP_ENTRIES, raft_view};
use crate::{Environment, GroupView, Raft};

/// Makes at most one change of the group. All rounds have planned `step` for `planned_ago_ms`.
pub(super) async fn adapt<E: Environment>(
    raft: &Raft<E>,
    view: &GroupView,
    leader_term: &mut LeaderTerm,
    step: Option<MembershipStep>,
    planned_ago_ms: u64,
    now: Instant,
) -> anyhow::Result<()> {
    let reach = reach_of(raft, view);
    let has_feed = raft.members_of_feed().is_some();
    let candidate = match &step {
        Some(step) if has_feed => next_voter(step),
        _ => None,
    };
    leader_term.direct.record(candidate, &reach, now);

    let awaits_candidate = candidate.is_some_and(|node| !reach.ready.contains(&node));
    if let Some(step) = step
        && !awaits_candidate
    {
        let is_possible = match &step {
            MembershipStep::AddLearners(_) => leader_term.may_add_learners(reach.direct.len(), now),
            // A member that only the feed has served needs no change of the group.
            MembershipStep::Remove(node) => {
                view.voters.contains(node) || reach.direct.contains(node)
            }
            _ => true,
        };
        if is_possible && raft_view(view, leader_term, now).is_confirmed(&step, planned_ago_ms) {
            return take_step(raft, view, step).await;
        }
    } else if raft.is_joint() {
        // Until the change is complete, every write needs a majority of the old voters and one of the new voters.
        tracing::info!("completing a change of voters that the previous leader started");
        return raft.set_voters(view.voters.clone()).await;
    }
    if has_feed && !view.changing {
        adapt_direct_learners(raft, leader_term, &reach, now).await?;
    }
    Ok(())
}

/// Returns the member that a step makes a voter.
fn next_voter(step: &MembershipStep) -> Option<NodeId> {
    match step {
        MembershipStep::Promote(node) | MembershipStep::Replace { learner: node, .. } => {
            Some(*node)
        }
        _ => None,
    }
}

fn reach_of<E: Environment>(raft: &Raft<E>, view: &GroupView) -> Reach {
    let group = raft.view_of_group();
    let mut ready = group.heard_from(&group.learners, u64::MAX, HEALTHY_WITHIN_MS);
    ready.retain(|node| {
        let matched = group.matched.get(node);
        matched.is_some_and(|index| index + CAUGHT_UP_ENTRIES >= group.last_log)
    });
    let others = view.learners.iter().filter(|node| **node != view.node);
    let mut reach = Reach {
        fed_ms: others.map(|node| (*node, None)).collect(),
        direct: group.learners,
        ready,
    };
    for (node, fed_ms, _) in raft.fed_members(view.term) {
        reach.fed_ms.entry(node).and_modify(|ms| *ms = Some(fed_ms));
    }
    reach
}

async fn adapt_direct_learners<E: Environment>(
    raft: &Raft<E>,
    leader_term: &mut LeaderTerm,
    reach: &Reach,
    now: Instant,
) -> anyhow::Result<()> {
    let additions = leader_term.direct.additions(reach, leader_term.age_ms(now));
    if !additions.is_empty() && leader_term.may_add_learners(reach.direct.len(), now) {
        tracing::debug!(nodes = ?additions, "sending the log to members directly");
        return add_learners(raft, additions).await;
    }
    let removals = leader_term.direct.take_removals(reach, now);
    if !removals.is_empty() {
        tracing::debug!(nodes = ?removals, "leaving members to the feed");
        raft.release_learners(&removals).await?;
    }
    Ok(())
}

async fn add_learners<E: Environment>(
    raft: &Raft<E>,
    nodes: BTreeSet<NodeId>,
) -> anyhow::Result<()> {
    // A missing node was removed after the plan was made.
    let learners = raft.read(|state| {
        let nodes = nodes.into_iter();
        nodes
            .filter_map(|node| Some((node, state.nodes.get(&node)?.endpoint)))
            .collect()
    });
    raft.add_learners(learners).await
}

/// Describes a step for the log.
fn describe(step: &MembershipStep) -> String {
    match step {
        MembershipStep::AddLearners(nodes) => nodes
            .iter()
            .map(|node| format!("node {node} becomes a learner"))
            .collect::<Vec<_>>()
            .join(", "),
        MembershipStep::Promote(node) => format!("node {node} becomes a voter"),
        MembershipStep::Demote(node) => format!("node {node} no longer votes"),
        MembershipStep::Replace { voter, learner } => {
            format!("node {learner} votes in place of node {voter}")
        }
        MembershipStep::Remove(node) => format!("node {node} leaves"),
        MembershipStep::StepDown { successor } => {
            format!("node {successor} takes over the leadership")
        }
    }
}

async fn take_step<E: Environment>(
    raft: &Raft<E>,
    view: &GroupView,
    step: MembershipStep,
) -> anyhow::Result<()> {
    tracing::info!("changing the Raft group: {}", describe(&step));
    let mut voters = view.voters.clone();
    match step {
        MembershipStep::AddLearners(nodes) => add_learners(raft, nodes).await,
        MembershipStep::Promote(node) => {
            voters.insert(node);
            raft.set_voters(voters).await
        }
        MembershipStep::Demote(node) => {
            voters.remove(&node);
            raft.set_voters(voters).await
        }
        MembershipStep::Replace { voter, learner } => {
            voters.remove(&voter);
            voters.insert(learner);
            raft.set_voters(voters).await
        }
        MembershipStep::Remove(node) => {
            if voters.remove(&node) {
                raft.set_voters(voters).await?;
            }
            raft.remove_learner(node).await
        }
        MembershipStep::StepDown { successor } => raft.transfer_leadership(successor).await,
    }
}
