//! The oracle of a run. It records all requests and answers and the entries that each node applied. It shares no code
//! with the code under test. It checks that:
//!
//! - Every node applies the same entry at the same index, and has the same state after it.
//! - An acknowledged write stays visible on every node, and a failed write never becomes visible. Each register has a
//!   single writer that counts up, so comparing numbers is enough.
//! - A current read sees at least the writes that were acknowledged, or seen by another read, before it began.
//! - Only one node leads in a term. A removed node leads in none, and no request to it takes effect.
//! - The VMs placed on a node fit into the capacity that it had when its last VM was placed. An epoch only rises.
//! - Only one guest of a VM runs at a time.
//! - When a node gives up its copy of an image, the required number of copies remains. The node removes its copy only
//!   after the cluster has removed it from the list of holders.

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::{EndpointId, ImageId, NodeId, Resources, State, VmId};

use super::executor::virtual_ns;

/// The oracle's knowledge about a register.
#[derive(Debug, Clone, Default)]
struct Register {
    /// The highest number that was acknowledged or read.
    floor: u64,
    /// The highest number that a client tried to write.
    ceiling: u64,
    /// Numbers of writes that certainly failed.
    failed: BTreeSet<u64>,
}

/// Event counts, printed at the end of a run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tally {
    /// Acknowledged writes.
    pub acknowledged: u64,
    /// Writes with an unknown outcome.
    pub unknown: u64,
    /// Writes that certainly failed.
    pub failed: u64,
    /// Current reads that got an answer.
    pub reads: u64,
    /// Log entries.
    pub entries: u64,
    /// Crashes of a node's process.
    pub crashes: u64,
    /// Power losses that hit unflushed data.
    pub torn: u64,
    /// Cuts of one direction between two hosts.
    pub cuts: u64,
    /// Pauses of a node's process.
    pub pauses: u64,
    /// Admitted nodes.
    pub joins: u64,
    /// Removed nodes.
    pub removals: u64,
    /// Started guests.
    pub launches: u64,
    /// Copies of images that nodes gave up.
    pub releases: u64,
    /// Replicas that have become the disks of their VMs.
    pub failovers: u64,
    /// Migrations that have ended on their new node.
    pub moves: u64,
    /// Times that a VM with an RPO of zero has got in sync.
    pub syncs: u64,
}

#[derive(Default)]
pub(crate) struct Oracle {
    pub(crate) tally: Tally,
    pub(crate) violations: Vec<String>,
    registers: BTreeMap<EndpointId, Register>,
    /// By index: hash of the entry that the first node applied there, and hash of the state after it.
    applied: BTreeMap<u64, ([u8; 32], [u8; 32])>,
    leaders: BTreeMap<u64, NodeId>,
    removed: BTreeSet<EndpointId>,
    /// By register: number of a write that was sent to a removed node, and that node. Such a write must never take
    /// effect.
    outside: BTreeMap<EndpointId, (u64, u64)>,
    epochs: BTreeMap<VmId, u64>,
    /// By node: number of its VMs and the sum of their resources, in the last state that was checked.
    placed: BTreeMap<NodeId, (usize, Resources)>,
    /// Node of each VM in the newest state, without VMs that are being deleted.
    belongs: BTreeMap<VmId, NodeId>,
    /// Hosts on which guests of each VM run.
    guests: BTreeMap<VmId, BTreeSet<u64>>,
    /// Holders of each image in the newest state.
    holders: BTreeMap<ImageId, BTreeSet<NodeId>>,
    /// Hosts that were removed by force: the cluster no longer counts their guests.
    given_up: BTreeSet<u64>,
    history: u64,
}

