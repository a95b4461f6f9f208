//! Keeps connections to some members open while nothing is sent. Finding a path through NATs may take seconds, and iroh
//! keeps one only while a connection uses it.
//!
//! Voters need such connections for fast elections, and to measure their distances. In a small cluster, all pairs have
//! one. In a large one, their keep-alive packets would be most of a node's work.

use std::collections::BTreeSet;
use std::time::Duration;

use blixard_consensus::Raft;
use blixard_core::NodeId;
use blixard_transport::{Protocol, Transport};

/// Interval at which the connections are asked for. The transport ends those that are unused for a minute.
const RENEW_EVERY: Duration = Duration::from_secs(30);
/// Largest cluster in which all members stay connected.
const ALL_PAIRS_MEMBERS_MAX: usize = 10;

/// Returns the members with which this node stays connected.
fn partners(me: NodeId, members: &BTreeSet<NodeId>, voters: &BTreeSet<NodeId>) -> Vec<NodeId> {
    let group = if members.len() <= ALL_PAIRS_MEMBERS_MAX {
        members
    } else {
        voters
    };
    group
        .iter()
        .copied()
        .filter(|node| *node != me && group.contains(&me))
        .collect()
}

/// Keeps the connections as long as the node runs.
pub(super) async fn keep_connections(me: NodeId, raft: Raft, transport: Transport) {
    loop {
        tokio::time::sleep(RENEW_EVERY).await;
        let voters = raft.view().voters;
        let connected = transport.round_trips();
        let peers: Vec<_> = raft.read(|state| {
            let partners = partners(me, &state.nodes.keys().copied().collect(), &voters);
            // Of two connected nodes, the one with the lower number renews the connection. Without a connection both
            // nodes dial, because a firewall may block one direction.

            partners
                .iter()
                .filter_map(|node| state.nodes.get(node))
                .filter(|node| node.id > me || !connected.contains_key(&node.endpoint))
                .map(|node| node.endpoint)
                .collect()
        });
        // A member that is away is tried again in the next round.
        futures::future::join_all(
            peers
                .into_iter()
                .map(|peer| transport.connect(peer, Protocol::Raft)),
        )
        .await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_pairs_of_a_small_cluster_stay_connected_and_the_voters_of_a_large_one() {
        let pairs = |size: u64| {
            let members = (1..=size).map(NodeId).collect();
            let voters = [2, 5, 9].map(NodeId).into();
            let of = |me| {
                partners(NodeId(me), &members, &voters)
                    .into_iter()
                    .map(move |peer| (me, peer.0))
            };
            (1..=size)
                .flat_map(of)
                .filter(|(me, peer)| me <= peer)
                .collect::<Vec<_>>()
        };
        assert_eq!(pairs(10).len(), 45);
        assert_eq!(pairs(11), [(2, 5), (2, 9), (5, 9)]);
    }
}
