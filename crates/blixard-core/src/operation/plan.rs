//! Decisions of the leader about operations: the steps that depend on time, or on the nodes that answer.

use std::collections::BTreeSet;

use super::record::{Operation, OperationChange, OperationFailure, OperationSteps, Rebalance};
use crate::limits::{REBALANCE_MOVES_MAX, listed};
use crate::migration::{Migration, MigrationMode, Obstacle, PlannedMigration};
use crate::vm::Vm;
use crate::{Change, ErrorCode, NodeId, OperationId, PointId, State, UnixMs};

/// Time for which a rebalancing waits for a move that cannot begin. It outlasts an election and the restart of a node.
const MOVE_WAIT_MS_MAX: u64 = 60_000;

impl State {
    /// Returns the next decisions for all operations. `open` has the nodes that answer now, and `steady` also those
    /// that have been silent only for a moment.
    pub fn plan_operations(
        &self,
        open: &BTreeSet<NodeId>,
        steady: &BTreeSet<NodeId>,
        now: UnixMs,
    ) -> Vec<Change> {
        let mut changes = Vec::new();
        for operation in self.operations.running() {
            let change = match &operation.task {
                _ if operation.is_overdue(now) => Some(OperationChange::Expire),
                OperationSteps::Restore(_) | OperationSteps::Download(_) => {
                    plan_import(self, operation, open, steady)
                }
                // The client drives the import of a VM.
                OperationSteps::VmImport(_) => None,
                OperationSteps::Drain(node) => plan_end_of_drain(self, *node, open),
                OperationSteps::Rebalance(rebalance) => {
                    plan_next_move(self, operation, rebalance, open, now)
                }
                // Their nodes report what they have done.
                OperationSteps::Job(..)
                | OperationSteps::Migration(_)
                | OperationSteps::Detach(_) => None,
            };
            changes.extend(change.map(|change| Change::Operation(operation.id, change)));
        }
        changes
    }

    /// Returns the rebalancing that carries out a plan.
    pub fn rebalance_for(&self, plan: &[PlannedMigration], pace_ms: u64) -> Rebalance {
        let mut remaining = std::collections::VecDeque::new();
        let mut staying = Vec::new();
        for line in plan {
            let vm = line.name.parse().ok().and_then(|name| self.vm_named(&name));
            match (vm, line.to) {
                (Some(vm), Some(to)) if remaining.len() < REBALANCE_MOVES_MAX => {
                    remaining.push_back((vm.id, to));
                }
                _ => staying.push(&line.name),
            }
        }
        Rebalance {
            total: remaining.len(),
            remaining,
            current: None,
            pace_ms,
            due_at: UnixMs(0),
            staying: Some(listed(staying.into_iter())).filter(|names| !names.is_empty()),
        }
    }

    /// Returns the reason why the next move of a rebalancing cannot begin.
    pub fn rebalance_obstacle(
        &self,
        rebalance: &Rebalance,
        open: &BTreeSet<NodeId>,
    ) -> Option<String> {
        let (vm, to) = next_to_move(self, rebalance)?;
        let obstacle = self.plan_move(vm, Some(to), false, open, None).err()?;
        Some(cannot_move(vm, &obstacle))
    }
}

/// Finds another node for an import whose node is lost, or holds no images.
fn plan_import(
    state: &State,
    operation: &Operation,
    open: &BTreeSet<NodeId>,
    steady: &BTreeSet<NodeId>,
) -> Option<OperationChange> {
    let node = &operation.importing_node()?;
    let holds_images = |id: &NodeId| state.nodes.get(id).is_some_and(|node| !node.is_witness());
    if steady.contains(node) && holds_images(node) {
        return None;
    }
    if matches!(&operation.task, OperationSteps::Download(it) if it.has_secret) {
        let reason = format!(
            "node {node} does not answer, and no other node has the secret of the URL: begin again"
        );
        let failure = OperationFailure::new(ErrorCode::DownloadFailed, reason);
        return Some(OperationChange::End(Some(failure)));
    }
    let mut others = open.iter().copied();
    let other = others.find(|other| other != node && holds_images(other))?;
    Some(OperationChange::Assign(other))
}

fn plan_end_of_drain(
    state: &State,
    node: NodeId,
    open: &BTreeSet<NodeId>,
) -> Option<OperationChange> {
    if state.count_vms_on(node) > 0 || !state.plan_drain(node, false, open).is_empty() {
        return None;
    }
    Some(OperationChange::End(None))
}

/// Returns the first remaining move whose VM still has to move.
fn next_to_move<'a>(state: &'a State, rebalance: &Rebalance) -> Option<(&'a Vm, NodeId)> {
    rebalance.remaining.iter().find_map(|(id, to)| {
        let vm = state.vms.get(id)?;
        let has_to_move = !vm.desired.deleting && vm.placement?.node != *to;
        has_to_move.then_some((vm, *to))
    })
}

fn plan_next_move(
    state: &State,
    operation: &Operation,
    rebalance: &Rebalance,
    open: &BTreeSet<NodeId>,
    now: UnixMs,
) -> Option<OperationChange> {
    if rebalance.current.is_some() {
        return None;
    }
    let Some((vm, to)) = next_to_move(state, rebalance) else {
        let broken = |names| {
            let reason = format!(
                "placement rules are still broken by {names}: see `blixard cluster rebalance --dry-run`"
            );
            OperationFailure::new(ErrorCode::DoesNotFit, reason)
        };
        return Some(OperationChange::End(rebalance.staying.as_ref().map(broken)));
    };
    if now < rebalance.due_at {
        return None;
    }

    match state.plan_move(vm, Some(to), false, open, None) {
        Ok((to, mode)) => {
            let id = move_id(operation.id, vm);
            let migration = Migration::new(id, vm.placement?, to, mode == MigrationMode::Live);
            Some(OperationChange::Move(vm.id, migration))
        }
        Err(_) if now.since_ms(rebalance.due_at) <= MOVE_WAIT_MS_MAX => None,
        Err(obstacle) => {
            let reason = cannot_move(vm, &obstacle);
            let failure = OperationFailure::new(ErrorCode::Conflict, reason);
            Some(OperationChange::End(Some(failure)))
        }
    }
}

fn cannot_move(vm: &Vm, obstacle: &Obstacle) -> String {
    format!("VM {} cannot move: {}", vm.name, obstacle.reason)
}

/// Derives the id of a move. A rebalancing moves each VM at most once.
fn move_id(rebalancing: OperationId, vm: &Vm) -> PointId {
    let mut id = PointId([0; 8]);
    let mut hasher = blake3::Hasher::new();
    hasher.update(&rebalancing.0).update(&vm.id.0);
    hasher.finalize_xof().fill(&mut id.0);
    id
}
