//! Recovery of a cluster that has lost the majority of its voters for good. The cluster continues with one of the
//! remaining nodes. This module decides which node that is, what may be lost, and when a recovery must be refused.
//!
//! Raft cannot decide this: without a majority, no node knows what the others have agreed on in the meantime. So an
//! operator names the lost nodes, and the node with the most advanced log becomes the only voter. Its new log entries
//! have a higher [`Generation`]. This tells them apart from entries that the lost nodes could still write if they were
//! not lost after all.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::cluster::{Generation, LogPosition};
use crate::limits::listed;
use crate::vm::VmName;
use crate::{ImageName, NodeId, State, UnixMs};

/// Log and votes of a node that answers while the cluster has no leader.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LogStatus {
    /// Leader that the node hears from, if there is one after all.
    pub leader: Option<NodeId>,
    /// Highest term that the node knows of.
    pub term: u64,
    /// Last entry of its log that it knows to be committed.
    pub committed: LogPosition,
    /// Last entry of each term after the committed one, in order.
    pub tail: Vec<LogPosition>,
    /// Time of the last command in its log, if the log still contains it.
    pub last_change: Option<UnixMs>,
    /// Sets of voters. There are two while the voters change, and a majority of each is needed.
    pub voters: Vec<BTreeSet<NodeId>>,
}

impl LogStatus {
    /// Returns the last entry of the node's log.
    pub fn last(&self) -> LogPosition {
        self.tail.last().copied().unwrap_or(self.committed)
    }

    /// Returns true if the node's log contains a committed entry.
    fn contains_entry(&self, entry: LogPosition) -> bool {
        let at = self.tail.iter().find(|last| last.index >= entry.index);
        entry.index <= self.committed.index || at.is_some_and(|last| last.term == entry.term)
    }
}

/// Plan for the recovery of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryPlan {
    /// The node with which the cluster continues. Of those that answer, it has the most advanced log.
    pub node: NodeId,
    /// All nodes that answer.
    pub survivors: BTreeSet<NodeId>,
    /// The nodes that are given up.
    pub lost: BTreeSet<NodeId>,
    /// Members that do not answer and stay members.
    pub away: BTreeSet<NodeId>,
    /// The last log entry that remains.
    pub after: LogPosition,
    /// Time of the last change that remains.
    pub last_change: Option<UnixMs>,
    /// True if acknowledged changes may be lost: the nodes that do not answer could have committed further entries
    /// alone.
    pub may_lose: bool,
    /// Generation that the recovery begins.
    pub generation: Generation,
}

/// Reason why a cluster is not recovered, with advice on what to do instead.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryRefusal {
    /// The cluster has a leader.
    #[error(
        "nothing needs to be recovered: node {by} still hears from the leader, node {leader}. See `blixard cluster status`; \
         right after the loss of a leader, retry in a few seconds"
    )]
    Led {
        /// The leader.
        leader: NodeId,
        /// The node that hears from the leader.
        by: NodeId,
    },
    /// A majority of the voters answers.
    #[error(
        "nothing needs to be recovered: a majority of the voters {voters} answers ({answering}). They elect a leader within \
         seconds; if they do not, `blixard doctor --all` shows why"
    )]
    Majority {
        /// The voters.
        voters: String,
        /// The voters that answer.
        answering: String,
    },
    /// The nodes that do not answer, but are not given up, would complete a majority.
    #[error(
        "start node {0} again: it does not answer and was not named as lost, and with it the cluster has a majority and loses \
         nothing. If it is destroyed, also name it as lost"
    )]
    Enough(String),
    /// A node that was named as lost answers.
    #[error("node {0} answers, so it is not lost: leave it out, or switch it off for good first")]
    Answers(NodeId),
    /// A node that was named as lost is not a member.
    #[error("there is no node {0} in the cluster")]
    Unknown(NodeId),
    /// No node that answers has all the entries that others know to be committed.
    #[error(
        "no node that answers has all committed log entries: retry when all remaining nodes run"
    )]
    IncompleteLogs,
    /// No further generation exists.
    #[error("the cluster has reached the maximum number of recoveries")]
    Exhausted,
}

/// Returns true if the nodes `of` contain a majority of each set of voters.
fn is_majority(voters: &[BTreeSet<NodeId>], of: &BTreeSet<NodeId>) -> bool {
    voters
        .iter()
        .all(|set| set.intersection(of).count() * 2 > set.len())
}

