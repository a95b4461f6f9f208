//! Finds the copies that the removal of a node must not give up, and describes what a forced removal loses.

use std::collections::BTreeSet;

use super::refusal::CopiesRefusal;
use crate::cluster::FeatureLevel;
use crate::disk::{DiskGroup, GroupName, Original, Replica, Salvage};
use crate::limits::{Checked, listed};
use crate::stamp::OwnCopy;
use crate::vm::VmName;
use crate::{DiskId, NodeId, State};

/// Copy of a disk that is out of reach, on a node that is about to be removed.
struct NeededCopy {
    of: GroupName,
    /// True if no other node within reach has a replica.
    is_only: bool,
    /// False for a copy in the trash, or on the way there.
    is_replica: bool,
}

impl NeededCopy {
    fn description(&self) -> &'static str {
        match (self.is_replica, self.is_only) {
            (true, true) => "the only copy within reach",
            (true, false) => "what may be the newest copy",
            (false, _) => "in its trash what may be the newest copy",
        }
    }

    /// Returns the command that brings the disk back within reach.
    fn command(&self) -> String {
        if self.is_only && !self.is_replica {
            return format!("`blixard trash restore {}`", self.of.as_str());
        }
        self.of.command("failover")
    }
}

impl State {
    /// Returns the reason why a failed pool keeps a node from offering its copy of a disk. The disks that a failover
    /// has left on a node become a replica only all together, so a failed pool of any of them counts.
    pub(crate) fn obstacle_of_offer(&self, node: NodeId, disk: DiskId) -> Option<String> {
        self.storage
            .salvages
            .values()
            .filter(|salvage| salvage.at.node == node && salvage.has_unsaved_disk(disk))
            .flat_map(Salvage::disks)
            .chain([disk])
            .find_map(|disk| failure_of_pool(self, node, disk))
    }

    /// Describes what the removal of a node may give up if its files, such as those in its trash, are unknown. The
    /// files of a lost node matter only for a disk that has no copy within reach.
    pub fn risk_of_unlisted_trash(
        &self,
        node: NodeId,
        reachable: &BTreeSet<NodeId>,
    ) -> Option<String> {
        // An earlier release has no trash to list.
        if self.level < FeatureLevel::FOURTH || !self.nodes.contains_key(&node) {
            return None;
        }

        // A replica that is not whole may be an intact copy: its disks may only lack a common point.
        let vms = self.vms.keys().filter(|vm| {
            let replica = self.replica(DiskId::of_vm(**vm), node);
            let is_doubtful =
                replica.is_some_and(|replica| replica.is_wanted() && !replica.is_whole());
            self.may_have_copy_in_trash(**vm) || (is_doubtful && self.has_stamps())
        });
        let volumes = self
            .storage
            .volumes
            .iter()
            .filter(|(_, volume)| volume.is_made);
        let names: Vec<GroupName> = vms
            .map(|vm| DiskId::of_vm(*vm))
            .chain(volumes.map(|(id, _)| *id))
            .filter(|disk| is_out_of_reach(self, *disk, node, reachable))
            .filter(|disk| {
                reachable.contains(&node)
                    || nodes_with_copy_at_hand(self, *disk, reachable).is_empty()
            })
            .filter_map(|disk| self.name_of_disk(disk))
            .collect();
        if names.is_empty() {
            return None;
        }
        Some(format!("the last copy of {}", listed(names.iter())))
    }

    /// Checks that the removal of a node does not take the best copy of another node's disk. `on_host` lists the disks of
    /// which the node has an intact copy. The state knows neither those in the trash nor those on the way there.
    ///
    /// # Errors
    /// The copies, with the next step.
    pub fn check_last_copies(
        &self,
        node: NodeId,
        reachable: &BTreeSet<NodeId>,
        on_host: &BTreeSet<DiskId>,
    ) -> Checked {
        let needed = needed_copies_on(self, node, reachable, on_host);
        if let Some(first) = needed.first() {
            let description = first.description();
            let alike = needed
                .iter()
                .filter(|copy| copy.description() == description);
            return Err(CopiesRefusal::LastCopies {
                node,
                kind: description.to_owned(),
                owners: listed(alike.map(|copy| &copy.of)),
                command: first.command(),
            }
            .into());
        }

        if let Some(of) = unread_disk_with_copy_on(self, node, reachable) {
            return Err(CopiesRefusal::OriginalIsUnread {
                node,
                group: of.clone(),
            }
            .into());
        }

        // A lost node cannot hand its files over, and its removal is the usual end of a failover.
        let left = vms_with_files_left_on(self, node);
        if !left.is_empty() && reachable.contains(&node) {
            return Err(CopiesRefusal::UncollectedSnapshots {
                node,
                vms: listed(left.into_iter()),
            }
            .into());
        }
        Ok(())
    }

