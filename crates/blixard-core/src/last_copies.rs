//! Finds the copies that must not be given up, and says how users get at them.

use std::collections::BTreeSet;

use crate::limits::{Checked, listed};
use crate::{DiskGroup, DiskId, GroupName, NodeId, Rejection, State, VmId};

/// Place of a disk itself, as opposed to its replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Original {
    /// This node has it.
    On(NodeId),
    /// This node is about to make it from a copy.
    Promoting(NodeId),
    /// No node has it. Its VM may be placed on this node.
    Missing(Option<NodeId>),
    /// A user has deleted it.
    Deleted,
}

impl GroupName {
    /// Returns the command with this verb for the VM or volume.
    pub fn command(&self, verb: &str) -> String {
        let kind = if self.vm().is_some() { "vm" } else { "volume" };
        format!("`blixard {kind} {verb} {}`", self.as_str())
    }
}

impl State {
    /// Returns the place of a disk.
    pub fn original_of(&self, disk: DiskId) -> Original {
        if let Some(promotion) = self.storage.promotions.get(&disk) {
            return Original::Promoting(promotion.node);
        }
        if let Some(volume) = self.storage.volumes.get(&disk) {
            return volume.node.map_or(Original::Missing(None), Original::On);
        }
        let vm = self.vms.get(&VmId(disk.0));
        let Some(vm) = vm.filter(|vm| !vm.desired.deleting) else {
            return Original::Deleted;
        };
        let node = vm.placement.map(|at| at.node);
        match (node, self.disks.get(&disk)) {
            (Some(node), Some(record)) if record.holders.contains(&node) => Original::On(node),
            _ => Original::Missing(node),
        }
    }

    /// Returns true if a failover could use a whole replica of this disk.
    pub fn may_use_replica(&self, disk: DiskId) -> bool {
        self.disk_group(self.group_id_of(disk))
            .is_some_and(|group| group.disks.iter().any(|own| own.id == disk))
    }

    /// Returns the nodes that the state knows neither as lost nor as fenced. It learns of a loss only after seconds.
    pub fn nodes_in_reach(&self) -> BTreeSet<NodeId> {
        let nodes = self.nodes.keys().copied();
        nodes.filter(|node| self.is_in_reach(*node)).collect()
    }

    fn is_in_reach(&self, node: NodeId) -> bool {
        !self.history.lost.contains(&node) && !self.is_fenced(node)
    }

    /// Returns true if a disk still exists, and no node is known to have it at hand. Any copy may then be its last.
    pub fn needs_its_copies(&self, disk: DiskId) -> bool {
        match self.original_of(disk) {
            Original::On(node) => !self.is_in_reach(node),
            Original::Promoting(_) | Original::Missing(_) => true,
            Original::Deleted => false,
        }
    }

    /// Returns the nodes with a whole replica of a disk, or with old files that will become one.
    fn nodes_with_copy(&self, disk: DiskId) -> BTreeSet<NodeId> {
        let replicas = self.storage.replicas.get(&disk).into_iter().flatten();
        let whole = replicas.filter(|(_, it)| it.is_whole());
        let salvages = self.storage.salvages.values();
        let old = salvages.filter(|it| it.saved.is_none() && it.disks().any(|own| own == disk));
        whole
            .map(|(node, _)| *node)
            .chain(old.map(|it| it.at.node))
            .collect()
    }

    fn name_of_disk(&self, disk: DiskId) -> Option<GroupName> {
        match self.storage.volumes.get(&disk) {
            Some(volume) => Some(GroupName::Volume(volume.definition.name.clone())),
            None => Some(GroupName::Vm(self.vms.get(&VmId(disk.0))?.name.clone())),
        }
    }

    /// Returns the VMs and volumes of other nodes of which a node has a copy, while no other `reachable` node has one.
    fn last_copies_on(&self, node: NodeId, reachable: &BTreeSet<NodeId>) -> Vec<GroupName> {
        let is_at_hand = |other: &NodeId| *other != node && reachable.contains(other);
        let is_last = |disk: &DiskId| {
            let copies = self.nodes_with_copy(*disk);
            let is_needed = match self.original_of(*disk) {
                Original::On(own) | Original::Promoting(own) => own != node && !is_at_hand(&own),
                Original::Missing(_) => true,
                Original::Deleted => false,
            };
            is_needed && copies.contains(&node) && !copies.iter().any(is_at_hand)
        };
        let salvages = self.storage.salvages.values();
        let mut disks = self.disks_on(node);
        disks.extend(salvages.flat_map(|salvage| salvage.disks()));
        disks
            .into_iter()
            .filter(is_last)
            .filter_map(|disk| self.name_of_disk(disk))
            .collect()
    }

