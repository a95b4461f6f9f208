//! Scheduler: the choice of a node for each VM, with the reasons.
//!
//! Decisions are data. The leader proposes each one as [`crate::Change::PlaceVm`], and apply checks it again. The
//! scheduler depends on nothing but its arguments, so equal states give equal decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::fit::{self, Fit, demand_of};
use super::load::{Demand, Load};
use super::pools::volumes_space_for;
use super::refusal::RefusalReason;
use crate::host::Fallbacks;
use crate::state::VmSet;
use crate::vm::Vm;
use crate::{NodeId, State, VmId};

/// Verdict of the scheduler on one node for one VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The VM is on this node.
    Placed,
    /// The VM will be placed on this node next.
    Chosen(Fit),
    /// The node could carry the VM, but another node is preferred or already has it.
    Fits {
        /// Rank among the nodes that could carry the VM, counted from 1.
        rank: u32,
        /// Quality of the fit.
        fit: Fit,
    },
    /// The node cannot carry the VM.
    Refused(RefusalReason),
}

impl Verdict {
    /// Returns true if the VM is on the node or could be.
    pub fn fits(&self) -> bool {
        !matches!(self, Self::Refused(_))
    }

    /// Returns the node's rank among those that could carry the VM, counted from 1. Returns 0 for the node that has the
    /// VM, and `None` for a node that cannot carry it.
    pub fn rank(&self) -> Option<u32> {
        match self {
            Self::Placed => Some(0),
            Self::Chosen(_) => Some(1),
            Self::Fits { rank, .. } => Some(*rank),
            Self::Refused(_) => None,
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Placed => f.write_str("the vm is here"),
            Self::Chosen(fit) => write!(f, "chosen: {fit}"),
            Self::Fits { rank, fit } => write!(f, "fits, choice {rank}: {fit}"),
            Self::Refused(reason) => reason.fmt(f),
        }
    }
}

/// Node with the verdict of the scheduler on it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeVerdict {
    /// The node.
    pub node: NodeId,
    /// The verdict.
    pub verdict: Verdict,
}

type Loads<'a> = BTreeMap<NodeId, Load<'a>>;

impl State {
    /// Chooses a node for every VM that is neither placed nor being deleted, if a node can carry it. Returns each such
    /// VM with its node and the epoch of the placement. A VM is placed when it is created, even if it is not to run
    /// yet, because its disk needs a node.
    ///
    /// The oldest VM comes first, and each decision takes the earlier ones into account. `reachable` contains the nodes
    /// that the leader hears from.
    pub fn schedule(&self, reachable: &BTreeSet<NodeId>) -> Vec<(VmId, NodeId, u64)> {
        self.placements(reachable).collect()
    }

    /// Returns the decisions of [`schedule`](Self::schedule) one by one, so that only those are made that are used.
    pub fn placements<'a>(
        &'a self,
        reachable: &'a BTreeSet<NodeId>,
    ) -> impl Iterator<Item = (VmId, NodeId, u64)> {
        let waiting = waiting(self);
        let mut loads = if waiting.is_empty() {
            Loads::new()
        } else {
            self.loads(None)
        };
        waiting.into_iter().filter_map(move |vm| {
            let node = choose(self, vm, &mut loads, reachable)?;
            Some((vm.id, node, vm.epoch.checked_add(1)?))
        })
    }

    /// Returns the verdicts on all nodes for a VM, in the order of the nodes' ids.
    ///
    /// For a VM that is not placed yet, the older waiting VMs get their nodes first, as in
    /// [`schedule`](Self::schedule).
    pub fn explain(&self, vm: &Vm, reachable: &BTreeSet<NodeId>) -> Vec<NodeVerdict> {
        let mut loads = self.loads(Some(vm));
        if vm.placement.is_none() {
            for older in waiting(self)
                .into_iter()
                .take_while(|older| older.id != vm.id)
            {
                choose(self, older, &mut loads, reachable);
            }
        }
        verdicts(self, vm, &loads, reachable)
    }

    /// Calls `report` with each waiting VM and its verdicts, oldest VM first. The verdicts are those of
    /// [`explain`](Self::explain). All VMs together cost about as much as one [`schedule`](Self::schedule), because
    /// many VMs may wait.
    pub fn explain_waiting(
        &self,
        reachable: &BTreeSet<NodeId>,
        mut report: impl FnMut(&Vm, Vec<NodeVerdict>),
    ) {
        for (vm, verdicts) in self.explanations(reachable) {
            report(vm, verdicts);
        }
    }

    /// Returns the reports of [`explain_waiting`](Self::explain_waiting) one by one.
    pub fn explanations<'a>(
        &'a self,
        reachable: &'a BTreeSet<NodeId>,
    ) -> impl Iterator<Item = (&'a Vm, Vec<NodeVerdict>)> {
        let mut loads = self.loads(None);
        waiting(self).into_iter().map(move |vm| {
            let verdicts = verdicts(self, vm, &loads, reachable);
            choose(self, vm, &mut loads, reachable);
            (vm, verdicts)
        })
    }
}

