//! Zones: groups of nodes that would be lost together, and the effect of such a loss on the cluster.
//!
//! The label `zone` names the zone of a node. All nodes without this label form one zone, because nothing shows that
//! they are independent.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::ZONE_LABEL;
use crate::{NodeId, State};

/// A zone, with the present voters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Zone<'a> {
    /// Name of the zone; nothing for the zone of the nodes without the label.
    pub name: Option<&'a str>,
    /// Members in the zone.
    pub nodes: BTreeSet<NodeId>,
    /// Voters in the zone.
    pub voters: BTreeSet<NodeId>,
    /// True if the reachable voters of other zones are a majority, so that writes continue when this zone is lost.
    pub is_spare: bool,
}

impl State {
    fn zone_of(&self, node: NodeId) -> Option<&str> {
        self.nodes
            .get(&node)?
            .labels
            .get(ZONE_LABEL)
            .map(String::as_str)
    }

    /// Counts the pairs of nodes that would be lost together. The number is 0 when each node is in its own zone, and
    /// the lower the more evenly the nodes are spread.
    pub fn pairs_in_zones(&self, nodes: impl IntoIterator<Item = NodeId>) -> usize {
        let mut counts: BTreeMap<Option<&str>, usize> = BTreeMap::new();
        // Each node forms a pair with every earlier node of its zone.
        let pairs = nodes.into_iter().map(|node| {
            let count = counts.entry(self.zone_of(node)).or_default();
            *count += 1;
            *count - 1
        });
        pairs.sum()
    }

    /// Returns the zones by name. The zone of the nodes without the label comes first.
    pub fn zones(&self, voters: &BTreeSet<NodeId>, reachable: &BTreeSet<NodeId>) -> Vec<Zone<'_>> {
        let mut zones: BTreeMap<Option<&str>, BTreeSet<NodeId>> = BTreeMap::new();
        for id in self.nodes.keys() {
            zones.entry(self.zone_of(*id)).or_default().insert(*id);
        }
        let zones = zones.into_iter().map(|(name, nodes)| {
            let left = voters
                .iter()
                .filter(|id| reachable.contains(id) && !nodes.contains(id))
                .count();
            let voting = nodes.intersection(voters).copied().collect();
            Zone {
                name,
                nodes,
                voters: voting,
                is_spare: left * 2 > voters.len(),
            }
        });
        zones.collect()
    }
}
