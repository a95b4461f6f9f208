//! Judges guests in true time. It reads only plain fields of the state, and shares no logic with the product.
//!
//! - A guest never executes after a later, protected guest of its VM has executed.
//! - A guest whose guard has confirmed its protection does not execute while its node is fenced.
//! - A guest that has migrated continues from the last step that it has executed on its old host.
//! - A guest that was never protected never pauses. With only gentle faults, none does, and no node is fenced.

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::{State, VmId};

#[derive(Default)]
pub(crate) struct Oracle {
    /// Index of the newest state that any node has applied. The next two fields come from it.
    index: u64,
    fenced: BTreeSet<u64>,
    /// Host and epoch of each VM with a confirmed protection.
    enforced: BTreeMap<VmId, (u64, u64)>,
    ever_protected: BTreeSet<VmId>,
    /// Number of the latest guest of each VM that has executed with a confirmed protection.
    latest: BTreeMap<VmId, usize>,
    /// Steps that each guest has executed.
    steps: BTreeMap<usize, u64>,
    /// For each guest that has come from another host and not executed yet: the number of the old guest, and the steps
    /// that the old guest had executed when it was sent.
    origins: BTreeMap<usize, (usize, u64)>,
    /// Old guests of migrations whose new guest has executed. They must never execute again.
    continued: BTreeSet<usize>,
}

/// One start of a VM. Later starts have higher numbers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Guest {
    pub(crate) vm: VmId,
    pub(crate) host: u64,
    pub(crate) epoch: u64,
    pub(crate) number: usize,
}

impl Oracle {
    pub(crate) fn applied(&mut self, index: u64, state: &State) {
        if index <= self.index {
            return;
        }
        let leases = &state.availability.leases;
        let protections = &state.availability.protections;

        self.index = index;
        self.fenced = leases
            .iter()
            .filter(|(_, lease)| lease.fenced_at.is_some())
            .map(|(node, _)| node.0)
            .collect();
        self.enforced.clear();
        for (vm, protection) in protections {
            if protection.is_enforced
                && let Some(at) = state.vms[vm].placement
            {
                self.enforced.insert(*vm, (at.node.0, at.epoch));
            }
        }
        self.ever_protected.extend(protections.keys());
    }

    pub(crate) fn is_protected(&self, guest: Guest) -> bool {
        self.enforced.get(&guest.vm) == Some(&(guest.host, guest.epoch))
    }

    /// Records that a guest executes one step. Returns the violation if it must not execute.
    pub(crate) fn executes(&mut self, guest: Guest, is_gentle: bool) -> Result<(), String> {
        let vm = guest.vm.short();
        let host = guest.host;
        if self
            .latest
            .get(&guest.vm)
            .is_some_and(|latest| *latest > guest.number)
        {
            return Err(format!(
                "vm {vm} executes on host {host} after a later guest of it has executed"
            ));
        }
        if self.fenced.contains(&host) && (is_gentle || self.is_protected(guest)) {
            return Err(format!("vm {vm} executes on host {host}, which is fenced"));
        }
        *self.steps.entry(guest.number).or_default() += 1;
        let origin = self.origins.remove(&guest.number);
        self.continued.extend(origin.map(|(old, _)| old));
        if self.continued.contains(&guest.number)
            || origin.is_some_and(|(old, sent)| self.steps_of(old) != sent)
        {
            return Err(format!(
                "vm {vm} has executed on both sides of a move; one is host {host}"
            ));
        }
        if self.is_protected(guest) {
            self.latest.insert(guest.vm, guest.number);
        }
        Ok(())
    }

    pub(crate) fn steps_of(&self, number: usize) -> u64 {
        self.steps.get(&number).copied().unwrap_or(0)
    }

    pub(crate) fn arrives(&mut self, number: usize, origin: (usize, u64)) {
        self.origins.insert(number, origin);
    }

    /// Judges the pause of a guest by its guard. Returns the violation if the guest must not be paused.
    pub(crate) fn pauses(&self, guest: Guest, is_gentle: bool) -> Result<(), String> {
        // The old guest of a migration outlives its lease if its node stops before it has ended that guest.
        if self.continued.contains(&guest.number) {
            return Ok(());
        }
        if is_gentle || !self.ever_protected.contains(&guest.vm) {
            return Err(format!(
                "vm {} is paused on host {} without need",
                guest.vm.short(),
                guest.host
            ));
        }
        Ok(())
    }
}
