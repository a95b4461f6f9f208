//! Chooses the nodes that keep replicas.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::disk::{DiskGroup, Original, Replica};
use crate::host::{Fallbacks, HostFeature};
use crate::pool::Space;
use crate::state::VmSet;
use crate::{DiskId, NodeId, State, placement};

/// Nodes as the leader sees them, and the space that is reserved on each.
struct Choice<'a> {
    present: &'a BTreeSet<NodeId>,
    reachable: &'a BTreeSet<NodeId>,
    used: BTreeMap<NodeId, Space>,
}

impl State {
    /// Returns the groups whose replicas have to change, each with all nodes that should have one.
    ///
    /// A replica counts while its node is `present`, as in [`plan_copies`](Self::plan_copies). New ones go to `reachable`
    /// nodes: first to those in zones without a copy, then to those with KVM, then to those with the most space.
    /// A replica on a host that cannot run its VM does not count. A replica that is too many is
    /// dropped only when all that stay are whole, and the group's own node is reachable and has the disks.
    pub fn plan_replicas(
        &self,
        present: &BTreeSet<NodeId>,
        reachable: &BTreeSet<NodeId>,
    ) -> Vec<(DiskId, BTreeSet<NodeId>)> {
        let wanting = self
            .vms_in(VmSet::Replicated)
            .filter(|vm| self.replicas_wanted(vm) > 0);
        let of_vms = wanting
            .map(|vm| vm.id)
            .chain(self.moves.active.keys().copied())
            .map(DiskId::of_vm);
        let others = self
            .storage
            .volumes
            .keys()
            .chain(self.storage.replicas.keys());
        let ids: BTreeSet<DiskId> = of_vms
            .chain(others.map(|disk| self.group_id_of(*disk)))
            .collect();
        if ids.is_empty() {
            return Vec::new();
        }

        let is_in_reach = |group: &DiskGroup| {
            let mut originals = group.disks.iter().map(|disk| self.original_of(disk.id));
            originals.all(|it| matches!(it, Original::On(node) if reachable.contains(&node)))
        };
        // A node that is being drained keeps a replica until another one has it.
        let present = &present
            .iter()
            .copied()
            .filter(|node| self.moves.drain_of(*node).is_none())
            .collect();
        let reachable = &reachable
            .iter()
            .copied()
            .filter(|node| !self.moves.cordons.contains_key(node))
            .collect();
        let mut choice = Choice {
            present,
            reachable,
            used: space_of_nodes(self),
        };

        let groups = ids.into_iter().filter_map(|id| self.disk_group(id));
        let settled =
            groups.filter(|group| group.node.is_some() && self.promotion_of(group).is_none());
        let change = |group: DiskGroup| {
            let mut nodes = replica_nodes(self, &group, &mut choice);
            let is_needed =
                |node: &NodeId| !is_in_reach(&group) || self.is_collected_from(&group, *node);
            nodes.extend(self.replicas_of(&group).into_keys().filter(is_needed));
            // A node first deletes a dropped replica, and gets a new one afterwards.
            let is_listed = |node: &NodeId| {
                group
                    .disks
                    .iter()
                    .all(|disk| self.replica(disk.id, *node).is_some())
            };
            let is_done = nodes.iter().all(is_listed)
                && self.replicas_of(&group).keys().all(|it| nodes.contains(it));
            (!is_done).then_some((group.id, nodes))
        };
        settled.filter_map(change).collect()
    }

    /// Returns true if the replica on a node has a snapshot that the group's node has yet to get. The node would neither
    /// delete it nor offer it for a failover.
    pub(crate) fn is_collected_from(&self, group: &DiskGroup, node: NodeId) -> bool {
        let mut salvages = self.storage.salvages.values();
        salvages.any(|it| Some(it.vm) == group.vm() && it.at.node == node && it.saved.is_some())
            && self.replica(group.id, node).is_some_and(Replica::is_whole)
    }
}

