//! State that a leader keeps for one term: the nodes that have answered without interruption.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use blixard_core::{HEALTHY_WITHIN_MS, MembershipStep, NodeId, STEADY_AFTER_MS};

use super::direct::DirectLearners;
use super::vm_plan::VmPlanner;
use crate::GroupView;
use crate::environment::LARGE_MEMBERS;

/// Time between two additions of learners to a large group, for each learner that it has.
const ADD_PAUSE_PER_LEARNER: Duration = Duration::from_millis(10);

/// One leader term of this node.
#[derive(Debug)]
pub(super) struct LeaderTerm {
    pub(super) term: u64,
    since: Instant,
    /// Other nodes of the group, with the time when this leader first saw them there.
    others: BTreeMap<NodeId, Instant>,
    /// Nodes that answer, with the time since when they have done so without interruption.
    answering: BTreeMap<NodeId, Instant>,
    /// Time at which this leader last added learners.
    added_learners: Option<Instant>,
    /// Change of the group that the last round has planned, and the time of the first round that has planned it.
    planned_step: Option<(MembershipStep, Instant)>,
    pub(super) planner: VmPlanner,
    pub(super) direct: DirectLearners,
}

impl LeaderTerm {
    pub(super) fn new(term: u64, now: Instant) -> Self {
        Self {
            term,
            since: now,
            others: BTreeMap::new(),
            answering: BTreeMap::new(),
            added_learners: None,
            planned_step: None,
            planner: VmPlanner::default(),
            direct: DirectLearners::default(),
        }
    }

    /// Returns the duration of the leadership in milliseconds.
    pub(super) fn age_ms(&self, now: Instant) -> u64 {
        ms_from(self.since, now)
    }

    /// Returns the milliseconds since a node last answered, and `None` for a node that is not in the group.
    ///
    /// For a node that has not answered yet, the time counts from the election, or from when the node joined the group.
    /// The result is `None` while that time is so short that the node, which may be dead, would count as healthy.
    pub(super) fn silent_ms(&self, view: &GroupView, node: NodeId, now: Instant) -> Option<u64> {
        let assumed_ms = self
            .others
            .get(&node)
            .map_or(0, |since| ms_from(*since, now));
        view.silent_ms
            .get(&node)?
            .or((assumed_ms > HEALTHY_WITHIN_MS).then_some(assumed_ms))
    }

    /// Records the other nodes of the group, and those that answer now.
    pub(super) fn record(&mut self, view: &GroupView, now: Instant) {
        self.others
            .retain(|node, _| view.silent_ms.contains_key(node));
        for node in view.silent_ms.keys() {
            self.others.entry(*node).or_insert(now);
        }
        self.answering.retain(|node, _| is_answering(view, *node));
        for node in view.silent_ms.keys() {
            if is_answering(view, *node) {
                self.answering.entry(*node).or_insert(now);
            }
        }
    }

    /// Returns true if a group with `count` learners may get more now, and records the time. Each addition sends the
    /// list of all members to every member. So a large group pauses between additions, and then adds many at once.
    pub(super) fn may_add_learners(&mut self, count: usize, now: Instant) -> bool {
        let pause = ADD_PAUSE_PER_LEARNER * count as u32;
        let is_early = self.added_learners.is_some_and(|last| now < last + pause);
        if count > LARGE_MEMBERS && is_early {
            return false;
        }
        self.added_learners = Some(now);
        true
    }

    /// Records the step that a round has planned. Returns the milliseconds for which all rounds have planned it.
    pub(super) fn note_step(&mut self, step: Option<&MembershipStep>, now: Instant) -> u64 {
        let since = match &self.planned_step {
            Some((known, since)) if Some(known) == step => *since,
            _ => now,
        };
        self.planned_step = step.map(|step| (step.clone(), since));
        ms_from(since, now)
    }

    /// Returns the nodes that have answered for [`STEADY_AFTER_MS`].
    pub(super) fn steady(&self, now: Instant) -> BTreeSet<NodeId> {
        self.answering
            .iter()
            .filter(|(_, since)| ms_from(**since, now) >= STEADY_AFTER_MS)
            .map(|(node, _)| *node)
            .collect()
    }
}

fn is_answering(view: &GroupView, node: NodeId) -> bool {
    let silent_ms = view.silent_ms(node, u64::MAX);
    silent_ms.is_some_and(|ms| ms <= HEALTHY_WITHIN_MS)
}

fn ms_from(since: Instant, now: Instant) -> u64 {
    u64::try_from(now.saturating_duration_since(since).as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::super::tests::view;
    use super::*;

    #[test]
    fn an_interruption_restarts_the_time_until_a_node_is_steady() {
        let begin = Instant::now();
        let at = |ms: u64| begin + Duration::from_millis(ms);
        let mut leader_term = LeaderTerm::new(2, begin);
        let (both, _) = view([Some(20), Some(20)]);
        let (one, _) = view([Some(20), Some(HEALTHY_WITHIN_MS + 1)]);
        leader_term.record(&both, at(0));
        leader_term.record(&both, at(STEADY_AFTER_MS - 1));
        assert_eq!(leader_term.steady(at(STEADY_AFTER_MS - 1)), BTreeSet::new());
        assert_eq!(
            leader_term.steady(at(STEADY_AFTER_MS)),
            BTreeSet::from([NodeId(1), NodeId(3)])
        );
        leader_term.record(&one, at(STEADY_AFTER_MS));
        leader_term.record(&both, at(STEADY_AFTER_MS + 1));
        assert_eq!(
            leader_term.steady(at(STEADY_AFTER_MS * 2)),
            BTreeSet::from([NodeId(1)])
        );
        assert_eq!(
            leader_term.steady(at(STEADY_AFTER_MS * 2 + 1)),
            BTreeSet::from([NodeId(1), NodeId(3)])
        );
    }

    #[test]
    fn only_a_large_group_pauses_between_additions_of_learners() {
        let begin = Instant::now();
        let mut leader_term = LeaderTerm::new(2, begin);
        let mut may_add =
            |count, ms| leader_term.may_add_learners(count, begin + Duration::from_millis(ms));
        assert!(may_add(0, 0) && may_add(0, 1));
        assert_eq!(
            [1000, 1001, 1002].map(|ms| may_add(100, ms)),
            [false, true, false]
        );
    }

    #[test]
    fn a_node_that_has_just_joined_is_neither_healthy_nor_lost() {
        let begin = Instant::now();
        let at = |ms: u64| begin + Duration::from_millis(ms);
        let mut leader_term = LeaderTerm::new(2, begin);
        let (joined, _) = view([None, None]);
        let mut before = joined.clone();
        before.silent_ms.remove(&NodeId(3));
        leader_term.record(&before, at(0));
        leader_term.record(&joined, at(60_000));
        assert_eq!(leader_term.silent_ms(&joined, NodeId(3), at(60_000)), None);
        assert_eq!(
            leader_term.silent_ms(&joined, NodeId(3), at(60_000 + HEALTHY_WITHIN_MS)),
            None
        );
        assert_eq!(
            leader_term.silent_ms(&joined, NodeId(3), at(64_000)),
            Some(4_000)
        );
        assert_eq!(
            leader_term.silent_ms(&joined, NodeId(1), at(61_000)),
            Some(61_000),
            "a node that never answered counts from the election"
        );
    }
}
