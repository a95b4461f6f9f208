//! Finds the nodes whose lease the leader has ended.

use std::collections::BTreeSet;

use crate::{NodeId, State};

impl State {
    /// Returns true if a node is fenced.
    pub fn is_fenced(&self, node: NodeId) -> bool {
        self.availability
            .leases
            .get(&node)
            .is_some_and(|lease| lease.fenced_at.is_some())
    }

    /// Returns the fenced nodes.
    pub fn fenced_nodes(&self) -> BTreeSet<NodeId> {
        self.availability
            .leases
            .keys()
            .copied()
            .filter(|node| self.is_fenced(*node))
            .collect()
    }
}