fn space_of_nodes(state: &State) -> BTreeMap<NodeId, Space> {
    state
        .nodes
        .keys()
        .map(|node| (*node, state.space_on(*node)))
        .collect()
}

/// Returns the nodes that would have the replicas of a group if only these counted.
pub(crate) fn replica_nodes_among(
    state: &State,
    group: &DiskGroup,
    nodes: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    replica_nodes(
        state,
        group,
        &mut Choice {
            present: nodes,
            reachable: nodes,
            used: space_of_nodes(state),
        },
    )
}

fn replica_nodes(state: &State, group: &DiskGroup, choice: &mut Choice<'_>) -> BTreeSet<NodeId> {
    let existing = state.replicas_of(group);
    let wanted = usize::from(group.replicas);
    let mut ranked: Vec<NodeId> = existing
        .keys()
        .copied()
        .filter(|node| choice.present.contains(node) && has_hardware_for(state, group, *node))
        .collect();
    let has_first_disk = |node| {
        state
            .replica(group.disks[0].id, node)
            .is_some_and(Replica::is_whole)
    };
    ranked.sort_by_key(|node| {
        (
            !existing[node].is_whole(),
            !has_first_disk(*node),
            !choice.reachable.contains(node),
            existing[node].is_behind(),
        )
    });
    let mut chosen: BTreeSet<NodeId> = ranked.into_iter().take(wanted).collect();

    while chosen.len() < wanted {
        let pairs = |node: NodeId| {
            state.pairs_in_zones(chosen.iter().copied().chain(group.node).chain([node]))
        };
        let needs = state.space_of_group(group);
        let fitting = choice.used.iter().filter(|(node, used)| {
            let is_new = Some(**node) != group.node && !chosen.contains(node);
            is_new
                && state.check_pools(&state.nodes[*node], used, &needs).is_ok()
                && choice.reachable.contains(node)
                && may_copy_to(state, group, **node)
        });
        let rank = |(node, used): (&NodeId, &Space)| {
            let free_mib = state.free_mib_for(&state.nodes[node], used, &needs);
            (
                pairs(*node),
                fallbacks_for(state, group, *node),
                Reverse(free_mib),
                *node,
            )
        };
        let Some((.., node)) = fitting.map(rank).min() else {
            break;
        };
        choice.used.entry(node).or_default().add_all(&needs);
        chosen.insert(node);
    }

    let is_whole = |node: &NodeId| existing.get(node).is_some_and(|replica| replica.is_whole());
    if chosen.len() < wanted || !chosen.iter().all(is_whole) {
        chosen.extend(existing.keys());
    }
    chosen.extend(group.destination);
    chosen
}

fn fallbacks_for(state: &State, group: &DiskGroup, node: NodeId) -> Fallbacks {
    match state.vm_with_disk(group.id) {
        Some(vm) => state.fallbacks_on(node, &state.definition(vm)),
        None => Fallbacks::default(),
    }
}

/// Returns false if a host has reported that it cannot run a group's VM, or any VM, or if it lacks a pool.
fn has_hardware_for(state: &State, group: &DiskGroup, node: NodeId) -> bool {
    match state.vm_with_disk(group.id) {
        Some(vm) => state
            .missing_hardware(node, vm, &state.definition(vm))
            .is_empty(),
        None => {
            let pool = state.pool_of_disk(group.id).unwrap_or_default();
            !state.host_lacks(node, HostFeature::Guests)
                && state.missing_pool(node, &pool).is_none()
        }
    }
}

/// Returns true if a node can run a group's VM, and has its image or can get it.
fn may_copy_to(state: &State, group: &DiskGroup, node: NodeId) -> bool {
    let Some((vm, node)) = state.vm_with_disk(group.id).zip(state.nodes.get(&node)) else {
        return has_hardware_for(state, group, node);
    };
    let definition = state.definition(vm);
    placement::check_labels(&definition, node).is_ok()
        && state.check_host(node.id, vm, &definition).is_ok()
        && state.image_for(node, vm, |_| true).is_ok()
}