    /// Returns a sentence for each thing that the forced removal of a node gives up.
    pub fn losses_of_removal(
        &self,
        node: NodeId,
        reachable: &BTreeSet<NodeId>,
        on_host: &BTreeSet<DiskId>,
    ) -> Vec<String> {
        let mut losses = Vec::new();
        for group in self.groups_on(node) {
            losses.extend(losses_of_group(self, &group, node));
        }
        for copy in needed_copies_on(self, node, reachable, on_host) {
            let description = copy.description();
            losses.push(format!("Node {node} has {description} of {}.", copy.of));
        }
        for name in vms_with_files_left_on(self, node) {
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
}

/// Returns the nodes with a whole replica of a disk, or with files that a failover has left and that will become a
/// replica.
pub(super) fn nodes_with_copy(state: &State, disk: DiskId) -> BTreeSet<NodeId> {
    let mut nodes = BTreeSet::new();
    for (node, replica) in state.storage.replicas.get(&disk).into_iter().flatten() {
        if replica.is_whole() {
            nodes.insert(*node);
        }
    }
    for salvage in state.storage.salvages.values() {
        if salvage.has_unsaved_disk(disk) {
            nodes.insert(salvage.at.node);
        }
    }
    nodes
}

/// Returns the reason why the pool of a node's copy keeps it out of reach. A copy whose node has reported no place
/// counts as being in the pool of its disk.
pub(super) fn failure_of_pool(state: &State, node: NodeId, disk: DiskId) -> Option<String> {
    if state.pools.location(node, disk).is_some() {
        return state.pools.obstacle_of_copy(node, disk);
    }
    state
        .pools
        .get(node, &state.pool_of_disk(disk)?)?
        .obstacle()
}

/// Returns the `reachable` nodes that can offer their copy of a disk.
pub(super) fn nodes_with_copy_at_hand(
    state: &State,
    disk: DiskId,
    reachable: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let mut nodes = nodes_with_copy(state, disk);
    nodes.retain(|node| reachable.contains(node) && state.obstacle_of_offer(*node, disk).is_none());
    nodes
}

/// Returns true if a disk exists, and neither this node nor a `reachable` one has the disk itself.
fn is_out_of_reach(
    state: &State,
    disk: DiskId,
    node: NodeId,
    reachable: &BTreeSet<NodeId>,
) -> bool {
    match state.original_of(disk) {
        Original::On(own) | Original::Promoting(own) => {
            let has_failed_pool = failure_of_pool(state, own, disk).is_some();
            own != node && (!reachable.contains(&own) || has_failed_pool)
        }
        Original::Missing(_) => true,
        Original::Deleted => false,
    }
}

/// Returns the copies on a node that may be the best ones left, because no `reachable` node has the disk itself.
fn needed_copies_on(
    state: &State,
    node: NodeId,
    reachable: &BTreeSet<NodeId>,
    on_host: &BTreeSet<DiskId>,
) -> Vec<NeededCopy> {
    let salvages = state.storage.salvages.values();
    let mut disks = state.disks_on(node);
    disks.extend(salvages.flat_map(|salvage| salvage.disks()));
    disks.extend(on_host);

    let mut needed = Vec::new();
    for disk in disks {
        if !is_out_of_reach(state, disk, node, reachable) {
            continue;
        }

        let mut at_hand = nodes_with_copy_at_hand(state, disk, reachable);
        // Old files count once their node has made a replica of them. Until then, they may be gone with their pool.
        at_hand.retain(|other| state.replica(disk, *other).is_some_and(Replica::is_whole));
        let is_only = at_hand.iter().all(|other| *other == node);
        // The state does not know which copy is the newest, so each copy within reach counts.
        if !is_only && !reachable.contains(&node) {
            continue;
        }

        // A replica that is to be deleted is intact until its node reports the deletion.
        let is_dropped = state.is_replica_dropped(disk, node);
        let is_replica = nodes_with_copy(state, disk).contains(&node) || is_dropped;
        if let Some(of) = state.name_of_disk(disk)
            && (is_replica || on_host.contains(&disk))
        {
            needed.push(NeededCopy {
                of,
                is_only,
                is_replica,
            });
        }
    }
    needed
}

/// Returns a disk that may turn out to be older than its copy on a `reachable` node, as after the return of a pool.
fn unread_disk_with_copy_on(
    state: &State,
    node: NodeId,
    reachable: &BTreeSet<NodeId>,
) -> Option<GroupName> {
    let mut disks = state.disks_on(node).into_iter();
    let unread = disks.find(|disk| {
        state.own_copy(*disk) == Some(OwnCopy::Unread)
            && state.node_of_disk(*disk) != Some(node)
            && nodes_with_copy_at_hand(state, *disk, reachable).contains(&node)
    })?;
    state.name_of_disk(unread)
}

/// Returns the VMs for which a node keeps last writes or snapshots from before a failover.
fn vms_with_files_left_on(state: &State, node: NodeId) -> BTreeSet<&VmName> {
    let salvages = state.storage.salvages.values();
    salvages
        .filter(|salvage| {
            // A salvage with a name stands for a snapshot from before the failover, which the VM has yet to get back.
            // Any replica may have the last copy of that snapshot.
            let has_replica = state.replica(DiskId::of_vm(salvage.vm), node).is_some();
            salvage.at.node == node || (salvage.name.is_some() && has_replica)
        })
        .filter_map(|salvage| Some(&state.vms.get(&salvage.vm)?.name))
        .collect()
}

/// Returns a sentence for each thing that a group loses with its own node.
fn losses_of_group(state: &State, group: &DiskGroup, node: NodeId) -> Vec<String> {
    let mut losses = Vec::new();
    for disk in &group.disks {
        let Some(name) = state.name_of_disk(disk.id) else {
            continue;
        };
        let mut copies = nodes_with_copy(state, disk.id);
        copies.remove(&node);
        let backup = group
            .vm()
            .and_then(|vm| state.points_of(vm).last_backup.as_ref());
        losses.push(match (copies.first(), backup) {
            (Some(other), _) => format!("{name} loses what its copy on node {other} lacks."),
            (None, Some(backup)) => {
                format!("{name} loses what its backups on {} lack.", backup.target)
            }
            (None, None) => format!("{name} loses all its data."),
        });
    }
    if group
        .vm()
        .is_some_and(|vm| state.moves.suspended.contains_key(&vm))
    {
        losses.push(format!("{} loses its saved memory.", group.name));
    }
    losses
}
