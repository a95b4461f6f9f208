//! Plans few migrations that restore placement rules and even out the load. No guest reboots for the plan, and each VM
//! migrates at most once.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::target::{
    Loads, MigrationMode, PlannedMigration, check_target, choose_target, migration_mode,
};
use crate::placement::{self, Load};
use crate::vm::{Strategy, Vm};
use crate::{NodeId, State, VmId};

/// Difference between the shares of two nodes below which they count as even, in millionths.
const EVEN_WITHIN_PPM: u64 = 100_000;
const PPM_PER_PERCENT: u64 = 10_000;
/// Migrations of one plan that even out the load.
const MIGRATIONS_MAX: usize = 100;

/// Plan in the making, with the loads after its migrations.
struct Rebalancing<'a> {
    state: &'a State,
    open: &'a BTreeSet<NodeId>,
    loads: Loads<'a>,
    /// VMs that are migrating already, or that have an entry in `lines`. The plan does not move them again.
    moved: BTreeSet<VmId>,
    lines: Vec<PlannedMigration>,
}

impl State {
    /// Returns the migrations in the order in which they have to be made, and the VMs that break a rule and cannot move.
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
        for vm in &vms {
            plan.restore_rules(vm);
        }

        // A node of which no VM can move stays as it is.
        let mut nodes: Vec<NodeId> = self
            .nodes
            .keys()
            .copied()
            .filter(|node| open.contains(node))
            .collect();
        let limit = plan.lines.len() + MIGRATIONS_MAX;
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
    /// Returns how full a node is, in millionths: the larger of its reserved shares of CPUs and memory.
    fn share(&self, node: NodeId) -> u64 {
        self.loads[&node].guest_share_ppm(&self.state.nodes[&node].capacity, Default::default())
    }

    /// Adds a line for a VM that breaks a placement rule on its node.
    fn restore_rules(&mut self, vm: &Vm) {
        let state = self.state;
        let Some(node) = vm.placement.and_then(|at| state.nodes.get(&at.node)) else {
            return;
        };
        if self.moved.contains(&vm.id) {
            return;
        }
        let Some(broken) = placement::breaks_rules_beside(state, node, vm, &self.loads[&node.id])
        else {
            return;
        };

        let target = choose_target(state, vm, false, &self.loads, self.open);
        self.add(
            vm,
            PlannedMigration::of_vm(vm, node.id, target),
            broken.to_string(),
        );
    }

    /// Adds the migration that lowers the share of a node the most, without making another node as full. Returns false
    /// if there is none.
    fn relieve(&mut self, from: NodeId, vms: &[&Vm]) -> bool {
        let state = self.state;
        let share = self.share(from);
        let emptier: Vec<NodeId> = self
            .loads
            .keys()
            .copied()
            .filter(|to| share.saturating_sub(self.share(*to)) >= EVEN_WITHIN_PPM)
            .collect();
        if emptier.is_empty() {
            return false;
        }

        let mut choices = Vec::new();
        for vm in vms {
            let is_here =
                vm.placement.is_some_and(|at| at.node == from) && !self.moved.contains(&vm.id);
            let definition = state.definition(vm);
            if !is_here || definition.placement.strategy != Strategy::Spread {
                continue;
            }
            let Ok(mode) = migration_mode(state, vm, false) else {
                continue;
            };
            let mut rest: Load<'_> = self.loads[&from].clone();
            rest.remove(vm);
            let left = rest.guest_share_ppm(&state.nodes[&from].capacity, Default::default());

            for &to in &emptier {
                let load = &self.loads[&to];
                let filled = load.guest_share_ppm(&state.nodes[&to].capacity, vm.reserved());
                let highest = left.max(filled);
                // A more even load does not justify a worse host: one without KVM, or without a router that the guest
                // needs.
                let is_as_good =
                    state.fallbacks_on(to, &definition) <= state.fallbacks_on(from, &definition);
                if highest < share
                    && is_as_good
                    && check_target(state, vm, mode, (to, load), self.open, None).is_ok()
                {
                    // Among equal migrations, a live one is preferred: a stopped VM only reserves resources, and a
                    // running guest uses them.
                    let is_idle = mode != MigrationMode::Live;
                    let rank = (highest, is_idle, state.mib_to_copy(vm, to), filled, to);
                    choices.push((rank, *vm, mode));
                }
            }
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
                .and_modify(|load| load.add_arriving(state, vm, to));
        }
        self.moved.insert(vm.id);
        self.lines.push(PlannedMigration {
            reason: Some(reason),
            ..line
        });
    }
}
