//! Says why a VM with `ha` would not come back by itself after the loss of its host.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::automatic::{CopyAge, PlannedFailover, Planner, VOTERS_MIN};
use crate::disk::Replica;
use crate::state::VmSet;
use crate::vm::Vm;
use crate::{DiskId, NodeId, State, UnixMs, VmId, pool};

const MAKE_ROOM: &str =
    "start or add a host, or make room; `blixard cluster what-if` shows the plan";

/// Reason why a VM would not come back by itself after the loss of its host.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ProtectionGap {
    /// The reason.
    pub reason: String,
    /// The next step for a user.
    pub advice: String,
}

impl ProtectionGap {
    /// Creates a reason with its advice.
    pub fn new(reason: impl Into<String>, advice: impl Into<String>) -> Self {
        Self {
            reason: reason.into(),
            advice: advice.into(),
        }
    }
}

impl State {
    /// Returns an entry for each selected VM with `ha`: `None` if the VM is protected, otherwise the reason why it is
    /// not.
    pub fn protection_gaps(
        &self,
        is_selected: impl Fn(&Vm) -> bool,
    ) -> BTreeMap<VmId, Option<ProtectionGap>> {
        let vms: Vec<&Vm> = self
            .vms_in(VmSet::Replicated)
            .filter(|vm| is_selected(vm) && self.has_ha(vm))
            .collect();
        let mut failovers = rehearse_losses(self, &vms);
        vms.into_iter()
            .map(|vm| (vm.id, gap(self, vm, failovers.remove(&vm.id))))
            .collect()
    }
}

/// Plans the failovers for the loss of each node that has one of these VMs, one node at a time.
fn rehearse_losses(state: &State, vms: &[&Vm]) -> BTreeMap<VmId, PlannedFailover> {
    let mut failovers = BTreeMap::new();
    let nodes: BTreeSet<NodeId> = vms
        .iter()
        .filter_map(|vm| Some(vm.placement?.node))
        .collect();
    if nodes.is_empty() {
        return failovers;
    }

    let loads = state.loads(None);
    let mut present: BTreeSet<NodeId> = state.nodes.keys().copied().collect();
    present.retain(|node| !state.history.lost.contains(node));
    let copy_on = |vm, _| Some(assumed_copy(state, vm));
    for node in nodes {
        let lost = BTreeSet::from([node]);
        let open = &present - &lost;
        let planner = Planner::new(state, &loads, &open, &copy_on);
        for failover in planner.plan(state.movable_vms(&lost)) {
            failovers.insert(failover.vm, failover);
        }
    }
    failovers
}

/// Returns the point that any replica of a VM is assumed to have. The state does not know the ages of replicas. It knows
/// only which replicas have fallen behind or are in sync, and `gap` checks that.
fn assumed_copy(state: &State, vm: VmId) -> CopyAge {
    let mut copy = CopyAge::new(UnixMs(0), 0);
    copy.stream = state.sync_of(vm).map(|record| record.stream);
    copy
}

/// Returns the reason why no failover of a VM with `ha` is possible. Such a VM gets no protection, because a lease
/// could only pause its guest.
pub(super) fn lacks_for_failover(state: &State, vm: &Vm, voters: usize) -> Option<ProtectionGap> {
    let name = &vm.name;
    if voters < VOTERS_MIN {
        let advice = "add hosts, or a small one with `blixard node --witness` (`witness = true` in blixard.toml), and see `blixard cluster voters`";
        return Some(ProtectionGap::new(
            format!("the cluster has fewer than {VOTERS_MIN} voters"),
            advice,
        ));
    }
    if let Some(node) = state.definition(vm).placement.node {
        let advice = format!("run `blixard vm set {name} --unset host`");
        return Some(ProtectionGap::new(
            format!("it is pinned to node {node}"),
            advice,
        ));
    }
    if vm.placement.is_none() {
        return Some(ProtectionGap::new(
            "it has no host",
            format!("see `blixard vm explain {name}`"),
        ));
    }

    let replicas = state.replicas_for_failover(vm);
    if state.is_stateless(vm) || replicas.values().any(|replica| replica.is_whole()) {
        return None;
    }
    Some(match replicas.keys().next() {
        Some(node) => ProtectionGap::new(
            format!("its replica on node {node} is not in sync yet"),
            format!("wait; `blixard vm show {name}` shows the progress"),
        ),
        None if state.disk_group(DiskId::of_vm(vm.id)).is_none() => {
            ProtectionGap::new("it has no disk yet", "its first start makes one")
        }
        None => ProtectionGap::new(
            "it has no replica",
            "wait for the first replica; a replica needs another host that answers, has disk space, and can run the VM: see `blixard vm explain`",
        ),
    })
}

