//! Plans the drain of a node. The leader derives its decisions from the plan that users see.

use std::collections::BTreeSet;

use super::target::{
    Loads, MigrationKind, MigrationMode, Obstacle, PlannedMigration, choose_target,
};
use crate::disk::{DiskGroup, Replica};
use crate::image::Image;
use crate::migration::record::{Drain, Migration, MigrationChange};
use crate::pool::Space;
use crate::vm::Vm;
use crate::{Change, NodeId, PointId, State, UnixMs, VmId, replica};

/// Migrations that leave one node at a time. More would only share its link.
const MIGRATIONS_AT_ONCE: usize = 2;
/// Number of cancelled migrations after which a drain gives up on a VM. If the drain allows cold migrations, the last
/// attempt is cold.
pub(crate) const ATTEMPTS_MAX: u8 = 3;

/// Line of a plan, with the change that begins it.
type Line = (PlannedMigration, Option<Change>);

impl State {
    /// Returns the VMs, volumes, images and replicas that still have to leave a node. `open` has the nodes that answer.
    pub fn plan_drain(
        &self,
        node: NodeId,
        allows_cold: bool,
        open: &BTreeSet<NodeId>,
    ) -> Vec<PlannedMigration> {
        let drain = Drain {
            allows_cold,
            ..self.moves.drain_of(node).cloned().unwrap_or_default()
        };
        let lines = drain_lines(self, node, &drain, open, UnixMs(0));
        lines
            .into_iter()
            .map(|(line, _)| line)
            .chain(replica_lines(self, node, open))
            .collect()
    }

    /// Returns the next decisions of the leader for all drains. [`plan_replicas`](Self::plan_replicas) moves replicas.
    pub fn plan_drains(&self, open: &BTreeSet<NodeId>, now: UnixMs) -> Vec<Change> {
        let mut changes = Vec::new();
        for (&node, cordon) in &self.moves.cordons {
            let Some(drain) = &cordon.drain else {
                continue;
            };
            let active = self
                .moves
                .active
                .values()
                .filter(|migration| migration.from.node == node)
                .count();
            let lines = drain_lines(self, node, drain, open, now)
                .into_iter()
                .filter(|(line, _)| !line.is_active);
            let (vms, others): (Vec<Line>, _) =
                lines.partition(|(line, _)| line.kind == MigrationKind::Vm);
            changes.extend(
                vms.into_iter()
                    .filter_map(|(_, change)| change)
                    .take(MIGRATIONS_AT_ONCE.saturating_sub(active)),
            );
            changes.extend(others.into_iter().filter_map(|(_, change)| change));
        }
        changes
    }
}

/// Returns the lines for the VMs, the volumes without a VM, and the images of which a node has the last copy.
fn drain_lines(
    state: &State,
    node: NodeId,
    drain: &Drain,
    open: &BTreeSet<NodeId>,
    now: UnixMs,
) -> Vec<Line> {
    let mut vms: Vec<&Vm> = state.vms_on(node).collect();
    let volumes: Vec<DiskGroup> = state
        .groups_on(node)
        .filter(|group| group.vm().is_none())
        .collect();
    let mut loads = if vms.is_empty() && volumes.is_empty() {
        Loads::new()
    } else {
        state.loads(None)
    };

    // Large VMs come first, while other nodes have the most room.
    vms.sort_by_key(|vm| (std::cmp::Reverse(vm.reserved().memory_mib), &vm.name));
    let mut lines: Vec<Line> = vms
        .into_iter()
        .filter_map(|vm| vm_line(state, vm, drain, &mut loads, open, now))
        .collect();

    // These VMs are placed elsewhere already, but their migrations have yet to end.
    for (id, migration) in &state.moves.active {
        if migration.from.node == node
            && migration.is_committed()
            && let Some(vm) = state.vms.get(id)
        {
            lines.push((active_line(vm, migration), None));
        }
    }
    for volume in &volumes {
        lines.push(volume_line(state, node, volume, &mut loads, open));
    }
    for image in state.images.values() {
        if is_last_holder(state, node, image) {
            lines.push(image_line(state, node, image, open));
        }
    }
    lines
}

