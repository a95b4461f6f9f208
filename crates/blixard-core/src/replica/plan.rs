//! Chooses the nodes that keep replicas.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::disk::{DiskGroup, Original, Replica};
use crate::host::{Fallbacks, HostFeature};
use crate::pool::Space;
use crate::state::VmSet;
use crate::{DiskId, NodeId, SITE_LABEL, State, placement};

/// Nodes as the leader sees them, and the space that is reserved on each.
struct Choice<'a> {
    present: &'a BTreeSet<NodeId>,
    reachable: &'a BTreeSet<NodeId>,
    used: BTreeMap<NodeId, Space>,
}

impl State {
    /// Returns the groups whose replicas have to change, each with all nodes that should have one.
    ///
    /// A replica counts while its node is `present`, as in [`plan_copies`](Self::plan_copies). New replicas go to
    /// `reachable` nodes: first to those in zones without a copy, then to those with KVM, then to those with the most
    /// space. With an RPO of zero, a node of the VM's site comes before one with more space. A replica on a host that
    /// cannot run its VM does not count. A surplus replica is dropped only when all replicas that stay are whole, and
    /// the group's own node is reachable and has the disks.
    pub fn plan_replicas(
        &self,
        present: &BTreeSet<NodeId>,
        reachable: &BTreeSet<NodeId>,
    ) -> Vec<(DiskId, BTreeSet<NodeId>)> {
        let ids = groups_to_examine(self);
        if ids.is_empty() {
            return Vec::new();
        }

        // A replica on a draining node does not count, so another node gets one. The old replica stays until then.
        let mut counting = present.clone();
        counting.retain(|node| self.moves.drain_of(*node).is_none());
        let mut uncordoned = reachable.clone();
        uncordoned.retain(|node| !self.moves.cordons.contains_key(node));
        let mut choice = Choice {
            present: &counting,
            reachable: &uncordoned,
            used: space_of_nodes(self),
        };

        let mut changes = Vec::new();
        for group in ids.into_iter().filter_map(|id| self.disk_group(id)) {
            if group.node.is_none() || self.promotion_of(&group).is_some() {
                continue;
            }
            let existing = self.replicas_of(&group);

            let mut nodes = replica_nodes(self, &group, &mut choice);
            let has_originals = has_originals_on(self, &group, reachable);
            for node in existing.keys() {
                if !has_originals || self.is_collected_from(&group, *node) {
                    nodes.insert(*node);
                }
            }

            // A dropped replica counts as listed: its node has to delete it before the node can get a new replica.
            let adds_none = nodes.iter().all(|node| is_listed(self, &group, *node));
            let drops_none = existing.keys().all(|node| nodes.contains(node));
            if !adds_none || !drops_none {
                changes.push((group.id, nodes));
            }
        }
        changes
    }

    /// Returns true if the whole replica on a node has a snapshot that the group's node has yet to fetch. Such a
    /// replica must not be dropped: its node would keep the files, but no longer offer them for a failover.
    pub(crate) fn is_collected_from(&self, group: &DiskGroup, node: NodeId) -> bool {
        let mut salvages = self.storage.salvages.values();
        salvages.any(|salvage| {
            Some(salvage.vm) == group.vm() && salvage.at.node == node && salvage.saved.is_some()
        }) && self.replica(group.id, node).is_some_and(Replica::is_whole)
    }
}

/// Returns the ids of the groups that have replicas, or may need some.
fn groups_to_examine(state: &State) -> BTreeSet<DiskId> {
    let mut ids = BTreeSet::new();
    for vm in state.vms_in(VmSet::Replicated) {
        if state.replicas_wanted(vm) > 0 {
            ids.insert(DiskId::of_vm(vm.id));
        }
    }
    for vm in state.moves.active.keys() {
        ids.insert(DiskId::of_vm(*vm));
    }
    for disk in state
        .storage
        .volumes
        .keys()
        .chain(state.storage.replicas.keys())
    {
        ids.insert(state.group_id_of(*disk));
    }
    ids
}

/// Returns true if the original of each disk of a group is intact, and on one of these nodes.
fn has_originals_on(state: &State, group: &DiskGroup, nodes: &BTreeSet<NodeId>) -> bool {
    group
        .disks
        .iter()
        .all(|disk| match state.original_of(disk.id) {
            Original::On(node) => nodes.contains(&node),
            _ => false,
        })
}

