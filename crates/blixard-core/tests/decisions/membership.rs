//! Tests of the voter plan: single steps by example, and that repeated steps settle on the right voters from any start.

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::{
    Change, HEALTHY_WITHIN_MS, LOST_AFTER_MS, MembershipStep, NodeId, RaftView, Resources,
    Settings, State, ZONE_LABEL,
};
use proptest::prelude::*;

use MembershipStep::{AddLearners, Demote, Promote, Remove, Replace, StepDown};

use crate::generator::{by_node, by_user, cluster};

fn ids(numbers: &[u64]) -> BTreeSet<NodeId> {
    numbers.iter().copied().map(NodeId).collect()
}

/// Returns a view in which all learners have caught up. All nodes have answered for long, except those in `silent`.
fn view(leader: u64, voters: &[u64], learners: &[u64], silent: &[(u64, u64)]) -> RaftView {
    let mut silent_ms: BTreeMap<NodeId, u64> = ids(voters)
        .union(&ids(learners))
        .map(|id| (*id, 50))
        .collect();
    silent_ms.extend(silent.iter().map(|(id, ms)| (NodeId(*id), *ms)));
    let steady = silent_ms
        .iter()
        .filter(|(_, ms)| **ms <= HEALTHY_WITHIN_MS)
        .map(|(id, _)| *id)
        .collect();
    let voters = ids(voters);
    let learners = ids(learners);
    RaftView {
        leader: NodeId(leader),
        voters,
        caught_up: learners.clone(),
        learners,
        silent_ms,
        steady,
    }
}

fn without(mut state: State, node: u64) -> State {
    state
        .apply(&by_user(
            9_000,
            Change::RemoveNode {
                node: NodeId(node),
                force: true,
            },
        ))
        .unwrap();
    state
}

const GONE: u64 = LOST_AFTER_MS + 1;

#[test]
fn new_nodes_become_learners_and_the_number_of_voters_is_odd() {
    let plan = |nodes: u8, voters: &[u64], learners: &[u64]| {
        cluster(nodes).plan_membership(&view(1, voters, learners, &[]))
    };
    assert_eq!(plan(1, &[1], &[]), None);
    assert_eq!(plan(2, &[1], &[]), Some(AddLearners(ids(&[2]))));
    assert_eq!(
        plan(2, &[1], &[2]),
        None,
        "two voters would tolerate less than one"
    );
    assert_eq!(plan(3, &[1], &[2]), Some(AddLearners(ids(&[3]))));
    assert_eq!(
        plan(5, &[1], &[3]),
        Some(AddLearners(ids(&[2, 4, 5]))),
        "one change adds all new nodes"
    );
    assert_eq!(plan(3, &[1], &[2, 3]), Some(Promote(NodeId(2))));
    assert_eq!(plan(3, &[1, 2], &[3]), Some(Promote(NodeId(3))));
    assert_eq!(plan(3, &[1, 2, 3], &[]), None);
    assert_eq!(plan(5, &[1, 2, 3], &[4, 5]), None, "three were asked for");
}

#[test]
fn only_healthy_learners_that_have_caught_up_are_promoted() {
    let state = cluster(3);
    let behind = RaftView {
        caught_up: ids(&[2]),
        ..view(1, &[1], &[2, 3], &[])
    };
    assert_eq!(state.plan_membership(&behind), None);
    assert_eq!(
        state.plan_membership(&view(1, &[1], &[2, 3], &[(3, HEALTHY_WITHIN_MS + 1)])),
        None
    );
    let without_answer = RaftView {
        silent_ms: [(NodeId(2), 0)].into(),
        ..view(1, &[1], &[2, 3], &[])
    };
    assert_eq!(state.plan_membership(&without_answer), None);
    // Once begun, the change from one voter to three is undone only when the last learner is lost.
    assert_eq!(
        state.plan_membership(&view(1, &[1, 2], &[3], &[(3, GONE - 1)])),
        None
    );
    assert_eq!(
        state.plan_membership(&view(1, &[1, 2], &[3], &[(3, GONE)])),
        Some(Demote(NodeId(2)))
    );
}