impl Oracle {
    /// Adds an event to the history, whose hash is the same in every run of a seed.
    pub(crate) fn note(&mut self, event: &str) {
        let mut hash = self.history ^ 0xcbf2_9ce4_8422_2325;
        for byte in event.bytes().chain(virtual_ns().to_le_bytes()) {
            hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
        self.history = hash;
        if std::env::var_os("BLIXARD_SIM_TRACE").is_some() {
            tracing::info!(target: "history", at_ms = virtual_ns() / 1_000_000, "{event}");
        }
    }

    pub(crate) fn history(&self) -> u64 {
        self.history
    }

    pub(crate) fn violation(&mut self, what: String) {
        self.note(&what);
        let ms = virtual_ns() / 1_000_000;
        self.violations
            .push(format!("at {}.{:03} s: {what}", ms / 1000, ms % 1000));
    }

    /// Records that a node has applied an entry.
    pub(crate) fn applied(&mut self, node: NodeId, index: u64, entry: [u8; 32], state: &State) {
        let digest = state.digest();
        match self.applied.get(&index) {
            None => {
                self.applied.insert(index, (entry, digest));
                self.tally.entries += 1;
                self.check_state(state);
                let mut outside = self.outside.iter();
                let written =
                    outside.find(|(register, (number, _))| number_of(state, **register) == *number);
                if let Some((register, (_, through))) =
                    written.map(|(register, written)| (*register, *written))
                {
                    self.outside.remove(&register);
                    self.violation(format!(
                        "node {through} was removed, but a write through it took effect"
                    ));
                }
            }
            Some((known, _)) if *known != entry => {
                self.violation(format!(
                    "node {node} applied another entry at index {index} than the first node"
                ));
            }
            Some((_, known)) if *known != digest => {
                self.violation(format!(
                    "node {node} has another state at index {index} than the first node"
                ));
            }
            Some(_) => {}
        }
    }

    /// Checks the rules that hold for every state. All sums are counted again from the VMs.
    fn check_state(&mut self, state: &State) {
        let mut wrong = Vec::new();
        for (id, node) in &state.nodes {
            let mut sum = Resources::default();
            let mut count = 0;
            for vm in state
                .vms
                .values()
                .filter(|vm| vm.placement.is_some_and(|placement| placement.node == *id))
            {
                sum.vcpus += vm.reserved().vcpus;
                sum.memory_mib += vm.reserved().memory_mib;
                sum.disk_mib += vm.reserved().disk_mib;
                count += 1;
            }
            let percent = |amount: u64, percent: u32| amount * u64::from(percent) / 100;
            let offered = &node.capacity;
            let over = sum.vcpus
                > percent(offered.physical.vcpus, offered.overcommit_vcpus_percent)
                || sum.memory_mib
                    > percent(
                        offered.physical.memory_mib,
                        offered.overcommit_memory_percent,
                    )
                || sum.disk_mib
                    > percent(offered.physical.disk_mib, offered.overcommit_disk_percent);
            let before = self.placed.insert(*id, (count, sum));
            // A node that restarted with a smaller capacity keeps its VMs.
            let has_grown = before.is_none_or(|(_, before)| before != sum);
            if over && has_grown && before.is_none_or(|(before, _)| count > before) {
                wrong.push(format!(
                    "the vms on node {id} need {sum:?}, more than its capacity"
                ));
            }
        }
        let is_kept = |vm: &&blixard_core::Vm| !vm.desired.deleting;
        let kept = state.vms.values().filter(is_kept);
        self.belongs = kept
            .filter_map(|vm| Some((vm.id, vm.placement?.node)))
            .collect();
        for (id, vm) in &state.vms {
            let before = self.epochs.insert(*id, vm.epoch).unwrap_or(0);
            if vm.epoch < before {
                wrong.push(format!(
                    "the epoch of vm {} fell from {before} to {}",
                    vm.name, vm.epoch
                ));
            }
        }
        for (id, image) in &state.images {
            let before = self
                .holders
                .insert(*id, image.holders.clone())
                .unwrap_or_default();
            let gives = |node: &&NodeId| {
                let shares = state.nodes.get(node).is_some_and(|node| node.shares_images);
                shares && !state.history.lost.contains(node)
            };
            let left = image.holders.iter().filter(gives).count();
            let copies = state.settings.copies;
            // Only a release takes a copy from a member here, because the simulated disks never lose an image.
            for node in before
                .difference(&image.holders)
                .filter(|node| state.nodes.contains_key(node))
            {
                self.tally.releases += 1;
                if left < usize::from(copies) {
                    wrong.push(format!(
                        "node {node} released its copy of an image, which leaves {left} of {copies} copies"
                    ));
                }
            }
        }
        for what in wrong {
            self.violation(what);
        }
    }

    /// Records that a node removed its copy of an image.
    pub(crate) fn copy_removed(&mut self, node: NodeId, image: ImageId) {
        if self
            .holders
            .get(&image)
            .is_some_and(|holders| holders.contains(&node))
        {
            self.violation(format!(
                "node {node} removed its copy of an image while the cluster still lists it as a holder"
            ));
        }
    }

    /// Records that a node leads in a term.
    pub(crate) fn leads(&mut self, node: NodeId, key: EndpointId, term: u64) {
        let first = *self.leaders.entry(term).or_insert(node);
        if first != node {
            self.violation(format!("nodes {first} and {node} both lead in term {term}"));
        }
        if self.removed.contains(&key) {
            self.violation(format!(
                "node {node} leads in term {term} although it was removed"
            ));
        }
    }

    /// Records that a node was removed and that every other node knows it.
    pub(crate) fn node_removed(&mut self, key: EndpointId) {
        self.removed.insert(key);
    }

    pub(crate) fn was_removed(&self, key: EndpointId) -> bool {
        self.removed.contains(&key)
    }

    pub(crate) fn write_begins(&mut self, register: EndpointId, number: u64) {
        self.registers.entry(register).or_default().ceiling = number;
    }

    /// Records a write through a removed node, which must not take effect.
    pub(crate) fn write_to_removed_node(
        &mut self,
        register: EndpointId,
        number: u64,
        through: u64,
    ) {
        self.outside.insert(register, (number, through));
    }

    pub(crate) fn write_acknowledged(&mut self, register: EndpointId, number: u64) {
        self.tally.acknowledged += 1;
        let register = self.registers.entry(register).or_default();
        register.floor = register.floor.max(number);
    }

    pub(crate) fn write_failed(&mut self, register: EndpointId, number: u64) {
        self.tally.failed += 1;
        self.registers
            .entry(register)
            .or_default()
            .failed
            .insert(number);
    }

    pub(crate) fn registers(&self) -> Vec<EndpointId> {
        self.registers.keys().copied().collect()
    }

    /// Returns the lowest number that a read beginning at this moment may see.
    pub(crate) fn floor(&self, register: EndpointId) -> u64 {
        self.registers
            .get(&register)
            .map_or(0, |register| register.floor)
    }

    /// Records the result of a current read. `floor` is the lowest allowed number when the read began.
    pub(crate) fn read(&mut self, node: u64, register: EndpointId, floor: u64, seen: u64) {
        self.tally.reads += 1;
        let Some(known) = self.registers.get_mut(&register) else {
            return;
        };
        let ceiling = known.ceiling;
        let has_failed = known.failed.contains(&seen);
        known.floor = known.floor.max(seen);
        let name = register.short();
        if seen < floor {
            self.violation(format!(
                "a read of {name} on node {node} saw {seen}, but {floor} was acknowledged before it"
            ));
        }
        if seen > ceiling {
            self.violation(format!(
                "a read of {name} on node {node} saw {seen}, which no client wrote"
            ));
        }
        if has_failed {
            self.violation(format!(
                "a read of {name} on node {node} saw {seen}, whose write had failed"
            ));
        }
    }

    /// Compares the state of a node with all acknowledged writes after the cluster has recovered.
    pub(crate) fn settled(&mut self, node: u64, state: &State) {
        for register in self.registers() {
            let seen = number_of(state, register);
            // This check is no read of a client, so the tally is restored after it.
            let reads = self.tally.reads;
            self.read(node, register, self.floor(register), seen);
            self.tally.reads = reads;
        }
    }

    /// Records the forced removal of a host, on which guests may still run.
    pub(crate) fn removed_by_force(&mut self, host: u64) {
        self.given_up.insert(host);
        self.guests
            .values_mut()
            .for_each(|hosts| hosts.retain(|other| *other != host));
    }

    /// Records that a host was set up again and runs no guests.
    pub(crate) fn is_set_up(&mut self, host: u64) {
        self.given_up.remove(&host);
    }

    pub(crate) fn guest_starts(&mut self, host: u64, vm: VmId) {
        self.tally.launches += 1;
        if self.given_up.contains(&host) {
            return;
        }
        let running = self.guests.entry(vm).or_default();
        running.insert(host);
        if running.len() > 1 {
            let hosts = running.clone();
            self.violation(format!("vm {} runs on hosts {hosts:?} at once", vm.short()));
        }
    }

    /// Records that a node removed the files of a VM.
    pub(crate) fn files_removed(&mut self, node: NodeId, vm: VmId) {
        if self.belongs.get(&vm) == Some(&node) {
            self.violation(format!(
                "node {node} removed the disk of vm {}, which is placed there",
                vm.short()
            ));
        }
    }

    pub(crate) fn guest_ends(&mut self, host: u64, vm: VmId) {
        self.guests.entry(vm).or_default().remove(&host);
    }
}

/// Returns the number in a register, or 0 if it was never written. A register is a `Client` record whose name is the
/// number.
pub(crate) fn number_of(state: &State, register: EndpointId) -> u64 {
    state
        .clients
        .get(&register)
        .and_then(|client| client.name.parse().ok())
        .unwrap_or(0)
}