    /// Returns the VMs for which a node keeps last writes or snapshots from before a failover.
    fn vms_with_files_left_on(&self, node: NodeId) -> BTreeSet<&crate::VmName> {
        let salvages = self.storage.salvages.values();
        salvages
            .filter(|salvage| salvage.at.node == node)
            .filter_map(|salvage| Some(&self.vms.get(&salvage.vm)?.name))
            .collect()
    }

    /// Checks that the removal of a node takes no last copy of another node's disk with it.
    ///
    /// # Errors
    /// The copies, with the next step.
    pub fn check_last_copies(&self, node: NodeId, reachable: &BTreeSet<NodeId>) -> Checked {
        let last = self.last_copies_on(node, reachable);
        if let Some(first) = last.first() {
            return Err(Rejection::Impossible(format!(
                "node {node} has the only copy within reach of {}: run {} first, or add --force",
                listed(last.iter()),
                first.command("failover")
            )));
        }
        // A node that is lost cannot hand them over, and its removal is the usual end of a failover.
        let left = self.vms_with_files_left_on(node);
        if !left.is_empty() && reachable.contains(&node) {
            return Err(Rejection::Impossible(format!(
                "node {node} has snapshots or last writes of the VMs {}: wait until they are collected, or add --force",
                listed(left.into_iter())
            )));
        }
        Ok(())
    }

    /// Returns a sentence for each thing that the forced removal of a node gives up.
    pub fn losses_of_removal(&self, node: NodeId, reachable: &BTreeSet<NodeId>) -> Vec<String> {
        let mut losses = Vec::new();
        for group in self.groups_on(node) {
            losses.extend(self.losses_of_group(&group, node));
        }
        for name in self.last_copies_on(node, reachable) {
            losses.push(format!("{name} loses its only copy within reach."));
        }
        for name in self.vms_with_files_left_on(node) {
            losses.push(format!(
                "VM {name} loses the writes and snapshots that its failover has left there."
            ));
        }
        for image in self.images.values() {
            if image.holders.iter().eq([&node]) {
                losses.push(format!("Image {} loses its last copy.", image.name));
            }
        }
        losses
    }

    fn losses_of_group(&self, group: &DiskGroup, node: NodeId) -> Vec<String> {
        let mut losses = Vec::new();
        for disk in &group.disks {
            let Some(name) = self.name_of_disk(disk.id) else {
                continue;
            };
            let mut copies = self.nodes_with_copy(disk.id);
            copies.remove(&node);
            losses.push(match copies.first() {
                Some(other) => format!("{name} loses what its copy on node {other} lacks."),
                None => format!("{name} loses all its data."),
            });
        }
        if group
            .vm()
            .is_some_and(|vm| self.moves.suspended.contains_key(&vm))
        {
            losses.push(format!("{} loses its saved memory.", group.name));
        }
        losses
    }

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
            .map(|it| DiskId::of_vm(it.vm));
        let groups: BTreeSet<DiskId> = of_replicas.chain(of_salvages).collect();
        groups
            .into_iter()
            .filter_map(|id| Some((self.name_of_disk(id)?, self.way_to_recover(id, reachable)?)))
            .collect()
    }

    /// Returns the next step for a group whose disks no `reachable` node has, if another node has a copy.
    pub fn way_to_recover(&self, id: DiskId, reachable: &BTreeSet<NodeId>) -> Option<String> {
        let group = self.group_for_failover(id)?;
        let first = group.disks[0].id;
        match self.original_of(first) {
            Original::On(node) | Original::Promoting(node) if reachable.contains(&node) => {
                return None;
            }
            Original::Deleted => return None,
            _ => {}
        }

        let mut copies = self.nodes_with_copy(first);
        copies.retain(|node| Some(*node) != group.node);
        let command = group.name.command("failover");
        match copies.intersection(reachable).next() {
            Some(node) => Some(format!("{command} continues from the copy on node {node}")),
            None => {
                let node = copies.first()?;
                Some(format!(
                    "node {node} has a copy: start it, then run {command}"
                ))
            }
        }
    }
}
