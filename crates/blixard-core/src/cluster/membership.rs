//! Choice of the voters: the plan by which the leader adapts Raft's membership to the members of the cluster.
//!
//! The plan is one step at a time, and the leader plans again after each step. A cluster settles on an odd number of
//! voters. A fourth voter would make every write wait for one more disk, and four voters tolerate no more losses than
//! three. Two voters tolerate fewer losses than one. So a cluster of two nodes has one voter, and the change from one
//! voter to three begins only when both other nodes have caught up.
//!
//! ```text
//!             AddLearners           Promote / Replace.learner
//!  member ----------------> learner -------------------------> voter
//!                             ^  |                               |
//!                             |  | Remove (no member any more)   | Demote / Replace.voter
//!                             |  v                               |
//!                             |  (out)                           |
//!                             +----------------------------------+
//! ```
//!
//! The plan identifies nodes by their numbers. The number of a removed node may be given to a node with another key,
//! but only after the old node has left Raft. Otherwise a voter with an empty log would take the place of one that has
//! voted. So the proposer of [`crate::Change::AdmitNode`] waits for that.
//!
//! Voters are spread over zones. A new voter is the candidate that shares its zone with the fewest other voters, and a
//! vote moves when this gives a better spread. If the zones leave a choice, witnesses vote before other nodes, because
//! that is their purpose. Each move leaves fewer pairs of voters in one zone, or as many pairs and more witnesses, so
//! the moves come to an end. Only nodes that have answered for a while take part, so that an unstable node causes no
//! moves.
//!
//! The leader takes no step after which fewer than a majority of the voters would be healthy: the cluster could not
//! leave that state by itself.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::node::Node;
use crate::{NodeId, State};

/// Silence of a voter, in milliseconds, after which a healthy learner replaces it. A host reboots in about this time,
/// and the change costs a few writes, so it need not happen sooner.
pub const LOST_AFTER_MS: u64 = 30_000;
/// Longest silence of a node that counts as healthy in a change of voters, in milliseconds. It spans several
/// heartbeats, so that one lost packet decides nothing.
pub const HEALTHY_WITHIN_MS: u64 = 3_000;
/// Time for which all voters and the candidate must have answered before a vote moves to another zone, in milliseconds.
pub const STEADY_AFTER_MS: u64 = 30_000;

/// Role of a node in the Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, schemars::JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Leads the group and makes the cluster's decisions.
    Leader,
    /// Votes in elections and on log entries.
    Voter,
    /// Holds a replica and does not vote.
    Learner,
}

/// Raft's membership as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftView {
    /// The leader, which is the node that makes the plan.
    pub leader: NodeId,
    /// The voters, the leader among them.
    pub voters: BTreeSet<NodeId>,
    /// The learners.
    pub learners: BTreeSet<NodeId>,
    /// The nodes whose log is as long as the leader's, or nearly so.
    pub caught_up: BTreeSet<NodeId>,
    /// Milliseconds since each other node last answered this leader. For a node that has not answered yet, they count
    /// from the election, and are left out until they exceed [`HEALTHY_WITHIN_MS`]. A node without an entry counts
    /// neither as healthy nor as lost.
    pub silent_ms: BTreeMap<NodeId, u64>,
    /// The other nodes that have answered this leader for [`STEADY_AFTER_MS`] without a pause.
    pub steady: BTreeSet<NodeId>,
}

/// One change of Raft's membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipStep {
    /// Adds members as learners. Each change contains all members and is sent to all of them, so several new members
    /// are added in one change.
    AddLearners(BTreeSet<NodeId>),
    /// Turns a learner into a voter.
    Promote(NodeId),
    /// Turns a voter into a learner.
    Demote(NodeId),
    /// Turns a voter into a learner and a learner into a voter, in one change.
    Replace {
        /// The voter, which is lost, no longer a member, or a worse choice than the learner.
        voter: NodeId,
        /// The learner that replaces it.
        learner: NodeId,
    },
    /// Removes a voter or learner that is no longer a member of the cluster.
    Remove(NodeId),
    /// Transfers the leadership from a leader that is no longer a member to a voter that is one, which then removes the
    /// old leader. The step names the successor, because two removed voters could otherwise transfer the leadership to
    /// each other for ever.
    StepDown {
        /// The next leader.
        successor: NodeId,
    },
}

impl RaftView {
    /// Returns true if the node answered recently. The leader always counts as healthy.
    fn is_healthy(&self, id: NodeId) -> bool {
        id == self.leader
            || self
                .silent_ms
                .get(&id)
                .is_some_and(|silent_ms| *silent_ms <= HEALTHY_WITHIN_MS)
    }

