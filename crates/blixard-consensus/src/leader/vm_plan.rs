//! The decisions of the leader that look at many VMs. They depend on no clock, so equal facts give an equal plan.

use std::collections::BTreeSet;

use blixard_core::{Change, NodeId, State, VmId};

use super::WRITES_MAX;

/// Everything that a [`VmPlan`] depends on.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct VmFacts {
    /// Index of the last applied entry, which stands for the state.
    pub(super) index: u64,
    pub(super) voters: usize,
    /// Nodes that may receive VMs, once that is known.
    pub(super) open: Option<BTreeSet<NodeId>>,
    pub(super) set_aside: BTreeSet<NodeId>,
    /// Nodes whose replicas count.
    pub(super) present: BTreeSet<NodeId>,
}

/// The decisions.
#[derive(Debug, Default)]
pub(super) struct VmPlan {
    pub(super) placements: Vec<(VmId, NodeId, u64)>,
    pub(super) protections: Vec<Change>,
    pub(super) replicas: Vec<Change>,
}

impl VmPlan {
    pub(super) fn is_empty(&self) -> bool {
        self.placements.is_empty() && self.protections.is_empty() && self.replicas.is_empty()
    }
}

impl VmFacts {
    pub(super) fn plan(&self, state: &State) -> VmPlan {
        let replicas = self.on_steady_nodes(|open| state.plan_replicas(&self.present, open));
        VmPlan {
            placements: self.on_steady_nodes(|open| state.placements(open).take(WRITES_MAX).collect()),
            protections: state.plan_protections(self.voters).into_iter().map(Change::Availability).collect(),
            replicas: replicas.into_iter().map(|(group, nodes)| Change::SetReplicas { group, nodes }).collect(),
        }
    }

    /// Plans with the open nodes that are not set aside. The others get what is left in a later round.
    fn on_steady_nodes<T>(&self, plan: impl Fn(&BTreeSet<NodeId>) -> Vec<T>) -> Vec<T> {
        let Some(open) = &self.open else { return Vec::new() };
        let first = if self.set_aside.is_empty() { Vec::new() } else { plan(&(open - &self.set_aside)) };
        if first.is_empty() { plan(open) } else { first }
    }
}
