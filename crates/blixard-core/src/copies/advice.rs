//! Tells users how to get a disk back that is out of reach, and names the pools that are in the way.

use std::collections::BTreeSet;

use super::history::has_lost_its_point;
use super::last_copies::{failure_of_pool, nodes_with_copy, nodes_with_copy_at_hand};
use crate::disk::{DiskGroup, GroupName, Original};
use crate::{DiskId, NodeId, PoolName, State, VmId};

const KEEP_OLD_VOLUME: &str =
    "to keep its old content, attach it to a VM, and run `blixard vm recover VM --from disk`";

impl GroupName {
    /// Returns the command with this verb for the VM or volume.
    pub fn command(&self, verb: &str) -> String {
        let kind = if self.vm().is_some() { "vm" } else { "volume" };
        format!("`blixard {kind} {verb} {}`", self.as_str())
    }
}

pub(crate) fn advice_on_trash(name: &GroupName) -> String {
    let name = name.as_str();
    format!("the trash may have a copy: run `blixard trash restore {name}`")
}

impl State {
    /// Returns the VMs and volumes that have a [way to recover](Self::way_to_recover), each with that way.
    pub fn ways_to_recover(&self, reachable: &BTreeSet<NodeId>) -> Vec<(GroupName, String)> {
        let of_replicas = self
            .storage
            .replicas
            .keys()
            .map(|disk| self.group_id_of(*disk));
        let of_salvages = self
            .storage
            .salvages
            .values()
            .map(|salvage| DiskId::of_vm(salvage.vm));
        let mut groups: BTreeSet<DiskId> = of_replicas.chain(of_salvages).collect();
        if self.has_stamps() {
            // A VM may have backups, or nothing at all.
            groups.extend(self.disks.keys());
        }
        groups
            .into_iter()
            .filter_map(|id| Some((self.name_of_disk(id)?, self.way_to_recover(id, reachable)?)))
            .collect()
    }

    /// Returns the next step for a group with a disk that no `reachable` node has.
    pub fn way_to_recover(&self, id: DiskId, reachable: &BTreeSet<NodeId>) -> Option<String> {
        if self.has_stamps()
            && let Some(vm) = self.vm_with_disk(id)
            && let Some(advice) = self.advice_on_vm(vm, reachable)
        {
            return Some(advice);
        }
        let Some(group) = self.group_for_failover(id) else {
            return way_to_awaited_volume(self, id.owning_vm(), reachable);
        };
        if let Some(advice) = way_past_former_vm(self, &group) {
            return Some(advice);
        }
        let first = group.disks[0].id;
        let obstacle = obstacle_of_promotion(self, &group);

        match self.original_of(first) {
            // The first disk is at hand, so only a volume can be the problem.
            Original::On(node) | Original::Promoting(node)
                if reachable.contains(&node)
                    && failure_of_pool(self, node, first).is_none()
                    && !has_lost_its_point(self, first, node)
                    && obstacle.is_none() =>
            {
                return way_past_failed_volume(self, &group, node, reachable)
                    .or_else(|| way_to_awaited_volume(self, group.vm()?, reachable));
            }
            Original::Deleted => return None,
            _ => {}
        }

        // The best way is a copy that works now, and the next best a copy that needs a repair.
        let mut copies = nodes_with_copy(self, first);
        copies.retain(|node| Some(*node) != group.node);
        let command = group.name.command("failover");
        let at_hand = nodes_with_copy_at_hand(self, first, reachable);
        if let Some(node) = copies.intersection(&at_hand).next() {
            return Some(format!("{command} continues from the copy on node {node}"));
        }
        if let Some(node) = copies.first() {
            let mut advice = match self.obstacle_of_offer(*node, first) {
                Some(failure) => format!("node {node} has a copy, but {failure}"),
                None => format!("node {node} has a copy: start it, then run {command}"),
            };
            if group.vm().is_none()
                && let Some(other_ways) = way_to_doubtful_volume(self, &group, reachable)
            {
                advice += &format!("; {other_ways}");
            }
            return Some(advice);
        }
        if let Some(obstacle) = obstacle {
            return Some(format!(
                "its failover waits for another disk, and {obstacle}: repair that, or give the pool up with `blixard \
                 pool remove --force`"
            ));
        }

        let Some(vm) = group.vm() else {
            return way_to_doubtful_volume(self, &group, reachable);
        };
        if !self.may_have_copy_in_trash(vm) || self.points_of(vm).is_restoring() {
            return None;
        }
        Some(advice_on_trash(&group.name))
    }
}

/// Returns the next step for a detached volume that waits for the failover of its former VM, if that failover cannot end.
fn way_past_former_vm(state: &State, group: &DiskGroup) -> Option<String> {
    if group.vm().is_some() {
        return None;
    }
    let promotion = state.promotion_of(group)?;
    let node = promotion.node;
    let promotions = state.storage.promotions.iter();
    let vm = promotions
        .filter(|(disk, other)| **other == promotion && has_lost_its_point(state, **disk, node))
        .find_map(|(disk, _)| state.vm_with_disk(*disk))?;
    let name = &vm.name;
    Some(format!(
        "its failover waits for VM {name}, whose copy on node {node} has returned incomplete with its pool: run \
         `blixard vm recover {name}`"
    ))
}