/// Returns the most important reason why a VM is not protected. `planned` is its failover after the loss of its node.
fn gap(state: &State, vm: &Vm, planned: Option<PlannedFailover>) -> Option<ProtectionGap> {
    let voters = state.history.voters.iter();
    let voters = voters
        .filter(|voter| state.nodes.contains_key(voter))
        .count();
    if let Some(gap) = lacks_for_failover(state, vm, voters) {
        return Some(gap);
    }

    let protection = match state.availability.protections.get(&vm.id) {
        Some(protection) if protection.is_enforced => protection,
        _ if !vm.should_run() => {
            return Some(ProtectionGap::new(
                "it does not run",
                "HA begins with its next start",
            ));
        }
        _ => {
            return Some(ProtectionGap::new(
                "its guard does not enforce the lease yet",
                "wait a moment; if this lasts, `blixard doctor` on its host says why",
            ));
        }
    };
    if let Some(obstacle) = &protection.obstacle {
        let place = if pool::has_to_leave_pool(state, vm.id) {
            "failed pool"
        } else {
            "lost host"
        };
        let reason = format!("it cannot leave its {place} ({obstacle})");
        return Some(ProtectionGap::new(reason, MAKE_ROOM));
    }
    if let Some(gap) = gap_of_sync(state, vm) {
        return Some(gap);
    }
    if let Some(planned) = planned
        && let Err(refusals) = planned.to
    {
        let reason = format!("no other host could take it ({refusals})");
        return Some(ProtectionGap::new(reason, MAKE_ROOM));
    }

    if lost_voters_without_node_of(state, vm) * 2 >= voters {
        return Some(ProtectionGap::new(
            "the loss of its host would end the majority",
            "bring back the lost voters",
        ));
    }
    if let Some(at) = vm.placement
        && let Some(failure) = state.availability.watchdog_failures.get(&at.node)
    {
        return Some(ProtectionGap::new(
            format!("nothing fences its host if the kernel hangs ({failure})"),
            "repair the device, or remove the setting `watchdog` of its host",
        ));
    }
    gap_of_replicas(state, vm)
}

/// Returns the gap of a VM with an RPO of zero that is degraded.
fn gap_of_sync(state: &State, vm: &Vm) -> Option<ProtectionGap> {
    if !state.is_lossless(vm) || !vm.should_run() || state.sync_of(vm.id).is_some() {
        return None;
    }
    let name = &vm.name;
    let consequence = if state.max_loss_of(vm).is_zero() {
        format!("{name} would wait for its host")
    } else {
        "a failover would lose writes".to_owned()
    };
    Some(ProtectionGap::new(
        format!("no replica is in sync, so {consequence}"),
        format!("`blixard vm show {name}` shows the cause"),
    ))
}

/// Returns the number of voters that would be lost after the loss of a VM's node.
fn lost_voters_without_node_of(state: &State, vm: &Vm) -> usize {
    let own = vm.placement.map(|at| at.node);
    let voters = state.history.voters.iter();
    voters
        .filter(|voter| state.history.lost.contains(voter) || Some(**voter) == own)
        .count()
}

/// Returns the reason why the replicas of a VM may be too old for an automatic failover.
fn gap_of_replicas(state: &State, vm: &Vm) -> Option<ProtectionGap> {
    if state.is_stateless(vm) || state.sync_of(vm.id).is_some() {
        return None;
    }
    let name = &vm.name;

    let replicas = state.replicas_for_failover(vm);
    if !replicas.values().any(|replica| *replica == Replica::Whole) {
        return Some(ProtectionGap::new(
            "its replica has fallen behind",
            format!("`blixard vm show {name}` shows the cause"),
        ));
    }

    let rpo = state.rpo_of(vm);
    let max_loss = state.max_loss_of(vm);
    if rpo.ms() > max_loss.ms() {
        return Some(ProtectionGap::new(
            format!("its replica may lack {rpo}, and a failover accepts {max_loss}"),
            format!("change --rpo or --max-loss with `blixard vm set {name}`"),
        ));
    }
    None
}