#[test]
fn a_voter_is_replaced_only_after_long_silence() {
    let state = cluster(4);
    let plan = |silent: &[(u64, u64)]| state.plan_membership(&view(1, &[1, 2, 3], &[4], silent));
    assert_eq!(
        plan(&[(3, GONE)]),
        Some(Replace {
            voter: NodeId(3),
            learner: NodeId(4)
        })
    );
    assert_eq!(plan(&[(3, LOST_AFTER_MS)]), None);
    assert_eq!(
        plan(&[(3, GONE), (4, GONE)]),
        None,
        "no healthy learner can replace it"
    );
    assert_eq!(
        plan(&[(2, GONE), (3, GONE)]),
        Some(Replace {
            voter: NodeId(2),
            learner: NodeId(4)
        })
    );
    let three = cluster(3).plan_membership(&view(1, &[1, 2, 3], &[], &[(3, GONE)]));
    assert_eq!(three, None, "no learner can replace it");
}

#[test]
fn removed_nodes_leave_the_raft_group() {
    let state = without(cluster(4), 3);
    let plan = |voters: &[u64], learners: &[u64], silent: &[(u64, u64)]| {
        state.plan_membership(&view(1, voters, learners, silent))
    };
    assert_eq!(plan(&[1, 2, 4], &[3], &[]), Some(Remove(NodeId(3))));
    assert_eq!(
        plan(&[1, 2, 3], &[4], &[]),
        Some(Replace {
            voter: NodeId(3),
            learner: NodeId(4)
        })
    );
    assert_eq!(
        plan(&[1, 2, 3], &[4], &[(4, GONE)]),
        Some(Remove(NodeId(3)))
    );
    // Node 2 has been silent for long, so without node 3 only one of two voters would be healthy. Node 2 is demoted
    // first.
    assert_eq!(
        plan(&[1, 2, 3], &[4], &[(4, GONE), (2, GONE)]),
        Some(Demote(NodeId(2)))
    );
    assert_eq!(
        plan(&[1, 3], &[2, 4], &[(4, GONE), (2, GONE)]),
        Some(Remove(NodeId(3)))
    );
    assert_eq!(
        plan(&[1, 2, 3], &[4], &[(4, GONE), (2, GONE), (3, GONE)]),
        None,
        "there is no healthy majority"
    );
}

#[test]
fn a_removed_leader_only_transfers_the_leadership() {
    let state = without(cluster(3), 1);
    assert_eq!(
        state.plan_membership(&view(1, &[1, 2, 3], &[], &[])),
        Some(StepDown {
            successor: NodeId(2)
        })
    );
    assert_eq!(
        state.plan_membership(&view(1, &[1], &[2, 3], &[(2, GONE)])),
        Some(Promote(NodeId(3)))
    );
    assert_eq!(
        state.plan_membership(&view(1, &[1], &[], &[])),
        Some(AddLearners(ids(&[2, 3])))
    );
    assert_eq!(
        state.plan_membership(&view(1, &[1, 2, 3], &[], &[(2, GONE), (3, GONE)])),
        None
    );
    assert_eq!(
        state.plan_membership(&view(2, &[1, 2], &[3], &[])),
        Some(Replace {
            voter: NodeId(1),
            learner: NodeId(3)
        })
    );
}

#[test]
fn voters_are_demoted_one_at_a_time() {
    let mut state = cluster(5);
    state
        .apply(&by_user(
            9_000,
            Change::ChangeSettings(Settings {
                voters: 1,
                copies: 2,
            }),
        ))
        .unwrap();
    let plan =
        |voters: &[u64], learners: &[u64]| state.plan_membership(&view(2, voters, learners, &[]));
    assert_eq!(plan(&[1, 2, 3], &[4, 5]), Some(Demote(NodeId(3))));
    assert_eq!(plan(&[1, 2], &[3, 4, 5]), Some(Demote(NodeId(1))));
    assert_eq!(plan(&[2], &[1, 3, 4, 5]), None);
}

/// Sets the zone of each node, one character per node; `-` sets none.
fn with_zones(mut state: State, zones: &str) -> State {
    for (node, zone) in state
        .nodes
        .values_mut()
        .zip(zones.chars())
        .filter(|(_, zone)| *zone != '-')
    {
        node.labels.insert(ZONE_LABEL.to_owned(), zone.to_string());
    }
    state
}