/// Returns true if the state lists a replica of each disk of a group on a node, even a dropped replica.
fn is_listed(state: &State, group: &DiskGroup, node: NodeId) -> bool {
    group
        .disks
        .iter()
        .all(|disk| state.replica(disk.id, node).is_some())
}

fn space_of_nodes(state: &State) -> BTreeMap<NodeId, Space> {
    state
        .nodes
        .keys()
        .map(|node| (*node, state.space_on(*node)))
        .collect()
}

/// Returns the nodes that would have the replicas of a group if only `nodes` were present and reachable.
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

/// Returns the nodes that should have a replica of a group, and reserves the space of the new replicas.
fn replica_nodes(state: &State, group: &DiskGroup, choice: &mut Choice<'_>) -> BTreeSet<NodeId> {
    let existing = state.replicas_of(group);
    let wanted = usize::from(group.replicas);

    // The best of the existing replicas stay.
    let mut ranked: Vec<NodeId> = existing
        .keys()
        .copied()
        .filter(|node| choice.present.contains(node) && has_hardware_for(state, group, *node))
        .collect();
    ranked.sort_by_key(|node| {
        let first_disk = state.replica(group.disks[0].id, *node);
        (
            !existing[node].is_whole(),
            !first_disk.is_some_and(Replica::is_whole),
            !choice.reachable.contains(node),
            existing[node].is_behind(),
        )
    });
    let mut chosen: BTreeSet<NodeId> = ranked.into_iter().take(wanted).collect();

    while chosen.len() < wanted {
        let needs = state.space_of_group(group);
        let Some(node) = best_new_node(state, group, choice, &chosen, &needs) else {
            break;
        };
        choice.used.entry(node).or_default().add_all(&needs);
        chosen.insert(node);
    }

    // No replica is dropped until enough others are whole.
    let are_whole = chosen
        .iter()
        .all(|node| existing.get(node).is_some_and(|replica| replica.is_whole()));
    if chosen.len() < wanted || !are_whole {
        chosen.extend(existing.keys());
    }
    chosen.extend(group.destination);
    chosen
}

/// Returns the best node for one more replica, beside the `chosen` nodes.
fn best_new_node(
    state: &State,
    group: &DiskGroup,
    choice: &Choice<'_>,
    chosen: &BTreeSet<NodeId>,
    needs: &Space,
) -> Option<NodeId> {
    let wanted_site = site_for_flushes(state, group, chosen);
    let mut ranks = Vec::new();
    for (&node, used) in &choice.used {
        let member = &state.nodes[&node];
        let is_new = Some(node) != group.node && !chosen.contains(&node);
        let fits = is_new
            && state.check_pools(member, used, needs).is_ok()
            && choice.reachable.contains(&node)
            && may_copy_to(state, group, node);
        if !fits {
            continue;
        }

        let with_copy = chosen.iter().copied().chain(group.node).chain([node]);
        ranks.push((
            state.pairs_in_zones(with_copy),
            fallbacks_for(state, group, node),
            wanted_site.is_some() && site_of(state, node) != wanted_site,
            Reverse(state.free_mib_for(member, used, needs)),
            node,
        ));
    }
    ranks.into_iter().min().map(|(.., node)| node)
}

/// Returns the site of a VM whose flushes wait for a replica, unless a `chosen` node is at that site already.
fn site_for_flushes<'a>(
    state: &'a State,
    group: &DiskGroup,
    chosen: &BTreeSet<NodeId>,
) -> Option<&'a String> {
    let vm = state.vm_with_disk(group.id)?;
    let site = site_of(state, group.node?)?;
    let has_near_replica = chosen
        .iter()
        .any(|node| site_of(state, *node) == Some(site));
    (state.rpo_of(vm).is_zero() && !has_near_replica).then_some(site)
}

fn site_of(state: &State, node: NodeId) -> Option<&String> {
    state.nodes.get(&node)?.labels.get(SITE_LABEL)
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
    let (Some(vm), Some(node)) = (state.vm_with_disk(group.id), state.nodes.get(&node)) else {
        return has_hardware_for(state, group, node);
    };
    let definition = state.definition(vm);
    placement::check_labels(&definition, node).is_ok()
        && state.check_host(node.id, vm, &definition).is_ok()
        && state.image_for(node, vm, |_| true).is_ok()
}
