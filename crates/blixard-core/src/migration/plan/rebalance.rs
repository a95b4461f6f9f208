//! Plans few moves that restore placement rules and even out the load. No guest reboots for it, and each VM moves at
//! most once.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::target::{Loads, MigrationMode, PlannedMigration, best_target, check_target, move_mode};
use crate::placement::{self, Load};
use crate::vm::{Strategy, Vm};
use crate::{NodeId, State, VmId};

/// Difference between the shares of two nodes below which they count as even, in millionths.
const EVEN_WITHIN_PPM: u64 = 100_000;
const PPM_PER_PERCENT: u64 = 10_000;
/// Moves of one plan that even out the load.
const MOVES_MAX: usize = 100;

/// Plan in the making, with the loads after its moves.
struct Rebalancing<'a> {
    state: &'a State,
    open: &'a BTreeSet<NodeId>,
    loads: Loads<'a>,
    moved: BTreeSet<VmId>,
    lines: Vec<PlannedMigration>,
}

impl State {
    /// Returns the moves in the order in which they have to be made, and the VMs that break a rule and cannot move.
    pub fn plan_rebalancing(&self, open: &BTreeSet<NodeId>) -> Vec<PlannedMigration> {
        let moved = self.moves.active.keys().copied().collect();
        let mut plan = Rebalancing {
            state: self,
            open,
            loads: self.loads(None),
            moved,
            lines: Vec::new(),
        };
        let mut vms: Vec<&Vm> = self.vms.values().collect();
        vms.sort_by_key(|vm| (vm.reserved().memory_mib, &vm.name));
        vms.iter().for_each(|vm| plan.restore_rules(vm));

        // A node of which no VM can move stays as it is.
        let mut nodes: Vec<NodeId> = self
            .nodes
            .keys()
            .copied()
            .filter(|node| open.contains(node))
            .collect();
        let limit = plan.lines.len() + MOVES_MAX;
        while let Some(fullest) = nodes
            .iter()
            .copied()
            .max_by_key(|node| (plan.share(*node), Reverse(*node)))
        {
            if plan.lines.len() >= limit || !plan.relieve(fullest, &vms) {
                nodes.retain(|node| *node != fullest);
            }
        }
        plan.lines
    }
}

impl<'a> Rebalancing<'a> {
    fn share(&self, node: NodeId) -> u64 {
        self.loads[&node].guest_share_ppm(&self.state.nodes[&node].capacity, Default::default())
    }

    fn restore_rules(&mut self, vm: &Vm) {
        let state = self.state;
        let Some(node) = vm.placement.and_then(|at| state.nodes.get(&at.node)) else {
            return;
        };
        let broken = placement::breaks_rules_beside(state, node, vm, &self.loads[&node.id]);
        let Some(broken) = broken.filter(|_| !self.moved.contains(&vm.id)) else {
            return;
        };

        let target = |mode| {
            Ok((
                best_target(state, vm, mode, &self.loads, self.open, None)?,
                mode,
            ))
        };
        let line =
            PlannedMigration::of_vm(vm, node.id, move_mode(state, vm, false).and_then(target));
        self.add(vm, line, broken.to_string());
    }

    /// Adds the move that lowers the share of a node the most, without making another node as full. Returns false if
    /// there is none.
    fn relieve(&mut self, from: NodeId, vms: &[&Vm]) -> bool {
        let state = self.state;
        let share = self.share(from);
        let emptier: Vec<NodeId> = self
            .loads
            .keys()
            .copied()
            .filter(|to| self.share(*to) + EVEN_WITHIN_PPM <= share)
            .collect();
        let may_move = |vm: &&&Vm| {
            let is_here =
                vm.placement.is_some_and(|at| at.node == from) && !self.moved.contains(&vm.id);
            is_here && state.definition(vm).placement.strategy == Strategy::Spread
        };

        let mut choices = Vec::new();
        for vm in vms.iter().filter(|_| !emptier.is_empty()).filter(may_move) {
            let Ok(mode) = move_mode(state, vm, false) else {
                continue;
            };
            let mut rest: Load<'_> = self.loads[&from].clone();
            rest.remove(vm);
            let left = rest.guest_share_ppm(&state.nodes[&from].capacity, Default::default());
            let rank = |to: &NodeId| {
                let filled =
                    self.loads[to].guest_share_ppm(&state.nodes[to].capacity, vm.reserved());
                // Among equal moves, that of a running guest also moves real load.
                let rank = (
                    left.max(filled),
                    mode != MigrationMode::Live,
                    state.mib_to_copy(vm, *to),
                    filled,
                    *to,
                );
                let fits = || {
                    check_target(state, vm, mode, (*to, &self.loads[to]), self.open, None).is_ok()
                };
                // An even load is not worth an emulated guest.
                let definition = state.definition(vm);
                let is_as_good =
                    state.fallbacks_on(*to, &definition) <= state.fallbacks_on(from, &definition);
                (rank.0 < share && is_as_good && fits()).then_some(rank)
            };
            choices.extend(
                emptier
                    .iter()
                    .filter_map(rank)
                    .min()
                    .map(|rank| (rank, *vm, mode)),
            );
        }

        let Some(((.., to), vm, mode)) = choices.into_iter().min_by_key(|(rank, ..)| *rank) else {
            return false;
        };
        let full = share / PPM_PER_PERCENT;
        let empty = self.share(to) / PPM_PER_PERCENT;
        let reason = format!("node {from} is {full} % full, and node {to} {empty} %");
        self.add(
            vm,
            PlannedMigration::of_vm(vm, from, Ok((to, mode))),
            reason,
        );
        true
    }

    fn add(&mut self, vm: &Vm, line: PlannedMigration, reason: String) {
        if let Some(to) = line.to {
            let state: &'a State = self.state;
            self.loads
                .entry(line.from)
                .and_modify(|load| load.remove(vm));
            self.loads
                .entry(to)
                .and_modify(|load| load.add_moving(state, vm, to));
        }
        self.moved.insert(vm.id);
        self.lines.push(PlannedMigration {
            reason: Some(reason),
            ..line
        });
    }
}
