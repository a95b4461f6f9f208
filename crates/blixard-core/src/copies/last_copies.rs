//! Finds the copies that must not be given up, and says how users get at them.

use std::collections::BTreeSet;

use super::refusal::CopiesRefusal;
use crate::cluster::FeatureLevel;
use crate::disk::{DiskGroup, GroupName, Original, Replica};
use crate::limits::{Checked, listed};
use crate::stamp::OwnCopy;
use crate::vm::VmName;
use crate::{DiskId, NodeId, PoolName, State, VmId};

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
    /// Returns the reason why a failed pool keeps a node from offering its copy of a disk. Old files become a replica
    /// only all together.
    pub(crate) fn obstacle_of_offer(&self, node: NodeId, disk: DiskId) -> Option<String> {
        let salvages = self.storage.salvages.values();
        salvages
            .filter(|it| it.at.node == node && it.saved.is_none())
            .filter(|it| it.disks().any(|own| own == disk))
            .flat_map(|it| it.disks())
            .chain([disk])
            .find_map(|disk| failure_of_pool(self, node, disk))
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
            .filter(|disk| is_out_of_reach(self, *disk, node, reachable))
            .filter(|disk| {
                reachable.contains(&node)
                    || nodes_with_copy_at_hand(self, *disk, reachable).is_empty()
            })
            .filter_map(|disk| self.name_of_disk(disk))
            .collect();
        (!names.is_empty()).then(|| format!("the last copy of {}", listed(names.iter())))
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
            let alike = needed.iter().filter(|it| it.description() == description);
            return Err(CopiesRefusal::LastCopies {
                node,
                kind: description.to_owned(),
                owners: listed(alike.map(|it| &it.of)),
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
        // A node that is lost cannot hand them over, and its removal is the usual end of a failover.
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
            return way_to_awaited_volume(self, id.owning_vm(), reachable);
        };
        let first = group.disks[0].id;
        let obstacle = obstacle_of_promotion(self, &group);
        match self.original_of(first) {
            Original::On(node) | Original::Promoting(node)
                if reachable.contains(&node)
                    && failure_of_pool(self, node, first).is_none()
                    && obstacle.is_none() =>
            {
                return way_past_failed_volume(self, &group, node, reachable)
                    .or_else(|| way_to_awaited_volume(self, group.vm()?, reachable));
            }
            Original::Deleted => return None,
            _ => {}
        }

        let mut copies = nodes_with_copy(self, first);
        copies.retain(|node| Some(*node) != group.node);
        let command = group.name.command("failover");
        let at_hand = nodes_with_copy_at_hand(self, first, reachable);
        if let Some(node) = copies.intersection(&at_hand).next() {
            return Some(format!("{command} continues from the copy on node {node}"));
        }
        if let Some(node) = copies.first() {
            let mut advice = match self.obstacle_of_offer(*node, first) {
                Some(failure) => format!("node {node} has a copy, but {failure}"),
                None => format!("node {node} has a copy: start it, then run {command}"),
            };
            if group.vm().is_none()
                && let Some(other_ways) = way_to_doubtful_volume(self, &group, reachable)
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
            return way_to_doubtful_volume(self, &group, reachable);
        };
        if !self.may_have_copy_in_trash(vm) || self.points_of(vm).is_restoring() {
            return None;
        }
        Some(advice_on_trash(&group.name))
    }
}

/// Returns the nodes with a whole replica of a disk, or with old files that will become one.
fn nodes_with_copy(state: &State, disk: DiskId) -> BTreeSet<NodeId> {
    let replicas = state.storage.replicas.get(&disk).into_iter().flatten();
    let whole = replicas.filter(|(_, it)| it.is_whole());
    let salvages = state.storage.salvages.values();
    let old = salvages.filter(|it| it.saved.is_none() && it.disks().any(|own| own == disk));
    whole
        .map(|(node, _)| *node)
        .chain(old.map(|it| it.at.node))
        .collect()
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
fn nodes_with_copy_at_hand(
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
        let is_out_of_reach = is_out_of_reach(state, disk, node, reachable);
        let copies = nodes_with_copy(state, disk);
        let mut at_hand = nodes_with_copy_at_hand(state, disk, reachable);
        // Old files count once their node has made a replica of them. Until then, they may be gone with their pool.
        at_hand.retain(|other| state.replica(disk, *other).is_some_and(Replica::is_whole));
        let is_only = at_hand.iter().all(|other| *other == node);
        // The state does not know which copy is the newest, so each copy within reach counts.
        if !is_out_of_reach || !(is_only || reachable.contains(&node)) {
            continue;
        }

        // A replica that is to be deleted is intact until its node reports the deletion.
        let is_dropped = state.replica(disk, node).is_some_and(|it| !it.is_wanted());
        let is_replica = copies.contains(&node) || is_dropped;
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
            // Any replica may have the last copy of a snapshot that its VM has yet to get back.
            let has_replica = state.replica(DiskId::of_vm(salvage.vm), node).is_some();
            salvage.at.node == node || salvage.name.is_some() && has_replica
        })
        .filter_map(|salvage| Some(&state.vms.get(&salvage.vm)?.name))
        .collect()
}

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