/// Returns the verdicts on all nodes with these loads, in the order of the nodes' ids.
fn verdicts(
    state: &State,
    vm: &Vm,
    loads: &Loads<'_>,
    reachable: &BTreeSet<NodeId>,
) -> Vec<NodeVerdict> {
    let Ranking { fits, mut refused } = ranking(state, vm, loads, reachable);
    let ranks = fits
        .into_iter()
        .zip(1_u32..)
        .map(|((_, node, fit), rank)| (node, (rank, fit)));
    let ranks: BTreeMap<NodeId, (u32, Fit)> = ranks.collect();

    let mut verdicts = Vec::new();
    for &node in state.nodes.keys() {
        let verdict = match ranks.get(&node) {
            _ if vm.placement.is_some_and(|placement| placement.node == node) => Verdict::Placed,
            Some((1, fit)) if vm.placement.is_none() => Verdict::Chosen(*fit),
            Some((rank, fit)) => Verdict::Fits {
                rank: *rank,
                fit: *fit,
            },
            None => Verdict::Refused(refused.remove(&node).unwrap_or(RefusalReason::NotReachable)),
        };
        verdicts.push(NodeVerdict { node, verdict });
    }
    verdicts
}

/// Returns the VMs to be placed, oldest first. The id decides ties.
fn waiting(state: &State) -> Vec<&Vm> {
    let mut waiting: Vec<&Vm> = state
        .vms_in(VmSet::On(None))
        .filter(|vm| !vm.desired.deleting && !state.awaits_failover(vm))
        .collect();
    waiting.sort_by_key(|vm| (vm.created_at, vm.id));
    waiting
}

/// Chooses the node for a VM and adds the VM to its load. This is the first node of the [`ranking`](Self::ranking),
/// found without storing the others: many VMs may wait for long, and each is examined in every round.
fn choose<'a>(
    state: &'a State,
    vm: &'a Vm,
    loads: &mut Loads<'a>,
    reachable: &BTreeSet<NodeId>,
) -> Option<NodeId> {
    let demand = demand_of(state, vm);
    // Both maps have the same keys.
    let (_, node) = state
        .nodes
        .values()
        .zip(loads.values())
        .filter_map(|(node, load)| {
            let fit = fit::fit(state, node, &demand, load, Some(reachable)).ok()?;
            Some((cost_on(state, node.id, &demand, fit), node.id))
        })
        .min()?;
    loads.get_mut(&node)?.add(state, vm);
    Some(node)
}

fn cost_on(state: &State, node: NodeId, demand: &Demand<'_>, fit: Fit) -> Cost {
    Cost {
        fallbacks: state.fallbacks_on(node, &demand.definition),
        volumes_mib: volumes_space_for(state, demand.vm, node).total_mib(),
        fit: fit.cost(demand.definition.placement.strategy),
    }
}

fn ranking(state: &State, vm: &Vm, loads: &Loads<'_>, reachable: &BTreeSet<NodeId>) -> Ranking {
    let demand = demand_of(state, vm);
    let mut ranking = Ranking {
        fits: Vec::new(),
        refused: BTreeMap::new(),
    };
    for (id, load) in loads {
        let Some(node) = state.nodes.get(id) else {
            continue;
        };
        match fit::fit(state, node, &demand, load, Some(reachable)) {
            Ok(fit) => ranking
                .fits
                .push((cost_on(state, *id, &demand, fit), *id, fit)),
            Err(reason) => {
                ranking.refused.insert(*id, reason);
            }
        }
    }
    ranking.fits.sort_by_key(|(cost, id, _)| (*cost, *id));
    ranking
}

/// Cost of a node for a VM. An earlier field outweighs all later ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Cost {
    fallbacks: Fallbacks,
    /// Size of the volumes that would have to move there.
    volumes_mib: u64,
    fit: u64,
}

/// Nodes for a VM: those that can carry it, best first, and the reasons why the others cannot.
struct Ranking {
    fits: Vec<(Cost, NodeId, Fit)>,
    refused: BTreeMap<NodeId, RefusalReason>,
}