impl State {
    /// Plans the recovery with the nodes that answer, from the [`LogStatus`] of each. Without `lost`, all members that
    /// do not answer are given up.
    ///
    /// # Errors
    /// When a recovery would be wrong or is not needed. The refusal says what to do instead.
    pub fn plan_recovery(
        &self,
        statuses: &BTreeMap<NodeId, LogStatus>,
        lost: Option<&BTreeSet<NodeId>>,
    ) -> Result<RecoveryPlan, RecoveryRefusal> {
        // A leader that any node hears from rules out a recovery. But learners may still hear from a leader that has
        // lost its majority. So a leader is ignored if it answers, and says that it is no longer the leader.
        for (&by, status) in statuses {
            if let Some(leader) = status.leader
                && statuses
                    .get(&leader)
                    .is_none_or(|own| own.leader == Some(leader))
            {
                return Err(RecoveryRefusal::Led { leader, by });
            }
        }

        let survivors: BTreeSet<NodeId> = statuses.keys().copied().collect();
        // Nodes that are no longer members may still be voters in Raft.
        let voters = statuses
            .values()
            .flat_map(|status| status.voters.iter().flatten());
        let silent: BTreeSet<NodeId> = self
            .nodes
            .keys()
            .chain(voters)
            .copied()
            .filter(|node| !survivors.contains(node))
            .collect();
        if let Some(node) = lost.and_then(|lost| lost.intersection(&survivors).next()) {
            return Err(RecoveryRefusal::Answers(*node));
        }
        if let Some(node) = lost.and_then(|lost| lost.difference(&silent).next()) {
            return Err(RecoveryRefusal::Unknown(*node));
        }
        let lost = lost.unwrap_or(&silent).clone();
        let away: BTreeSet<NodeId> = silent.difference(&lost).copied().collect();
        // Chooses the node to continue with. All committed entries form one history, so the newest committed entry on
        // any node marks what must be kept. A later generation is newer, even if an earlier one has a longer log. Of
        // the nodes whose logs contain that entry, the node with the most further entries loses the least.
        let last_committed = statuses.values().map(|status| status.committed);
        let last_committed = last_committed.max_by_key(|at| (Generation::of(at.term), at.index));
        let complete = statuses.iter().filter(|(_, status)| {
            last_committed.is_some_and(|last_committed| status.contains_entry(last_committed))
        });
        let most_advanced = complete.max_by_key(|(node, status)| {
            let votes = status.voters.iter().any(|set| set.contains(node));
            (status.last(), votes, Reverse(**node))
        });
        let (node, best) = most_advanced.ok_or(RecoveryRefusal::IncompleteLogs)?;
        if is_majority(&best.voters, &survivors) {
            let voters: BTreeSet<NodeId> = best.voters.iter().flatten().copied().collect();
            let answering = listed(voters.intersection(&survivors));
            return Err(RecoveryRefusal::Majority {
                voters: listed(voters.iter()),
                answering,
            });
        }
        if is_majority(&best.voters, &survivors.union(&away).copied().collect()) {
            return Err(RecoveryRefusal::Enough(listed(away.iter())));
        }

        // A majority of voters that do not answer could have committed entries that no survivor has.
        let may_lose = best
            .voters
            .iter()
            .any(|set| set.difference(&survivors).count() * 2 > set.len());
        let known = statuses
            .values()
            .map(|status| Generation::of(status.term.max(status.last().term)))
            .max();
        let generation = known
            .unwrap_or_default()
            .next(*node)
            .ok_or(RecoveryRefusal::Exhausted)?;
        Ok(RecoveryPlan {
            node: *node,
            lost,
            away,
            after: best.last(),
            last_change: best.last_change,
            may_lose,
            generation,
            survivors,
        })
    }

    /// Returns the images whose only copies are on these nodes.
    pub fn images_only_on(&self, nodes: &BTreeSet<NodeId>) -> Vec<ImageName> {
        let images = self.images.values();
        images
            .filter(|image| !image.holders.is_empty() && image.holders.is_subset(nodes))
            .map(|image| image.name.clone())
            .collect()
    }

    /// Returns the names of the VMs on a node.
    pub fn vm_names_on(&self, node: NodeId) -> Vec<VmName> {
        self.vms_on(node).map(|vm| vm.name.clone()).collect()
    }

    /// Returns true if `applied` is part of the history of this state. It is the last entry that a node applied before
    /// it lost contact, which may be one or more recoveries ago.
    pub fn follows_from(&self, applied: LogPosition) -> bool {
        let generation = Generation::of(applied.term);
        let end = self
            .recoveries
            .iter()
            .find(|after| Generation::of(after.term) == generation);
        end.is_some_and(|end| applied.index <= end.index && applied.term <= end.term)
    }
}
