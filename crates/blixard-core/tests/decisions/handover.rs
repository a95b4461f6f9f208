//! Tests of the choice of a better leader, by the distances between the voters.

use std::collections::BTreeSet;

use blixard_core::{NodeId, Resources, RoundTrips};

use crate::generator::cluster;

/// Returns the round trips between pairs of voters, given in milliseconds.
fn round_trips(pairs: &[(u64, u64, u64)]) -> RoundTrips {
    let mut all = RoundTrips::new();
    for &(one, other, ms) in pairs {
        for (from, to) in [(one, other), (other, one)] {
            all.entry(NodeId(from))
                .or_default()
                .insert(NodeId(to), ms * 1000);
        }
    }
    all
}

fn better(leader: u64, voters: u64, pairs: &[(u64, u64, u64)]) -> Option<u64> {
    let voters: BTreeSet<NodeId> = (1..=voters).map(NodeId).collect();
    cluster(5)
        .better_leader(NodeId(leader), &voters, &round_trips(pairs))
        .map(|id| id.0)
}

#[test]
fn a_distant_leader_is_replaced() {
    let far_1 = [(1, 2, 150), (1, 3, 140), (2, 3, 5)];
    assert_eq!(better(1, 3, &far_1), Some(2));
    assert_eq!(better(2, 3, &far_1), None);
    assert_eq!(
        better(3, 3, &far_1),
        None,
        "its majority is as near as that of node 2"
    );
    assert_eq!(
        better(1, 3, &[(1, 2, 150), (2, 3, 80), (1, 3, 160)]),
        None,
        "a small improvement is not enough"
    );
    assert_eq!(
        better(1, 3, &[(1, 2, 9), (2, 3, 1), (1, 3, 9)]),
        None,
        "on a LAN all are equally good"
    );
}

#[test]
fn missing_round_trip_times_change_nothing() {
    assert_eq!(better(1, 3, &[]), None);
    assert_eq!(better(1, 3, &[(2, 3, 1)]), None);
    assert_eq!(
        better(1, 3, &[(1, 2, 150), (1, 3, 150)]),
        None,
        "the round trips of the others are unknown"
    );
    assert_eq!(better(1, 1, &[(1, 2, 150), (2, 3, 1)]), None);
}

#[test]
fn the_round_trip_to_a_majority_counts() {
    let pairs = [
        (1, 2, 1),
        (1, 3, 200),
        (1, 4, 200),
        (1, 5, 200),
        (3, 4, 9),
        (3, 5, 9),
        (4, 5, 100),
    ];
    assert_eq!(better(1, 5, &pairs), Some(3));
}

#[test]
fn a_witness_leads_only_if_all_others_are_clearly_worse() {
    let mut state = cluster(3);
    state.nodes.get_mut(&NodeId(3)).unwrap().capacity.physical = Resources::default();
    let voters: BTreeSet<NodeId> = (1..=3).map(NodeId).collect();
    let better = |leader: u64, pairs: &[(u64, u64, u64)]| {
        state.better_leader(NodeId(leader), &voters, &round_trips(pairs))
    };
    assert_eq!(
        better(3, &[(1, 2, 1), (1, 3, 1), (2, 3, 1)]),
        Some(NodeId(1))
    );
    assert_eq!(
        better(3, &[(1, 2, 100), (1, 3, 30), (2, 3, 20)]),
        Some(NodeId(2))
    );
    assert_eq!(better(1, &[(1, 2, 100), (1, 3, 90), (2, 3, 80)]), None);
}