#[test]
fn voters_are_spread_over_zones() {
    let plan = |zones: &str, voters: &[u64], learners: &[u64], silent: &[(u64, u64)]| {
        with_zones(cluster(zones.len() as u8), zones)
            .plan_membership(&view(1, voters, learners, silent))
    };
    assert_eq!(
        plan("aabc", &[1], &[2, 3, 4], &[]),
        Some(Promote(NodeId(3)))
    );
    assert_eq!(
        plan("aabc", &[1, 3], &[2, 4], &[]),
        Some(Promote(NodeId(4)))
    );
    assert_eq!(plan("aabc", &[1, 3, 4], &[2], &[]), None);
    let of_lost = plan("abcbc", &[1, 2, 3], &[4, 5], &[(3, GONE)]);
    assert_eq!(
        of_lost,
        Some(Replace {
            voter: NodeId(3),
            learner: NodeId(5)
        })
    );
    assert_eq!(
        plan("aab-", &[1, 2, 3], &[4], &[]),
        Some(Replace {
            voter: NodeId(2),
            learner: NodeId(4)
        })
    );
    assert_eq!(
        plan("----", &[1, 2, 3], &[4], &[]),
        None,
        "no node has a zone"
    );
    assert_eq!(
        plan("aaaab", &[1, 2, 5], &[3, 4], &[]),
        None,
        "no other spread is better"
    );
}

#[test]
fn witnesses_are_preferred_as_voters() {
    let with_witness = |zones: &str, witness: u64| {
        let mut state = with_zones(cluster(zones.len() as u8), zones);
        state
            .nodes
            .get_mut(&NodeId(witness))
            .unwrap()
            .capacity
            .physical = Resources::default();
        state
    };
    let state = with_witness("----", 4);
    assert_eq!(
        state.plan_membership(&view(1, &[1], &[2, 3, 4], &[])),
        Some(Promote(NodeId(4)))
    );
    let moved = state.plan_membership(&view(1, &[1, 2, 3], &[4], &[]));
    assert_eq!(
        moved,
        Some(Replace {
            voter: NodeId(2),
            learner: NodeId(4)
        })
    );
    assert_eq!(state.plan_membership(&view(1, &[1, 3, 4], &[2], &[])), None);
    let crowded = with_witness("abca", 4).plan_membership(&view(1, &[1, 2, 3], &[4], &[]));
    assert_eq!(crowded, None, "it is in the zone of the leader");
}

#[test]
fn votes_move_between_zones_only_while_all_nodes_are_steady() {
    let state = with_zones(cluster(5), "aabca");
    let steady_view = view(1, &[1, 2, 3], &[4, 5], &[]);
    assert_eq!(
        state.plan_membership(&steady_view),
        Some(Replace {
            voter: NodeId(2),
            learner: NodeId(4)
        })
    );
    for unsteady in [3, 4] {
        let mut raft = steady_view.clone();
        raft.steady.remove(&NodeId(unsteady));
        assert_eq!(
            state.plan_membership(&raft),
            None,
            "node {unsteady} has just come back"
        );
    }
    assert_eq!(
        state.plan_membership(&RaftView {
            caught_up: ids(&[5]),
            ..steady_view
        }),
        None,
        "node 4 lacks entries"
    );
}

#[test]
fn a_zone_is_spare_if_the_other_voters_are_a_majority() {
    let state = with_zones(cluster(5), "aab-b");
    let spare = |voters: &[u64], reachable: &[u64]| {
        let voters = ids(voters);
        let reachable = ids(reachable);
        let zones = state.zones(&voters, &reachable);
        zones
            .iter()
            .map(|zone| (zone.name, zone.voters.len(), zone.is_spare))
            .collect::<Vec<_>>()
    };
    assert_eq!(
        spare(&[1, 3, 4], &[1, 2, 3, 4, 5]),
        [(None, 1, true), (Some("a"), 1, true), (Some("b"), 1, true)]
    );
    assert_eq!(
        spare(&[1, 2, 3], &[1, 2, 3, 4, 5]),
        [(None, 0, true), (Some("a"), 2, false), (Some("b"), 1, true)]
    );
    assert_eq!(
        spare(&[1, 3, 4], &[1, 3]),
        [
            (None, 1, true),
            (Some("a"), 1, false),
            (Some("b"), 1, false)
        ]
    );
}