/// Returns the next step for a volume without a VM of which no whole replica is within reach.
fn way_to_doubtful_volume(
    state: &State,
    group: &DiskGroup,
    reachable: &BTreeSet<NodeId>,
) -> Option<String> {
    let mut ways = Vec::new();
    let mut replicas = state.replicas_of(group).into_iter();
    if let Some((node, _)) =
        replicas.find(|(node, replica)| replica.is_wanted() && reachable.contains(node))
    {
        let command = group.name.command("failover");
        ways.push(format!("{command} looks for a copy on node {node}"));
    }

    let is_readable = group.node.is_some_and(|node| {
        reachable.contains(&node) && failure_of_pool(state, node, group.id).is_none()
    });
    if state.is_outdated(group.id) && is_readable {
        let mut way = KEEP_OLD_VOLUME.to_owned();
        if state.storage.volumes.get(&group.id)?.vm.is_some() {
            way += &format!(", after {}", group.name.command("detach"));
        }
        ways.push(way);
    }

    if !state.has_stamps() || ways.is_empty() {
        return None;
    }
    Some(ways.join("; "))
}

/// Returns the failure of a pool that holds up the promotion of a group, if the disk in that pool has left the group
/// since the promotion began, as a detached volume has.
pub(super) fn obstacle_of_promotion(state: &State, group: &DiskGroup) -> Option<String> {
    let promotion = state.promotion_of(group)?;
    let promotions = state.storage.promotions.iter();
    promotions
        .filter(|(_, other)| **other == promotion)
        .filter(|(disk, _)| group.disks.iter().all(|own| own.id != **disk))
        .find_map(|(disk, _)| failure_of_pool(state, promotion.node, *disk))
}

/// Returns the next step for a VM whose node can read its own disk, and has one of its volumes in a failed pool.
fn way_past_failed_volume(
    state: &State,
    group: &DiskGroup,
    node: NodeId,
    reachable: &BTreeSet<NodeId>,
) -> Option<String> {
    let (name, failure) = group.disks.iter().find_map(|disk| {
        let failure = failure_of_pool(state, node, disk.id)?;
        Some((state.name_of_disk(disk.id)?, failure))
    })?;
    let cause = format!("{name} is on node {node}, where {failure}");

    let mut others = reachable.clone();
    others.remove(&node);
    for disk in &group.disks {
        others = nodes_with_copy_at_hand(state, disk.id, &others);
    }
    Some(match others.first() {
        Some(other) => format!(
            "{cause}: {} continues from the copy on node {other}",
            group.name.command("failover")
        ),
        None => format!(
            "{cause}: repair that, or go on without it after {}",
            name.command("detach")
        ),
    })
}

/// Returns the next step for a VM that waits for a volume, if a node that is not `reachable` or a pool is the cause.
pub(super) fn way_to_awaited_volume(
    state: &State,
    vm: VmId,
    reachable: &BTreeSet<NodeId>,
) -> Option<String> {
    let volume = state.awaited_volume(vm)?;
    let name = &volume.definition.name;
    let (id, _) = state.volume_named(name).ok()?;
    let node = volume.node?;
    let detach = format!("go on with `blixard volume detach {name}`");

    let cause = if reachable.contains(&node) {
        let obstacle = state.pools.obstacle_of_copy(node, id);
        let obstacle = obstacle.or_else(|| obstacle_of_promotion(state, &state.disk_group(id)?));
        obstacle.map(|obstacle| format!("where {obstacle}: repair that"))
    } else {
        Some("which does not answer: start that node".to_owned())
    };
    if let Some(cause) = cause
        && volume.is_made
    {
        return Some(format!(
            "volume {name} is on node {node}, {cause}, run `blixard volume failover {name}`, or {detach}"
        ));
    }

    let to = state.node_of_listing_vm(volume)?;
    let obstacle = obstacle_of_arrival(state, to, id)?;
    Some(format!(
        "volume {name} cannot get to node {to}, where {obstacle}: repair that, or {detach}"
    ))
}

/// Returns the reason why a node has no pool to which it can write its copy of a disk. A lost copy is made anew.
fn obstacle_of_arrival(state: &State, node: NodeId, disk: DiskId) -> Option<String> {
    if state
        .pools
        .location(node, disk)
        .is_some_and(|location| !location.is_lost)
    {
        return state.pools.obstacle_of_copy(node, disk);
    }
    obstacle_of_pool(state, node, &state.pool_of_disk(disk)?)
}

/// Returns the reason why a node cannot write a new file to a pool.
pub(super) fn obstacle_of_pool(state: &State, node: NodeId, name: &PoolName) -> Option<String> {
    if name.is_default() {
        return None;
    }
    match state.pools.get(node, name) {
        Some(pool) => pool.obstacle(),
        None => Some(format!("pool {name} is missing")),
    }
}
