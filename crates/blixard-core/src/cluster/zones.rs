//! Zones: groups of nodes that would be lost together.
//!
//! The label `zone` names the zone of a node. All nodes without this label form one zone, because nothing shows that
//! they are independent.

use std::collections::BTreeMap;

use super::node::ZONE_LABEL;
use crate::{NodeId, State};

impl State {
    pub(crate) fn zone_of(&self, node: NodeId) -> Option<&str> {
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
}
