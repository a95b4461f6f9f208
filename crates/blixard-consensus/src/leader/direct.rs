//! The members that the leader serves by Raft in a cluster with a feed: its *direct* learners.
//!
//! A member is direct while the feed has no news of it, and while it is about to become a voter. The plan for the
//! voters does not know this difference: it sees every member that does not vote as a learner.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use blixard_core::{HEALTHY_WITHIN_MS, NodeId};

/// Time without news of a member after which it becomes direct. The receivers of a dead source have found another one
/// and been reported long before.
const DIRECT_AFTER_MS: u64 = 8_000;
/// Shortest time between two removals of learners. Each is an entry of the log, and takes many learners at once.
const REMOVE_EVERY: Duration = Duration::from_secs(1);
/// Time in which a candidate for a vote has to answer the leader itself.
const CANDIDATE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a member that has not answered is no candidate again.
const UNREACHED_FOR: Duration = Duration::from_secs(120);

/// How the leader reaches the members that do not vote.
#[derive(Debug, Clone, Default)]
pub(crate) struct Reach {
    /// All members that do not vote, with the milliseconds since the feed has heard from them in this term.
    pub(crate) fed_ms: BTreeMap<NodeId, Option<u64>>,
    /// The learners of the Raft group.
    pub(crate) direct: BTreeSet<NodeId>,
    /// The learners that answer the leader itself, and have nearly all of its log.
    pub(crate) ready: BTreeSet<NodeId>,
}

/// The memory of one leader term about its direct learners.
#[derive(Debug, Default)]
pub(super) struct DirectLearners {
    /// The members at the first round. A later one is new, and cannot know a source yet.
    first_members: Option<BTreeSet<NodeId>>,
    /// The member that is to vote next, and the time since when it is awaited.
    candidate: Option<(NodeId, Instant)>,
    /// Candidates that have not answered, with the time at which they were given up.
    unreached: BTreeMap<NodeId, Instant>,
    removed_at: Option<Instant>,
}

impl DirectLearners {
    /// Records the member that the plan wants as the next voter, if any.
    pub(super) fn record(&mut self, candidate: Option<NodeId>, reach: &Reach, now: Instant) {
        self.first_members
            .get_or_insert_with(|| reach.fed_ms.keys().copied().collect());
        self.unreached.retain(|node, _| !reach.ready.contains(node));
        // A search that forgot its first candidates would never get to the last ones.
        if candidate.is_none() {
            self.unreached
                .retain(|_, since| now < *since + UNREACHED_FOR);
        }

        self.candidate = candidate.map(|node| match self.candidate {
            Some((awaited, since)) if awaited == node => (node, since),
            _ => (node, now),
        });
        if let Some((node, since)) = self.candidate
            && now >= since + CANDIDATE_TIMEOUT
            && !reach.ready.contains(&node)
        {
            self.unreached.insert(node, now);
        }
    }

    /// Returns true if a member may become a voter. One that only the feed reaches would block the plan for ever.
    pub(super) fn may_vote(&self, node: NodeId) -> bool {
        !self.unreached.contains_key(&node)
    }

    fn is_candidate(&self, node: NodeId) -> bool {
        self.candidate.is_some_and(|(awaited, _)| awaited == node)
    }

    /// Returns the members that have to become direct. The term has lasted for `leader_ms`.
    pub(super) fn additions(&self, reach: &Reach, leader_ms: u64) -> BTreeSet<NodeId> {
        let is_new = |node| {
            let first_members = self.first_members.as_ref();
            first_members.is_some_and(|members| !members.contains(&node))
        };
        let mut additions = BTreeSet::new();
        for (&node, fed_ms) in &reach.fed_ms {
            let is_unheard = match fed_ms {
                Some(fed_ms) => *fed_ms > DIRECT_AFTER_MS,
                None => leader_ms > DIRECT_AFTER_MS || is_new(node),
            };
            if (is_unheard || self.is_candidate(node)) && !reach.direct.contains(&node) {
                additions.insert(node);
            }
        }
        additions
    }

    /// Returns the learners that the feed serves, if a removal is due, and records the time.
    pub(super) fn take_removals(&mut self, reach: &Reach, now: Instant) -> BTreeSet<NodeId> {
        if self.removed_at.is_some_and(|at| now < at + REMOVE_EVERY) {
            return BTreeSet::new();
        }
        let mut removals = reach.direct.clone();
        removals.retain(|node| {
            let fed_ms = reach.fed_ms.get(node).copied().flatten();
            fed_ms.is_some_and(|ms| ms <= HEALTHY_WITHIN_MS) && !self.is_candidate(*node)
        });
        if !removals.is_empty() {
            self.removed_at = Some(now);
        }
        removals
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes<const N: usize>(numbers: [u64; N]) -> BTreeSet<NodeId> {
        numbers.map(NodeId).into()
    }

    fn reach<const N: usize>(fed_ms: [(u64, Option<u64>); N], direct: BTreeSet<NodeId>) -> Reach {
        Reach {
            fed_ms: fed_ms.map(|(node, ms)| (NodeId(node), ms)).into(),
            direct,
            ready: BTreeSet::new(),
        }
    }

    #[test]
    fn only_members_without_news_are_direct() {
        let now = Instant::now();
        let mut learners = DirectLearners::default();
        let elected = reach([(4, None), (5, None), (6, None), (7, None)], nodes([]));
        learners.record(None, &elected, now);
        assert_eq!(learners.additions(&elected, 100), nodes([]));

        let fed_ms = [
            (4, Some(500)),
            (5, Some(9_000)),
            (6, None),
            (7, Some(5_000)),
            (8, None),
        ];
        let later = reach(fed_ms, nodes([4, 7]));
        learners.record(None, &later, now);
        assert_eq!(learners.additions(&later, 100), nodes([5, 8]));
        assert_eq!(learners.additions(&later, 9_000), nodes([5, 6, 8]));
        assert_eq!(learners.take_removals(&later, now), nodes([4]));
        assert_eq!(learners.take_removals(&later, now), nodes([]));
    }

    #[test]
    fn a_candidate_is_direct_until_it_votes_or_is_given_up() {
        let begin = Instant::now();
        let candidate = NodeId(4);
        let mut learners = DirectLearners::default();
        let fed = reach([(4, Some(500))], nodes([]));
        learners.record(Some(candidate), &fed, begin);
        assert_eq!(learners.additions(&fed, 100), nodes([4]));

        let added = reach([(4, Some(500))], nodes([4]));
        learners.record(Some(candidate), &added, begin + CANDIDATE_TIMEOUT / 2);
        assert!(learners.may_vote(candidate));
        assert_eq!(learners.take_removals(&added, begin), nodes([]));

        let given_up_at = begin + CANDIDATE_TIMEOUT;
        learners.record(Some(candidate), &added, given_up_at);
        assert!(!learners.may_vote(candidate));
        learners.record(Some(NodeId(5)), &added, given_up_at + UNREACHED_FOR);
        assert!(!learners.may_vote(candidate), "the search goes on");
        learners.record(None, &added, given_up_at + UNREACHED_FOR);
        assert!(learners.may_vote(candidate));
    }
}
