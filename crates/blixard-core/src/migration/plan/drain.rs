//! Plans the drain of a node. The leader derives its decisions from the plan that users see.

use std::collections::BTreeSet;

use super::target::{
    Loads, MigrationKind, MigrationMode, Obstacle, PlannedMigration, best_target, move_mode,
};
use crate::disk::DiskGroup;
use crate::image::Image;
use crate::migration::record::{Drain, Migration, MigrationChange};
use crate::pool::Space;
use crate::vm::Vm;
use crate::{Change, DiskId, NodeId, PointId, State, UnixMs, replica};

/// Moves that leave one node at a time. More would only share its link.
const MOVES_AT_ONCE: usize = 2;
/// Cancelled moves after which a VM stays. If cold moves are allowed, the last attempt is one.
pub(crate) const ATTEMPTS_MAX: u8 = 3;

/// Line of a plan, with the change that begins it.
type Line = (PlannedMigration, Option<Change>);

impl State {
    /// Returns what has to leave a node, as far as it is still there. `open` has the nodes that answer.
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
        for (node, drain) in self
            .moves
            .cordons
            .iter()
            .filter_map(|(node, it)| Some((*node, it.drain.as_ref()?)))
        {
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
                    .take(MOVES_AT_ONCE.saturating_sub(active)),
            );
            changes.extend(others.into_iter().filter_map(|(_, change)| change));
        }
        changes
    }
}

fn drain_lines(
    state: &State,
    node: NodeId,
    drain: &Drain,
    open: &BTreeSet<NodeId>,
    now: UnixMs,
) -> Vec<Line> {
    let mut vms: Vec<&Vm> = state.vms_on(node).collect();
    let is_detached = |group: &DiskGroup| group.vm().is_none();
    let volumes: Vec<DiskGroup> = state.groups_on(node).filter(is_detached).collect();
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
    for migration in state
        .moves
        .active
        .iter()
        .filter(|(_, it)| it.from.node == node && it.is_committed())
    {
        lines.extend(
            state
                .vms
                .get(migration.0)
                .map(|vm| (active_line(vm, migration.1), None)),
        );
    }
    lines.extend(
        volumes
            .iter()
            .map(|volume| volume_line(state, node, volume, &mut loads, open)),
    );

    let is_last = |image: &&Image| {
        image.holders.contains(&node)
            && image
                .holders
                .iter()
                .all(|it| *it == node || state.moves.drain_of(*it).is_some())
    };
    lines.extend(
        state
            .images
            .values()
            .filter(is_last)
            .map(|image| image_line(state, node, image, open)),
    );
    lines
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

    let plan = |is_cold| {
        let mode = move_mode(state, vm, is_cold)?;
        Ok((best_target(state, vm, mode, loads, open, None)?, mode))
    };
    let planned: Result<_, Obstacle> = match drain.failures.get(&vm.id) {
        Some((ATTEMPTS_MAX.., reason)) => Err(Obstacle::lasting(format!(
            "its move was cancelled: {reason}"
        ))),
        Some((failures, _)) if drain.allows_cold && failures + 1 == ATTEMPTS_MAX => plan(true),
        _ => plan(false).or_else(|it: Obstacle| {
            if drain.allows_cold && !it.is_passing {
                plan(true)
            } else {
                Err(it)
            }
        }),
    };

    let change = planned.as_ref().ok().map(|(to, mode)| {
        loads
            .entry(*to)
            .and_modify(|load| load.add_moving(state, vm, *to));
        let facts = format!("{} {} {}", vm.id, at.epoch, now.0);
        let mut id = PointId([0; 8]);
        blake3::Hasher::new()
            .update(facts.as_bytes())
            .finalize_xof()
            .fill(&mut id.0);
        Change::Move(MigrationChange::Begin(
            vm.id,
            Migration::new(id, at, *to, *mode == MigrationMode::Live),
        ))
    });
    Some((PlannedMigration::of_vm(vm, at.node, planned), change))
}