/// Returns true if a node has an image, and all other holders are being drained.
fn is_last_holder(state: &State, node: NodeId, image: &Image) -> bool {
    let mut others = image.holders.iter().filter(|holder| **holder != node);
    image.holders.contains(&node) && others.all(|holder| state.moves.drain_of(*holder).is_some())
}

fn vm_line<'a>(
    state: &'a State,
    vm: &Vm,
    drain: &Drain,
    loads: &mut Loads<'a>,
    open: &BTreeSet<NodeId>,
    now: UnixMs,
) -> Option<Line> {
    let at = vm.placement?;
    if let Some(migration) = state
        .moves
        .active
        .get(&vm.id)
        .filter(|migration| migration.from == at)
    {
        return Some((active_line(vm, migration), None));
    }

    let target = target_in_drain(state, vm, drain, loads, open);
    let mut change = None;
    if let Ok((to, mode)) = target {
        if let Some(load) = loads.get_mut(&to) {
            load.add_arriving(state, vm, to);
        }
        let id = migration_id(vm.id, at.epoch, now);
        let migration = Migration::new(id, at, to, mode == MigrationMode::Live);
        change = Some(Change::Move(MigrationChange::Begin(vm.id, migration)));
    }
    Some((PlannedMigration::of_vm(vm, at.node, target), change))
}

/// Chooses the node and the mode for a VM. A drain that allows cold migrations uses one as the last resort.
fn target_in_drain(
    state: &State,
    vm: &Vm,
    drain: &Drain,
    loads: &Loads<'_>,
    open: &BTreeSet<NodeId>,
) -> Result<(NodeId, MigrationMode), Obstacle> {
    if let Some((failures, reason)) = drain.failures.get(&vm.id) {
        if *failures >= ATTEMPTS_MAX {
            return Err(Obstacle::lasting(format!(
                "its move was cancelled: {reason}"
            )));
        }
        if drain.allows_cold && failures + 1 == ATTEMPTS_MAX {
            return choose_target(state, vm, true, loads, open);
        }
    }

    match choose_target(state, vm, false, loads, open) {
        Err(obstacle) if drain.allows_cold && !obstacle.is_passing => {
            choose_target(state, vm, true, loads, open)
        }
        target => target,
    }
}

/// Derives the id of a migration from a hash, because the core has no randomness.
fn migration_id(vm: VmId, epoch: u64, now: UnixMs) -> PointId {
    let facts = format!("{vm} {epoch} {}", now.0);
    let mut id = PointId([0; 8]);
    blake3::Hasher::new()
        .update(facts.as_bytes())
        .finalize_xof()
        .fill(&mut id.0);
    id
}

fn volume_line(
    state: &State,
    node: NodeId,
    volume: &DiskGroup,
    loads: &mut Loads<'_>,
    open: &BTreeSet<NodeId>,
) -> Line {
    let line = |to| PlannedMigration::new(MigrationKind::Volume, volume.name.as_str(), node, to);
    // A volume that a VM lists goes to the node of that VM. A command to send it elsewhere would have no effect, so the
    // leader would repeat the command forever.
    let awaited_on = state.node_of_listing_vm(&state.storage.volumes[&volume.id]);
    if let Some(to) = awaited_on.filter(|to| !open.contains(to)) {
        let reason = format!("its VM is on node {to}, which does not answer");
        return (line(Err(Obstacle::lasting(reason))), None);
    }
    let chosen = volume
        .destination
        .filter(|to| open.contains(to) && state.moves.drain_of(*to).is_none());
    if let Some(to) = awaited_on.or(chosen) {
        return (
            PlannedMigration {
                is_active: true,
                ..line(Ok(to))
            },
            None,
        );
    }

    let to = match best_node_for_volume(state, node, volume, loads, open) {
        Some(to) if open.contains(&node) => to,
        _ => {
            let reason = "its node does not answer, or no other one has the space in its pool";
            return (line(Err(Obstacle::lasting(reason))), None);
        }
    };
    if let Some(load) = loads.get_mut(&to) {
        load.space.add_all(&space_to_send(state, volume, to));
    }
    let change = Change::Move(MigrationChange::SendVolume(volume.id, to));
    (line(Ok(to)), Some(change))
}