/// Applies a step as Raft would, with a majority of the old and of the new voters.
fn apply_step(raft: &mut RaftView, step: MembershipStep, healthy: &BTreeSet<NodeId>) {
    match step {
        AddLearners(new) => {
            assert!(
                !new.is_empty() && new.is_disjoint(&raft.voters) && new.is_disjoint(&raft.learners)
            );
            raft.learners.extend(new);
        }
        Promote(id) => {
            assert!(raft.learners.remove(&id) && raft.voters.insert(id));
        }
        Demote(id) => {
            assert!(id != raft.leader && raft.voters.remove(&id) && raft.learners.insert(id));
        }
        Replace { voter, learner } => {
            assert!(
                voter != raft.leader && raft.voters.remove(&voter) && raft.learners.insert(voter)
            );
            assert!(raft.learners.remove(&learner) && raft.voters.insert(learner));
        }
        Remove(id) => {
            assert!(id != raft.leader);
            assert!(raft.voters.remove(&id) || raft.learners.remove(&id));
        }
        StepDown { successor } => {
            assert!(raft.voters.contains(&successor) && healthy.contains(&successor));
            raft.leader = successor;
        }
    }
    raft.caught_up = raft.learners.intersection(healthy).copied().collect();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, failure_persistence: None, ..ProptestConfig::default() })]

    /// While the faults do not change, the plan settles, and no step costs the majority. If no node is lost, it settles
    /// on the largest possible odd number of voters. All of them are members, and their spread over zones is the best
    /// possible.
    #[test]
    fn the_plan_settles(
        nodes in 1_u8..9,
        removed in proptest::collection::vec(1_u64..9, 0..4),
        roles in proptest::collection::vec(0_u8..3, 8),
        lost in proptest::collection::btree_set((1_u64..9).prop_map(NodeId), 0..4),
        wanted in prop_oneof![Just(1_u8), Just(3), Just(5), Just(7)],
        zones in "[abc-]{8}",
    ) {
        let mut state = with_zones(cluster(nodes), &zones);
        for node in removed {
            let _ = state.apply(&by_node(1, Change::RemoveNode { node: NodeId(node), force: true }));
        }
        let client_wants = Change::ChangeSettings(Settings { voters: wanted, copies: 2 });
        state.apply(&by_user(9_000, client_wants)).unwrap();
        let with = |role: u8| (1_u64..).zip(&roles).filter(|(_, r)| **r == role).map(|(id, _)| NodeId(id)).collect::<BTreeSet<_>>();
        let mut voters = with(1);
        let learners = with(2);
        let leader = voters.first().copied().unwrap_or(NodeId(1));
        voters.insert(leader);
        let mut healthy: BTreeSet<NodeId> = (1..9).map(NodeId).filter(|id| !lost.contains(id)).collect();
        healthy.insert(leader);
        prop_assume!(voters.intersection(&healthy).count() * 2 > voters.len());
        let silent_ms = (1..9).map(NodeId).map(|id| (id, if healthy.contains(&id) { 100 } else { GONE })).collect();
        let learners: BTreeSet<NodeId> = learners.difference(&voters).copied().collect();
        let caught_up = learners.intersection(&healthy).copied().collect();
        let steady = healthy.clone();
        let mut raft = RaftView { leader, voters, learners, caught_up, silent_ms, steady };
        let mut steps = Vec::new();
        while let Some(step) = state.plan_membership(&raft) {
            apply_step(&mut raft, step.clone(), &healthy);
            steps.push(step.clone());
            let alive = raft.voters.intersection(&healthy).count();
            prop_assert!(alive * 2 > raft.voters.len(), "{:?} of {:?} cost the majority", step, steps);
            prop_assert!(steps.len() < 60, "the plan does not settle: {:?}", steps);
        }
        let members: BTreeSet<NodeId> = state.nodes.keys().copied().collect();
        if members.is_subset(&healthy) {
            let all: BTreeSet<NodeId> = raft.voters.union(&raft.learners).copied().collect();
            prop_assert_eq!(&all, &members);
            let largest = members.len().min(wanted.into());
            prop_assert_eq!(raft.voters.len(), if largest % 2 == 0 { largest - 1 } else { largest });
            let sets = (0_u16..256).map(|bits| members.iter().copied().filter(move |id| bits & (1 << (id.0 - 1)) != 0));
            let as_many = sets.filter(|set| set.clone().count() == raft.voters.len());
            let fewest = as_many.map(|set| state.pairs_in_zones(set)).min();
            prop_assert_eq!(Some(state.pairs_in_zones(raft.voters.iter().copied())), fewest, "after {:?}", steps);
        }
    }
}