    fn is_lost(&self, id: NodeId) -> bool {
        id != self.leader
            && self
                .silent_ms
                .get(&id)
                .is_some_and(|silent_ms| *silent_ms > LOST_AFTER_MS)
    }

    /// Returns true if the voters after a step have a healthy majority. Steps that change no voter are always safe.
    fn is_safe(&self, step: &MembershipStep) -> bool {
        self.has_majority_after(step, |id| self.is_healthy(id))
    }

    /// Returns true if a majority of the voters that remain after a step has answered since the step was planned. A
    /// voter counts as healthy for seconds after its death, so a step of [`State::plan_membership`] could otherwise
    /// leave the group without a live majority.
    pub fn is_confirmed(&self, step: &MembershipStep, planned_ago_ms: u64) -> bool {
        // A promotion takes no vote away.
        if matches!(step, MembershipStep::Promote(_)) {
            return true;
        }
        self.has_majority_after(step, |id| {
            let silent_ms = self.silent_ms.get(&id);
            id == self.leader || silent_ms.is_some_and(|silent_ms| *silent_ms < planned_ago_ms)
        })
    }

    fn has_majority_after(&self, step: &MembershipStep, counts: impl Fn(NodeId) -> bool) -> bool {
        let mut voters = self.voters.clone();
        match step {
            MembershipStep::AddLearners(_) | MembershipStep::StepDown { .. } => return true,
            MembershipStep::Promote(id) => {
                voters.insert(*id);
            }
            MembershipStep::Demote(id) | MembershipStep::Remove(id) => {
                if !voters.remove(id) {
                    return true;
                }
            }
            MembershipStep::Replace { voter, learner } => {
                voters.remove(voter);
                voters.insert(*learner);
            }
        }
        voters.iter().filter(|id| counts(**id)).count() * 2 > voters.len()
    }
}

impl State {
    /// Returns the next step that brings Raft's membership closer to the members of the cluster and the desired number
    /// of voters. Returns `None` when no change is needed, or none is safe now.
    pub fn plan_membership(&self, raft: &RaftView) -> Option<MembershipStep> {
        Plan { state: self, raft }
            .candidates()
            .into_iter()
            .find(|step| raft.is_safe(step))
    }
}

struct Plan<'a> {
    state: &'a State,
    raft: &'a RaftView,
}

