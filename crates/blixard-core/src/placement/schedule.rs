//! Scheduler: the choice of a node for each VM, with the reasons.
//!
//! Decisions are data. The leader proposes each one as [`crate::Change::PlaceVm`], and apply checks it again. The
//! scheduler depends on nothing but its arguments, so equal states give equal decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::chooser::{Choice, Chooser, Cost, Loads};
use super::fit::{self, Fit, demand_of};
use super::refusal::RefusalReason;
use crate::state::VmSet;
use crate::vm::Vm;
use crate::{NodeId, State, VmId};

/// Most decisions in one round of the leader. They fill four log entries.
const ROUND_DECISIONS_MAX: usize = 1024;
/// Most decisions in one round that need a comparison of all nodes. The leader applies nothing while it decides.
const ROUND_COMPARISONS_MAX: usize = 100;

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
        choices(self, reachable).filter_map(|(vm, choice)| decision(vm, &choice))
    }

    /// Returns the first decisions of [`schedule`](Self::schedule): as many as one round of the leader has time for.
    #[doc(hidden)]
    pub fn schedule_round(&self, reachable: &BTreeSet<NodeId>) -> Vec<(VmId, NodeId, u64)> {
        let mut decisions = Vec::new();
        let mut comparisons = 0;
        for (vm, choice) in choices(self, reachable) {
            decisions.extend(decision(vm, &choice));
            comparisons += usize::from(choice.has_compared);
            if decisions.len() == ROUND_DECISIONS_MAX || comparisons == ROUND_COMPARISONS_MAX {
                break;
            }
        }
        decisions
    }

    /// Returns the verdicts on all nodes for a VM, in the order of the nodes' ids.
    ///
    /// For a VM that is not placed yet, the older waiting VMs get their nodes first, as in
    /// [`schedule`](Self::schedule).
    pub fn explain(&self, vm: &Vm, reachable: &BTreeSet<NodeId>) -> Vec<NodeVerdict> {
        let mut chooser = Chooser::new(self, self.loads(Some(vm)), reachable);
        if vm.placement.is_none() {
            for older in waiting(self)
                .into_iter()
                .take_while(|older| older.id != vm.id)
            {
                chooser.choose(older);
            }
        }
        verdicts(self, vm, chooser.loads(), reachable)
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
        let mut chooser = Chooser::new(self, self.loads(None), reachable);
        waiting(self).into_iter().map(move |vm| {
            let verdicts = verdicts(self, vm, chooser.loads(), reachable);
            chooser.choose(vm);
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

/// Returns each waiting VM that a node can carry, with the choice of that node.
fn choices<'a>(
    state: &'a State,
    reachable: &'a BTreeSet<NodeId>,
) -> impl Iterator<Item = (&'a Vm, Choice)> {
    let waiting = waiting(state);
    let loads = if waiting.is_empty() {
        Loads::new()
    } else {
        state.loads(None)
    };
    let mut chooser = Chooser::new(state, loads, reachable);
    waiting
        .into_iter()
        .filter_map(move |vm| Some((vm, chooser.choose(vm)?)))
}

/// Returns the VM with its node and the epoch of the placement.
fn decision(vm: &Vm, choice: &Choice) -> Option<(VmId, NodeId, u64)> {
    Some((vm.id, choice.node, vm.epoch.checked_add(1)?))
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
                .push((Cost::on(state, *id, &demand, fit), *id, fit)),
            Err(reason) => {
                ranking.refused.insert(*id, reason);
            }
        }
    }
    ranking.fits.sort_by_key(|(cost, id, _)| (*cost, *id));
    ranking
}

/// Nodes for a VM: those that can carry it, best first, and the reasons why the others cannot.
struct Ranking {
    fits: Vec<(Cost, NodeId, Fit)>,
    refused: BTreeMap<NodeId, RefusalReason>,
}