/// Returns the next step for a volume without a VM of which no whole replica is within reach.
fn way_to_doubtful_volume(
    state: &State,
    group: &DiskGroup,
    reachable: &BTreeSet<NodeId>,
) -> Option<String> {
    let mut steps = Vec::new();
    let mut replicas = state.replicas_of(group).into_iter();
    if let Some((node, _)) = replicas.find(|(node, it)| it.is_wanted() && reachable.contains(node))
    {
        let command = group.name.command("failover");
        steps.push(format!("{command} looks for a copy on node {node}"));
    }
    let can_read =
        |node| reachable.contains(&node) && failure_of_pool(state, node, group.id).is_none();
    if state.is_outdated(group.id) && group.node.is_some_and(can_read) {
        let mut step = KEEP_OLD_VOLUME.to_owned();
        if state.storage.volumes.get(&group.id)?.vm.is_some() {
            step += &format!(", after {}", group.name.command("detach"));
        }
        steps.push(step);
    }
    (state.has_stamps() && !steps.is_empty()).then(|| steps.join("; "))
}

/// Returns the failure of a pool for which the promotion of a group waits, because a disk has left the group since.
pub(super) fn obstacle_of_promotion(state: &State, group: &DiskGroup) -> Option<String> {
    let promotion = state.promotion_of(group)?;
    let promotions = state.storage.promotions.iter();
    promotions
        .filter(|(_, its)| **its == promotion)
        .filter(|(disk, _)| group.disks.iter().all(|own| own.id != **disk))
        .find_map(|(disk, _)| failure_of_pool(state, promotion.node, *disk))
}

/// Returns the next step for a VM whose node can read its own disk, and has one of its volumes in a failed pool.
fn way_past_failed_volume(
    state: &State,
    group: &DiskGroup,
    node: NodeId,
    reachable: &BTreeSet<NodeId>,
) -> Option<String> {
    let (name, failure) = group.disks.iter().find_map(|disk| {
        let failure = failure_of_pool(state, node, disk.id)?;
        Some((state.name_of_disk(disk.id)?, failure))
    })?;
    let cause = format!("{name} is on node {node}, where {failure}");

    let mut others = reachable.clone();
    others.remove(&node);
    for disk in &group.disks {
        others = nodes_with_copy_at_hand(state, disk.id, &others);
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
    state: &State,
    vm: VmId,
    reachable: &BTreeSet<NodeId>,
) -> Option<String> {
    let volume = state.awaited_volume(vm)?;
    let name = &volume.definition.name;
    let (id, _) = state.volume_named(name).ok()?;
    let node = volume.node?;
    let detach = format!("go on with `blixard volume detach {name}`");

    let cause = if reachable.contains(&node) {
        let obstacle = state.pools.obstacle_of_copy(node, id);
        let obstacle = obstacle.or_else(|| obstacle_of_promotion(state, &state.disk_group(id)?));
        obstacle.map(|it| format!("where {it}: repair that"))
    } else {
        Some("which does not answer: start that node".to_owned())
    };
    if let Some(cause) = cause.filter(|_| volume.is_made) {
        return Some(format!(
            "volume {name} is on node {node}, {cause}, run `blixard volume failover {name}`, or {detach}"
        ));
    }

    let to = state.node_awaiting(volume)?;
    let obstacle = obstacle_of_arrival(state, to, id)?;
    Some(format!(
        "volume {name} cannot get to node {to}, where {obstacle}: repair that, or {detach}"
    ))
}

/// Returns the reason why a node has no pool to which it can write its copy of a disk. A lost copy is made anew.
fn obstacle_of_arrival(state: &State, node: NodeId, disk: DiskId) -> Option<String> {
    if state
        .pools
        .location(node, disk)
        .is_some_and(|it| !it.is_lost)
    {
        return state.pools.obstacle_of_copy(node, disk);
    }
    obstacle_of_pool(state, node, &state.pool_of_disk(disk)?)
}

/// Returns the reason why a node cannot write a new file to a pool.
pub(super) fn obstacle_of_pool(state: &State, node: NodeId, name: &PoolName) -> Option<String> {
    if name.is_default() {
        return None;
    }
    match state.pools.get(node, name) {
        Some(pool) => pool.obstacle(),
        None => Some(format!("pool {name} is missing")),
    }
}
