//! Choice of a better leader. A write waits until the leader has heard from a majority, so a leader close to the other
//! voters is faster.

use std::collections::{BTreeMap, BTreeSet};

use super::node::Node;
use crate::{NodeId, State};

/// Factor by which a voter must be faster than another one to be clearly better.
const TIMES_BETTER: u64 = 2;
/// Time by which it must also be faster, in microseconds. On a LAN, all voters are equally good.
const BETTER_BY_US: u64 = 10_000;

/// Round trip times that each voter measures to others, in microseconds.
pub type RoundTrips = BTreeMap<NodeId, BTreeMap<NodeId, u64>>;

/// Returns the time that a voter would wait for a majority as the leader, in microseconds; the majority includes the
/// voter itself. Returns `None` when it is connected to too few others.
fn majority_round_trip_us(
    voter: NodeId,
    voters: &BTreeSet<NodeId>,
    round_trips: &RoundTrips,
) -> Option<u64> {
    let measured = round_trips.get(&voter)?;
    let mut others: Vec<u64> = voters
        .iter()
        .filter(|other| **other != voter)
        .filter_map(|other| measured.get(other))
        .copied()
        .collect();
    others.sort_unstable();
    others.get((voters.len() / 2).checked_sub(1)?).copied()
}

impl State {
    /// Returns the voter that would be a clearly better leader than `leader`, if there is one. Witnesses run on small
    /// hosts, so they are never chosen. If the leader is a witness, any other voter that is not clearly worse replaces
    /// it.
    pub fn better_leader(
        &self,
        leader: NodeId,
        voters: &BTreeSet<NodeId>,
        round_trips: &RoundTrips,
    ) -> Option<NodeId> {
        let now_us = majority_round_trip_us(leader, voters, round_trips)?;
        let others = voters.iter().copied().filter(|id| {
            *id != leader && self.nodes.get(id).is_some_and(|node| !node.is_witness())
        });
        let with_times =
            others.filter_map(|id| Some((majority_round_trip_us(id, voters, round_trips)?, id)));
        let (best_us, best) = with_times.min()?;

        // A witness hands over unless that is clearly worse.
        let is_witness = self.nodes.get(&leader).is_some_and(Node::is_witness);
        let is_better =
            is_clearly_less(best_us, now_us) || (is_witness && !is_clearly_less(now_us, best_us));
        is_better.then_some(best)
    }
}

fn is_clearly_less(less_us: u64, more_us: u64) -> bool {
    less_us.saturating_mul(TIMES_BETTER) <= more_us
        && less_us.saturating_add(BETTER_BY_US) <= more_us
}