fn volume_line(
    state: &State,
    node: NodeId,
    volume: &DiskGroup,
    loads: &mut Loads<'_>,
    open: &BTreeSet<NodeId>,
) -> Line {
    let line = |to| PlannedMigration::new(MigrationKind::Volume, volume.name.as_str(), node, to);
    // A volume goes to the node of its VM. An order to send it elsewhere would have no effect, and be repeated.
    let awaited_on = state.node_awaiting(&state.storage.volumes[&volume.id]);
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

    let space = state.space_of_group(volume);
    let space_for = |to| match state
        .replica(volume.id, to)
        .is_some_and(|it| it.is_wanted())
    {
        true => Space::default(),
        false => space.clone(),
    };
    let rank = |to: &NodeId| {
        let member = state.nodes.get(to)?;
        let used = &loads.get(to)?.space;
        let needs = space_for(*to);
        state.check_pools(member, used, &needs).ok()?;
        let free_mib = state.free_mib_for(member, used, &space);
        Some((needs.total_mib(), std::cmp::Reverse(free_mib), *to))
    };
    let best = takers(state, node, open)
        .iter()
        .filter_map(rank)
        .min()
        .filter(|_| open.contains(&node));
    let Some((_, _, to)) = best else {
        return (
            line(Err(Obstacle::lasting(
                "its node does not answer, or no other one has the space in its pool",
            ))),
            None,
        );
    };
    loads
        .entry(to)
        .and_modify(|load| load.space.add_all(&space_for(to)));
    (
        line(Ok(to)),
        Some(Change::Move(MigrationChange::SendVolume(volume.id, to))),
    )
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
    match takers
        .into_iter()
        .min_by_key(|to| held.get(to))
        .filter(|_| can_send)
    {
        Some(to) => (
            line(Ok(to)),
            Some(Change::WantCopy {
                image: image.id,
                node: to,
            }),
        ),
        None => (
            line(Err(Obstacle::lasting(
                "two nodes that answer and share images are needed",
            ))),
            None,
        ),
    }
}

fn replica_lines(state: &State, node: NodeId, open: &BTreeSet<NodeId>) -> Vec<PlannedMigration> {
    let here = state
        .storage
        .replicas
        .iter()
        .filter(|(_, on)| on.get(&node).is_some_and(|it| it.is_wanted()));
    let groups: BTreeSet<DiskId> = here.map(|(disk, _)| state.group_id_of(*disk)).collect();
    let groups = groups
        .into_iter()
        .filter_map(|id| state.disk_group(id))
        .filter(|it| it.node != Some(node));
    let takers = takers(state, node, open);

    let line = |group: DiskGroup| {
        let existing = state.replicas_of(&group);
        let nodes = replica::replica_nodes_among(state, &group, &takers);
        let new = nodes
            .iter()
            .copied()
            .find(|to| *to != node && !existing.get(to).is_some_and(|it| it.is_whole()));
        let to = match new {
            _ if group.node.is_none_or(|own| !open.contains(&own)) => {
                Err(Obstacle::lasting("its original does not answer"))
            }
            Some(to) => Ok(to),
            None if nodes.contains(&node) && group.destination != Some(node) => {
                Err(Obstacle::lasting(
                    "no other node can keep it: add one, lower --replicas, or leave it until this node is back",
                ))
            }
            None => Err(Obstacle::passing("it is no longer needed")),
        };
        let is_active = new.is_some_and(|to| existing.contains_key(&to));
        PlannedMigration {
            is_active,
            ..PlannedMigration::new(MigrationKind::Replica, group.name.as_str(), node, to)
        }
    };
    groups.map(line).collect()
}

/// Returns the nodes that may get what leaves a node.
fn takers(state: &State, node: NodeId, open: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    open.iter()
        .copied()
        .filter(|to| *to != node && !state.moves.cordons.contains_key(to))
        .collect()
}

fn active_line(vm: &Vm, migration: &Migration) -> PlannedMigration {
    let cold = if vm.should_run() {
        MigrationMode::Cold
    } else {
        MigrationMode::Stopped
    };
    let mode = if migration.is_live {
        MigrationMode::Live
    } else {
        cold
    };
    PlannedMigration {
        is_active: true,
        ..PlannedMigration::of_vm(vm, migration.from.node, Ok((migration.to, mode)))
    }
}
