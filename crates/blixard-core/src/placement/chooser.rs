//! Chooses nodes for one VM after the other. Each choice counts for the later ones.
//!
//! A comparison of all nodes is costly in a large cluster. VMs that are created together are usually alike, so they share
//! one comparison: after each choice, only the cost of the chosen node has changed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use super::fit::{self, Fit, demand_of};
use super::load::{Demand, Load};
use super::pools::volumes_space_for;
use crate::cluster::Node;
use crate::host::Fallbacks;
use crate::vm::{Vm, VmDefinition};
use crate::{NodeId, State};

/// The load of each node.
pub(super) type Loads<'a> = BTreeMap<NodeId, Load<'a>>;
/// The nodes that can carry a VM. The cheapest comes first, and the lowest id decides a tie.
type Candidates = BinaryHeap<Reverse<(Cost, NodeId)>>;

/// Cost of a node for a VM. An earlier field outweighs all later ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Cost {
    fallbacks: Fallbacks,
    /// Size of the volumes that would have to move there.
    volumes_mib: u64,
    fit: u64,
}

impl Cost {
    pub(super) fn on(state: &State, node: NodeId, demand: &Demand<'_>, fit: Fit) -> Self {
        Self {
            fallbacks: state.fallbacks_on(node, &demand.definition),
            volumes_mib: volumes_space_for(state, demand.vm, node).total_mib(),
            fit: fit.cost(demand.definition.placement.strategy),
        }
    }
}

/// The node for one VM.
pub(super) struct Choice {
    pub(super) node: NodeId,
    /// True if this choice needed a comparison of all nodes.
    pub(super) has_compared: bool,
}

/// A series of choices on one state.
pub(super) struct Chooser<'a> {
    state: &'a State,
    reachable: &'a BTreeSet<NodeId>,
    loads: Loads<'a>,
    /// The last VM, with the candidates for a further VM like that one.
    last: Option<(Demand<'a>, Candidates)>,
}

impl<'a> Chooser<'a> {
    pub(super) fn new(state: &'a State, loads: Loads<'a>, reachable: &'a BTreeSet<NodeId>) -> Self {
        Self {
            state,
            reachable,
            loads,
            last: None,
        }
    }

    /// Returns the loads after all choices so far.
    pub(super) fn loads(&self) -> &Loads<'a> {
        &self.loads
    }

    /// Chooses the cheapest node for a VM, and adds the VM to the load of that node.
    pub(super) fn choose(&mut self, vm: &'a Vm) -> Option<Choice> {
        let demand = demand_of(self.state, vm);
        let (mut candidates, has_compared) = match self.last.take() {
            Some((last, candidates)) if are_alike(self.state, &last, &demand) => {
                (candidates, false)
            }
            _ => (self.compare_all(&demand), true),
        };

        let chosen = candidates.pop().map(|Reverse((_, node))| node);
        if let Some(node) = chosen {
            self.loads.get_mut(&node)?.add(self.state, vm);
            let member = self.state.nodes.get(&node)?;
            candidates.extend(self.candidate(member, self.loads.get(&node)?, &demand));
        }
        self.last = Some((demand, candidates));
        chosen.map(|node| Choice { node, has_compared })
    }

    fn compare_all(&self, demand: &Demand<'_>) -> Candidates {
        // Both maps have the same keys.
        let nodes = self.state.nodes.values().zip(self.loads.values());
        nodes
            .filter_map(|(node, load)| self.candidate(node, load, demand))
            .collect()
    }

    fn candidate(
        &self,
        node: &Node,
        load: &Load<'_>,
        demand: &Demand<'_>,
    ) -> Option<Reverse<(Cost, NodeId)>> {
        let fit = fit::fit(self.state, node, demand, load, Some(self.reachable)).ok()?;
        let cost = Cost::on(self.state, node.id, demand, fit);
        Some(Reverse((cost, node.id)))
    }
}

/// Returns true if each node fits both VMs equally well.
fn are_alike(state: &State, first: &Demand<'_>, second: &Demand<'_>) -> bool {
    // Volumes and earlier runs tie a VM to some hosts, whatever its definition says.
    let has_ties = |vm: &Vm| {
        state.volumes_of(vm.id).next().is_some() || state.runs.reports.contains_key(&vm.id)
    };
    let renamed = || VmDefinition {
        name: first.definition.name.clone(),
        ..second.definition.as_ref().clone()
    };
    first.images == second.images
        && first.vm.reserved() == second.vm.reserved()
        && first.vm.name.project() == second.vm.name.project()
        && !has_ties(first.vm)
        && !has_ties(second.vm)
        && *first.definition == renamed()
}