/// Returns the node that has to copy the least of a volume, and of those the one with the most free space.
fn best_node_for_volume(
    state: &State,
    from: NodeId,
    volume: &DiskGroup,
    loads: &Loads<'_>,
    open: &BTreeSet<NodeId>,
) -> Option<NodeId> {
    let space = state.space_of_group(volume);
    let mut ranks = Vec::new();
    for to in takers(state, from, open) {
        let (Some(member), Some(load)) = (state.nodes.get(&to), loads.get(&to)) else {
            continue;
        };
        let needs = space_to_send(state, volume, to);
        if state.check_pools(member, &load.space, &needs).is_ok() {
            let free_mib = state.free_mib_for(member, &load.space, &space);
            ranks.push((needs.total_mib(), std::cmp::Reverse(free_mib), to));
        }
    }
    ranks.into_iter().min().map(|(.., to)| to)
}

/// Returns the further space that a volume needs on a node. A replica there has reserved the space already.
fn space_to_send(state: &State, volume: &DiskGroup, to: NodeId) -> Space {
    if state.replica(volume.id, to).is_some_and(Replica::is_wanted) {
        return Space::default();
    }
    state.space_of_group(volume)
}

fn image_line(state: &State, node: NodeId, image: &Image, open: &BTreeSet<NodeId>) -> Line {
    let line = |to| PlannedMigration::new(MigrationKind::Image, image.name.as_str(), node, to);
    let takers = state.sharing_nodes(&takers(state, node, open));
    if let Some(to) = image.wanted.intersection(&takers).next() {
        return (
            PlannedMigration {
                is_active: true,
                ..line(Ok(*to))
            },
            None,
        );
    }

    let held = state.held_bytes();
    let can_send = !image.holders.is_disjoint(&state.sharing_nodes(open));
    match takers.into_iter().min_by_key(|to| held.get(to)) {
        Some(to) if can_send => {
            let change = Change::WantCopy {
                image: image.id,
                node: to,
            };
            (line(Ok(to)), Some(change))
        }
        _ => {
            let reason = "two nodes that answer and share images are needed";
            (line(Err(Obstacle::lasting(reason))), None)
        }
    }
}

fn replica_lines(state: &State, node: NodeId, open: &BTreeSet<NodeId>) -> Vec<PlannedMigration> {
    let mut groups = BTreeSet::new();
    for (disk, replicas) in &state.storage.replicas {
        if replicas
            .get(&node)
            .is_some_and(|replica| replica.is_wanted())
        {
            groups.insert(state.group_id_of(*disk));
        }
    }

    groups
        .into_iter()
        .filter_map(|id| state.disk_group(id))
        .filter(|group| group.node != Some(node))
        .map(|group| replica_line(state, node, &group, open))
        .collect()
}

fn replica_line(
    state: &State,
    node: NodeId,
    group: &DiskGroup,
    open: &BTreeSet<NodeId>,
) -> PlannedMigration {
    let existing = state.replicas_of(group);
    let nodes = replica::replica_nodes_among(state, group, &takers(state, node, open));
    let new = nodes
        .iter()
        .copied()
        .find(|to| *to != node && !existing.get(to).is_some_and(|replica| replica.is_whole()));

    let to = match new {
        _ if group.node.is_none_or(|own| !open.contains(&own)) => {
            Err(Obstacle::lasting("its original does not answer"))
        }
        Some(to) => Ok(to),
        None if nodes.contains(&node) && group.destination != Some(node) => Err(Obstacle::lasting(
            "no other node can keep it: add one, lower --replicas, or leave it until this node is back",
        )),
        None => Err(Obstacle::passing("it is no longer needed")),
    };
    let is_active = new.is_some_and(|to| existing.contains_key(&to));
    PlannedMigration {
        is_active,
        ..PlannedMigration::new(MigrationKind::Replica, group.name.as_str(), node, to)
    }
}

/// Returns the nodes that may get what leaves a node.
fn takers(state: &State, node: NodeId, open: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    open.iter()
        .copied()
        .filter(|to| *to != node && !state.moves.cordons.contains_key(to))
        .collect()
}

fn active_line(vm: &Vm, migration: &Migration) -> PlannedMigration {
    let mode = if migration.is_live {
        MigrationMode::Live
    } else if vm.should_run() {
        MigrationMode::Cold
    } else {
        MigrationMode::Stopped
    };
    PlannedMigration {
        is_active: true,
        ..PlannedMigration::of_vm(vm, migration.from.node, Ok((migration.to, mode)))
    }
}