impl Plan<'_> {
    /// Returns the steps that are each appropriate now, most urgent first.
    fn candidates(&self) -> Vec<MembershipStep> {
        if !self.is_member(self.raft.leader) {
            return self.steps_of_removed_leader();
        }
        let mut steps = Vec::new();
        steps.extend(self.additions());
        steps.extend(self.removals());
        steps.extend(self.replacements());
        steps.extend(self.resize());
        if steps.is_empty() {
            steps.extend(self.spread());
        }
        steps
    }

    fn is_member(&self, id: NodeId) -> bool {
        self.state.nodes.contains_key(&id)
    }

    fn voters_wanted(&self) -> usize {
        usize::from(self.state.settings.voters)
    }

    /// Returns the learners that could vote from now on.
    fn ready(&self) -> impl Iterator<Item = NodeId> {
        self.raft
            .learners
            .difference(&self.raft.voters)
            .copied()
            .filter(|id| {
                self.is_member(*id) && self.raft.caught_up.contains(id) && self.raft.is_healthy(*id)
            })
    }

    /// Rates the voters as they would be if `without` lost its vote and `with` got one. The result is the number of
    /// pairs of voters in one zone, then the number of voters that are no witnesses. Lower is better.
    fn voter_cost(&self, without: Option<NodeId>, with: Option<NodeId>) -> (usize, usize) {
        let voters = self
            .raft
            .voters
            .iter()
            .copied()
            .filter(|id| Some(*id) != without)
            .chain(with);
        let without_witnesses = voters
            .clone()
            .filter(|id| !self.state.nodes.get(id).is_some_and(Node::is_witness));
        (self.state.pairs_in_zones(voters), without_witnesses.count())
    }

    /// Returns the steps that add one voter, the best candidate first.
    fn promotions(&self) -> Vec<MembershipStep> {
        let mut ready: Vec<NodeId> = self.ready().collect();
        ready.sort_by_key(|id| self.voter_cost(None, Some(*id)));
        ready.into_iter().map(MembershipStep::Promote).collect()
    }

    fn additions(&self) -> Option<MembershipStep> {
        let mut new: BTreeSet<NodeId> = self.state.nodes.keys().copied().collect();
        new.retain(|id| !self.raft.voters.contains(id) && !self.raft.learners.contains(id));
        if new.is_empty() {
            return None;
        }
        Some(MembershipStep::AddLearners(new))
    }

    /// Returns the steps of a leader that was removed from the cluster. It only makes sure that another voter can take
    /// over.
    fn steps_of_removed_leader(&self) -> Vec<MembershipStep> {
        let mut voters = self.raft.voters.iter().copied();
        if let Some(successor) = voters.find(|id| self.is_member(*id) && self.raft.is_healthy(*id))
        {
            return vec![MembershipStep::StepDown { successor }];
        }
        let mut steps = self.promotions();
        steps.extend(self.additions());
        steps
    }

    /// Returns the steps that remove nodes which are no longer members. A voter is replaced if possible, so that the
    /// number of voters does not drop.
    fn removals(&self) -> Vec<MembershipStep> {
        let mut steps: Vec<_> = self
            .raft
            .learners
            .difference(&self.raft.voters)
            .copied()
            .filter(|id| !self.is_member(*id))
            .map(MembershipStep::Remove)
            .collect();

        let gone: Vec<NodeId> = self
            .raft
            .voters
            .iter()
            .copied()
            .filter(|id| !self.is_member(*id))
            .collect();
        steps.extend(self.replaced(&gone));
        steps.extend(gone.iter().copied().map(MembershipStep::Remove));
        if !gone.is_empty() {
            // If too few healthy voters would be left, a lost voter is demoted first.
            steps.extend(self.lost_voters().into_iter().map(MembershipStep::Demote));
        }
        steps
    }

    fn replacements(&self) -> Vec<MembershipStep> {
        self.replaced(&self.lost_voters())
    }

    fn lost_voters(&self) -> Vec<NodeId> {
        self.raft
            .voters
            .iter()
            .copied()
            .filter(|id| self.raft.is_lost(*id))
            .collect()
    }

    fn replaced(&self, voters: &[NodeId]) -> Vec<MembershipStep> {
        if self.raft.voters.len() > self.voters_wanted() {
            return Vec::new();
        }
        let replaced = voters.iter().filter_map(|voter| {
            let learner = self
                .ready()
                .min_by_key(|learner| self.voter_cost(Some(*voter), Some(*learner)))?;
            Some(MembershipStep::Replace {
                voter: *voter,
                learner,
            })
        });
        replaced.collect()
    }

    /// Returns the best move of a vote to another zone or to a witness, if there is one. The leader keeps its vote.
    /// This blocks no improvement: of two voters in one zone, at least one is not the leader.
    fn spread(&self) -> Option<MembershipStep> {
        if !self.raft.voters.iter().all(|id| self.is_steady(*id)) {
            return None;
        }
        let learners: Vec<NodeId> = self.ready().filter(|id| self.is_steady(*id)).collect();

        let mut swaps = Vec::new();
        for &voter in self
            .raft
            .voters
            .iter()
            .filter(|id| **id != self.raft.leader)
        {
            for &learner in &learners {
                swaps.push((self.voter_cost(Some(voter), Some(learner)), voter, learner));
            }
        }
        let (cost, voter, learner) = swaps.into_iter().min()?;
        if cost >= self.voter_cost(None, None) {
            return None;
        }
        Some(MembershipStep::Replace { voter, learner })
    }

    fn is_steady(&self, id: NodeId) -> bool {
        id == self.raft.leader || self.raft.steady.contains(&id)
    }

    /// Returns the steps towards the largest odd number of voters that is both wanted and possible.
    fn resize(&self) -> Vec<MembershipStep> {
        let voters = self.raft.voters.len();
        let ready = self.ready().count();
        let possible = voters.saturating_add(ready).min(self.voters_wanted());
        let goal = if possible.is_multiple_of(2) {
            possible.saturating_sub(1)
        } else {
            possible
        };
        if voters < goal {
            return self.promotions();
        }
        let too_many = voters > self.voters_wanted();
        // An even number of voters waits for a learner that is still catching up. Otherwise the number would go back
        // and forth.
        let may_grow = self
            .raft
            .learners
            .iter()
            .any(|id| self.is_member(*id) && !self.raft.is_lost(*id));
        if too_many || (voters.is_multiple_of(2) && !may_grow) {
            self.demotions()
        } else {
            Vec::new()
        }
    }

    /// Returns the demotions of all voters but the leader. Lost voters come first, then silent ones, then those whose
    /// demotion gives the best spread over zones, then those with the highest ids.
    fn demotions(&self) -> Vec<MembershipStep> {
        let mut others: Vec<NodeId> = self
            .raft
            .voters
            .iter()
            .copied()
            .filter(|id| *id != self.raft.leader)
            .collect();
        others.sort_by_key(|id| {
            let cost_left = self.voter_cost(Some(*id), None);
            (
                !self.raft.is_lost(*id),
                self.raft.is_healthy(*id),
                cost_left,
                std::cmp::Reverse(*id),
            )
        });
        others.into_iter().map(MembershipStep::Demote).collect()
    }
}
