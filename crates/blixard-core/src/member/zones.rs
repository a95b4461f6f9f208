//! Says what the loss of each zone would do to the cluster.

use std::collections::{BTreeMap, BTreeSet};

use crate::{NodeId, State};

/// A zone, with the present voters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Zone<'a> {
    /// Name of the zone; `None` for the nodes without a zone label.
    pub name: Option<&'a str>,
    /// Members in the zone.
    pub nodes: BTreeSet<NodeId>,
    /// Voters in the zone.
    pub voters: BTreeSet<NodeId>,
    /// True if the reachable voters of other zones are a majority, so that writes continue when this zone is lost.
    pub is_spare: bool,
}

impl State {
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
