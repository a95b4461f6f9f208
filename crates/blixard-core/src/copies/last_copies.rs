//! Finds the copies that must not be given up, and says how users get at them.

use std::collections::BTreeSet;

use crate::cluster::FeatureLevel;
use crate::disk::{DiskGroup, GroupName, Original, Replica};
use crate::limits::{Checked, listed};
use crate::stamp::OwnCopy;
use crate::vm::VmName;
use crate::{DiskId, NodeId, PoolName, Rejection, State, VmId};

const KEEP_OLD_VOLUME: &str =
    "to keep its old content, attach it to a VM, and run `blixard vm recover VM --from disk`";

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

    /// Returns the reason why the pool of a node's copy keeps it out of reach. A copy whose node has reported no place
    /// counts as being in the pool of its disk.
    pub(super) fn failure_of_pool(&self, node: NodeId, disk: DiskId) -> Option<String> {
        if self.pools.location(node, disk).is_some() {
            return self.pools.obstacle_of_copy(node, disk);
        }
        self.pools.get(node, &self.pool_of_disk(disk)?)?.obstacle()
    }

    /// Returns the reason why a failed pool keeps a node from offering its copy of a disk. Old files become a replica
    /// only all together.
    pub(crate) fn obstacle_of_offer(&self, node: NodeId, disk: DiskId) -> Option<String> {
        let salvages = self.storage.salvages.values();
        salvages
            .filter(|it| it.at.node == node && it.saved.is_none())
            .filter(|it| it.disks().any(|own| own == disk))
            .flat_map(|it| it.disks())
            .chain([disk])
            .find_map(|disk| self.failure_of_pool(node, disk))
    }

    /// Returns the `reachable` nodes that can offer their copy of a disk.
    fn nodes_with_copy_at_hand(
        &self,
        disk: DiskId,
        reachable: &BTreeSet<NodeId>,
    ) -> BTreeSet<NodeId> {
        let mut nodes = self.nodes_with_copy(disk);
        nodes.retain(|node| {
            reachable.contains(node) && self.obstacle_of_offer(*node, disk).is_none()
        });
        nodes
    }

    /// Returns true if a disk exists, and neither this node nor a `reachable` one has the disk itself.
    fn is_out_of_reach(&self, disk: DiskId, node: NodeId, reachable: &BTreeSet<NodeId>) -> bool {
        match self.original_of(disk) {
            Original::On(own) | Original::Promoting(own) => {
                let has_failed_pool = self.failure_of_pool(own, disk).is_some();
                own != node && (!reachable.contains(&own) || has_failed_pool)
            }
            Original::Missing(_) => true,
            Original::Deleted => false,
        }
    }

    /// Describes what the removal of a node may give up if the content of its trash is unknown. The files of a lost
    /// node matter only for a disk that has no copy within reach.
    pub fn risk_of_unlisted_trash(
        &self,
        node: NodeId,
        reachable: &BTreeSet<NodeId>,
    ) -> Option<String> {
        // An earlier release has no trash to list.
        if self.level < FeatureLevel::FOURTH || !self.nodes.contains_key(&node) {
            return None;
        }

        let vms = self
            .vms
            .keys()
            .filter(|vm| self.may_have_copy_in_trash(**vm));
        let volumes = self.storage.volumes.iter().filter(|(_, it)| it.is_made);
        let names: Vec<GroupName> = vms
            .map(|vm| DiskId::of_vm(*vm))
            .chain(volumes.map(|(id, _)| *id))
            .filter(|disk| self.is_out_of_reach(*disk, node, reachable))
            .filter(|disk| {
                reachable.contains(&node)
                    || self.nodes_with_copy_at_hand(*disk, reachable).is_empty()
            })
            .filter_map(|disk| self.name_of_disk(disk))
            .collect();
        (!names.is_empty()).then(|| format!("the last copy of {}", listed(names.iter())))
    }

    /// Returns the copies on a node that may be the best ones left, because no `reachable` node has the disk itself.
    fn needed_copies_on(
        &self,
        node: NodeId,
        reachable: &BTreeSet<NodeId>,
        on_host: &BTreeSet<DiskId>,
    ) -> Vec<NeededCopy> {
        let salvages = self.storage.salvages.values();
        let mut disks = self.disks_on(node);
        disks.extend(salvages.flat_map(|salvage| salvage.disks()));
        disks.extend(on_host);

        let mut needed = Vec::new();
        for disk in disks {
            let is_out_of_reach = self.is_out_of_reach(disk, node, reachable);
            let copies = self.nodes_with_copy(disk);
            let mut at_hand = self.nodes_with_copy_at_hand(disk, reachable);
            // Old files count once their node has made a replica of them. Until then, they may be gone with their pool.
            at_hand.retain(|other| self.replica(disk, *other).is_some_and(Replica::is_whole));
            let is_only = at_hand.iter().all(|other| *other == node);
            // The state does not know which copy is the newest, so each copy within reach counts.
            if !is_out_of_reach || !(is_only || reachable.contains(&node)) {
                continue;
            }

            // A replica that is to be deleted is intact until its node reports the deletion.
            let is_dropped = self.replica(disk, node).is_some_and(|it| !it.is_wanted());
            let is_replica = copies.contains(&node) || is_dropped;
            if let Some(of) = self.name_of_disk(disk)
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
        &self,
        node: NodeId,
        reachable: &BTreeSet<NodeId>,
    ) -> Option<GroupName> {
        let mut disks = self.disks_on(node).into_iter();
        let unread = disks.find(|disk| {
            self.own_copy(*disk) == Some(OwnCopy::Unread)
                && self.node_of_disk(*disk) != Some(node)
                && self
                    .nodes_with_copy_at_hand(*disk, reachable)
                    .contains(&node)
        })?;
        self.name_of_disk(unread)
    }

    /// Returns the VMs for which a node keeps last writes or snapshots from before a failover.
    fn vms_with_files_left_on(&self, node: NodeId) -> BTreeSet<&VmName> {
        let salvages = self.storage.salvages.values();
        salvages
            .filter(|salvage| {
                // Any replica may have the last copy of a snapshot that its VM has yet to get back.
                let has_replica = self.replica(DiskId::of_vm(salvage.vm), node).is_some();
                salvage.at.node == node || salvage.name.is_some() && has_replica
            })
            .filter_map(|salvage| Some(&self.vms.get(&salvage.vm)?.name))
            .collect()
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
        let needed = self.needed_copies_on(node, reachable, on_host);
        if let Some(first) = needed.first() {
            let description = first.description();
            let alike = needed.iter().filter(|it| it.description() == description);
            return Err(Rejection::Impossible(format!(
                "node {node} has {description} of {}: run {} first, or add --force",
                listed(alike.map(|it| &it.of)),
                first.command()
            )));
        }
        if let Some(of) = self.unread_disk_with_copy_on(node, reachable) {
            return Err(Rejection::Impossible(format!(
                "node {node} has a copy of {of}, whose own node has yet to check the disk: try again in a moment, or add --force"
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
    pub fn losses_of_removal(
        &self,
        node: NodeId,
        reachable: &BTreeSet<NodeId>,
        on_host: &BTreeSet<DiskId>,
    ) -> Vec<String> {
        let mut losses = Vec::new();
        for group in self.groups_on(node) {
            losses.extend(self.losses_of_group(&group, node));
        }
        for copy in self.needed_copies_on(node, reachable, on_host) {
            let description = copy.description();
            losses.push(format!("Node {node} has {description} of {}.", copy.of));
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
            let backup = group
                .vm()
                .and_then(|vm| self.points_of(vm).last_backup.as_ref());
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
            return self.way_to_awaited_volume(id.owning_vm(), reachable);
        };
        let first = group.disks[0].id;
        let obstacle = self.obstacle_of_promotion(&group);
        match self.original_of(first) {
            Original::On(node) | Original::Promoting(node)
                if reachable.contains(&node)
                    && self.failure_of_pool(node, first).is_none()
                    && obstacle.is_none() =>
            {
                return self
                    .way_past_failed_volume(&group, node, reachable)
                    .or_else(|| self.way_to_awaited_volume(group.vm()?, reachable));
            }
            Original::Deleted => return None,
            _ => {}
        }

        let mut copies = self.nodes_with_copy(first);
        copies.retain(|node| Some(*node) != group.node);
        let command = group.name.command("failover");
        let at_hand = self.nodes_with_copy_at_hand(first, reachable);
        if let Some(node) = copies.intersection(&at_hand).next() {
            return Some(format!("{command} continues from the copy on node {node}"));
        }
        if let Some(node) = copies.first() {
            let mut advice = match self.obstacle_of_offer(*node, first) {
                Some(failure) => format!("node {node} has a copy, but {failure}"),
                None => format!("node {node} has a copy: start it, then run {command}"),
            };
            if group.vm().is_none()
                && let Some(other_ways) = self.way_to_doubtful_volume(&group, reachable)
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
            return self.way_to_doubtful_volume(&group, reachable);
        };
        if !self.may_have_copy_in_trash(vm) || self.points_of(vm).is_restoring() {
            return None;
        }
        Some(advice_on_trash(&group.name))
    }

    /// Returns the next step for a volume without a VM of which no whole replica is within reach.
    fn way_to_doubtful_volume(
        &self,
        group: &DiskGroup,
        reachable: &BTreeSet<NodeId>,
    ) -> Option<String> {
        let mut steps = Vec::new();
        let mut replicas = self.replicas_of(group).into_iter();
        if let Some((node, _)) =
            replicas.find(|(node, it)| it.is_wanted() && reachable.contains(node))
        {
            let command = group.name.command("failover");
            steps.push(format!("{command} looks for a copy on node {node}"));
        }
        let can_read =
            |node| reachable.contains(&node) && self.failure_of_pool(node, group.id).is_none();
        if self.is_outdated(group.id) && group.node.is_some_and(can_read) {
            let mut step = KEEP_OLD_VOLUME.to_owned();
            if self.storage.volumes.get(&group.id)?.vm.is_some() {
                step += &format!(", after {}", group.name.command("detach"));
            }
            steps.push(step);
        }
        (self.has_stamps() && !steps.is_empty()).then(|| steps.join("; "))
    }

    /// Returns the failure of a pool for which the promotion of a group waits, because a disk has left the group since.
    pub(super) fn obstacle_of_promotion(&self, group: &DiskGroup) -> Option<String> {
        let promotion = self.promotion_of(group)?;
        let promotions = self.storage.promotions.iter();
        promotions
            .filter(|(_, its)| **its == promotion)
            .filter(|(disk, _)| group.disks.iter().all(|own| own.id != **disk))
            .find_map(|(disk, _)| self.failure_of_pool(promotion.node, *disk))
    }

    /// Returns the next step for a VM whose node can read its own disk, and has one of its volumes in a failed pool.
    fn way_past_failed_volume(
        &self,
        group: &DiskGroup,
        node: NodeId,
        reachable: &BTreeSet<NodeId>,
    ) -> Option<String> {
        let (name, failure) = group.disks.iter().find_map(|disk| {
            let failure = self.failure_of_pool(node, disk.id)?;
            Some((self.name_of_disk(disk.id)?, failure))
        })?;
        let cause = format!("{name} is on node {node}, where {failure}");

        let mut others = reachable.clone();
        others.remove(&node);
        for disk in &group.disks {
            others = self.nodes_with_copy_at_hand(disk.id, &others);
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
        &self,
        vm: VmId,
        reachable: &BTreeSet<NodeId>,
    ) -> Option<String> {
        let volume = self.awaited_volume(vm)?;
        let name = &volume.definition.name;
        let (id, _) = self.volume_named(name).ok()?;
        let node = volume.node?;
        let detach = format!("go on with `blixard volume detach {name}`");

        let cause = if reachable.contains(&node) {
            let obstacle = self.pools.obstacle_of_copy(node, id);
            let obstacle = obstacle.or_else(|| self.obstacle_of_promotion(&self.disk_group(id)?));
            obstacle.map(|it| format!("where {it}: repair that"))
        } else {
            Some("which does not answer: start that node".to_owned())
        };
        if let Some(cause) = cause.filter(|_| volume.is_made) {
            return Some(format!(
                "volume {name} is on node {node}, {cause}, run `blixard volume failover {name}`, or {detach}"
            ));
        }

        let to = self.node_awaiting(volume)?;
        let obstacle = self.obstacle_of_arrival(to, id)?;
        Some(format!(
            "volume {name} cannot get to node {to}, where {obstacle}: repair that, or {detach}"
        ))
    }

    /// Returns the reason why a node has no pool to which it can write its copy of a disk. A lost copy is made anew.
    fn obstacle_of_arrival(&self, node: NodeId, disk: DiskId) -> Option<String> {
        if self
            .pools
            .location(node, disk)
            .is_some_and(|it| !it.is_lost)
        {
            return self.pools.obstacle_of_copy(node, disk);
        }
        self.obstacle_of_pool(node, &self.pool_of_disk(disk)?)
    }

    /// Returns the reason why a node cannot write a new file to a pool.
    pub(super) fn obstacle_of_pool(&self, node: NodeId, name: &PoolName) -> Option<String> {
        if name.is_default() {
            return None;
        }
        match self.pools.get(node, name) {
            Some(pool) => pool.obstacle(),
            None => Some(format!("pool {name} is missing")),
        }
    }
}
