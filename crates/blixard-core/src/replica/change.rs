//! Applies the decisions of the leader about replicas, and the reports of nodes.

use std::collections::BTreeSet;

use super::promotion::end_promotion;
use super::refusal::ReplicaRefusal;
use super::salvage::{
    remove_salvages_on, report_collected, report_not_salvaged, report_salvaged, salvage_event,
};
use crate::cluster::FeatureLevel;
use crate::disk::{
    self, GroupName, Original, Promotion, Replica, StorageEvent, StorageEventKind, StorageReport,
};
use crate::state::VmSet;
use crate::{
    Answer, Change, DiskId, EventKind, NodeId, Outcome, Rejection, State, VmId, container, volume,
};

impl State {
    /// Returns the event of a command about volumes or replicas that is about to be applied.
    pub(crate) fn storage_event(&self, change: &Change) -> Option<EventKind> {
        match change {
            Change::DefineVolume { id, definition } => {
                let what = if self.storage.volumes.contains_key(id) {
                    StorageEventKind::VolumeChanged
                } else {
                    StorageEventKind::VolumeCreated
                };
                Some(event(
                    GroupName::Volume(definition.name.clone()),
                    None,
                    what,
                ))
            }
            Change::DeleteVolume(id) => Some(event(
                name_of_volume(self, *id)?,
                None,
                StorageEventKind::VolumeDeleted,
            )),
            Change::FailOver(failover) => {
                let group = self.disk_group(failover.group)?;
                let what = StorageEventKind::FailedOver(failover.point_at);
                Some(event(group.name, Some(failover.to.node), what))
            }
            Change::ReportStorage { node, report } => report_event(self, *node, report),
            _ => None,
        }
    }
}

fn event(of: GroupName, node: Option<NodeId>, what: StorageEventKind) -> EventKind {
    EventKind::Storage(StorageEvent { of, node, what })
}

fn name_of_volume(state: &State, id: DiskId) -> Option<GroupName> {
    let volume = state.storage.volumes.get(&id)?;
    Some(GroupName::Volume(volume.definition.name.clone()))
}

/// Returns the event of a node's report that is about to be applied, or `None` if the report causes no event.
fn report_event(state: &State, node: NodeId, report: &StorageReport) -> Option<EventKind> {
    match report {
        StorageReport::VolumeArrived { volume, .. } => Some(event(
            name_of_volume(state, *volume)?,
            Some(node),
            StorageEventKind::VolumeMoved,
        )),
        StorageReport::Copied {
            disks,
            is_whole: true,
        } => {
            let group = state.disk_group(state.group_id_of(*disks.first()?))?;
            let known = *state.replicas_of(&group).get(&node)?;
            if known.is_whole() || group.replicas == 0 {
                return None;
            }
            Some(event(
                group.name,
                Some(node),
                StorageEventKind::ReplicaWhole,
            ))
        }
        StorageReport::Lag {
            group,
            replica,
            is_behind,
        } => {
            let group = state.disk_group(*group)?;
            let known = *state.replicas_of(&group).get(replica)?;
            let what = match (known.is_behind(), *is_behind) {
                (false, true) => StorageEventKind::ReplicaBehind,
                (true, false) => StorageEventKind::ReplicaCaughtUp,
                _ => return None,
            };
            Some(event(group.name, Some(*replica), what))
        }
        StorageReport::ImageOfCopy { vm, work, image } if state.is_promotion_of(*vm, *work) => {
            state.image_event(*vm, *image)
        }
        _ => salvage_event(state, node, report),
    }
}

/// Applies the leader's choice of the nodes that keep the replicas of a group.
pub(crate) fn set_replicas(state: &mut State, id: DiskId, nodes: &BTreeSet<NodeId>) -> Outcome {
    let group = disk::existing_group(state, id)?;
    if let Some(unknown) = nodes.iter().find(|node| !state.nodes.contains_key(node)) {
        return Err(Rejection::UnknownNode(*unknown));
    }

    // The leader may have decided before a failover, a migration or the removal of a node. Such a stale decision must
    // not drop the copies that are left.
    let drops_target =
        group.vm().is_some() && group.destination.is_some_and(|to| !nodes.contains(&to));
    if group.node.is_none_or(|own| nodes.contains(&own))
        || drops_target
        || state.promotion_of(&group).is_some()
    {
        return Err(ReplicaRefusal::NodeChanged {
            group: group.name.clone(),
        }
        .into());
    }

    let existing = state.replicas_of(&group);
    let dropped: Vec<NodeId> = existing
        .keys()
        .copied()
        .filter(|node| !nodes.contains(node))
        .collect();
    let whole = existing
        .iter()
        .filter(|(node, replica)| replica.is_whole() && nodes.contains(node))
        .count();
    if whole < usize::from(group.replicas) && !dropped.is_empty() {
        return Err(ReplicaRefusal::TooFewWouldRemain {
            group: group.name.clone(),
        }
        .into());
    }

    for disk in &group.disks {
        for node in &dropped {
            if let Some(replica) = disk::replica_mut(state, disk.id, *node) {
                *replica = Replica::Dropped;
            }
        }
        if let Some(record) = state.disks.get_mut(&disk.id) {
            record.has_had_replica |= !dropped.is_empty() && state.level >= FeatureLevel::FOURTH;
        }
        state.reindex_disk(disk.id);
        for node in nodes {
            state.add_replica(disk.id, *node, Replica::Copying);
        }
    }
    Ok(Answer::Done)
}

/// Forgets the replicas, promotions and salvages on a removed node, and leaves its volumes without a node.
pub(crate) fn remove_storage_of(state: &mut State, node: NodeId) {
    // Collect both lists first, because they are derived from the records that are removed below.
    let waiting: Vec<VmId> = state
        .vms_in(VmSet::On(None))
        .filter(|vm| state.awaits_failover(vm))
        .map(|vm| vm.id)
        .collect();
    let disks = state.disks_on(node);

    state.storage.replicas.retain(|_, replicas| {
        replicas.remove(&node);
        !replicas.is_empty()
    });
    state
        .storage
        .promotions
        .retain(|_, promotion| promotion.node != node);
    remove_salvages_on(state, node);
    for volume in state.storage.volumes.values_mut() {
        if volume.node == Some(node) {
            volume.node = None;
        }
    }
    for disk in disks {
        state.reindex_disk(disk);
    }

    for vm in waiting {
        if !state.has_copy_for_failover(vm) {
            state.forget_own_disk(vm);
        }
    }
}

pub(crate) fn report_storage(state: &mut State, node: NodeId, report: &StorageReport) -> Outcome {
    match report {
        StorageReport::VolumeMade(id) => return volume::report_made(state, *id, node),
        StorageReport::VolumeReleased(id, vm) => {
            return volume::report_released(state, *id, node, *vm);
        }
        StorageReport::VolumeArrived {
            volume,
            releases,
            promotion,
        } => {
            return volume::report_arrival(
                state,
                *volume,
                Promotion::new(*promotion, node),
                *releases,
            );
        }
        StorageReport::Salvaged(id, point) => {
            return report_salvaged(state, *id, node, point.as_ref());
        }
        StorageReport::NotSalvaged(id, reason) => {
            return report_not_salvaged(state, *id, node, reason);
        }
        StorageReport::Collected(id) => return report_collected(state, *id, node),
        StorageReport::ImageOfCopy { vm, work, image } => {
            return container::report_image_of_copy(state, node, *vm, *work, *image);
        }
        StorageReport::Copied { disks, is_whole } => {
            for disk in disks {
                // A disk without a node has no source to copy from, so its replicas keep their state. An operator
                // decides whether to fail over to them.
                let has_node = state
                    .disk_group(state.group_id_of(*disk))
                    .is_some_and(|group| group.node.is_some());
                if has_node && let Some(replica) = disk::replica_mut(state, *disk, node) {
                    *replica = Replica::wanted(*is_whole, replica.is_behind());
                }
            }
        }
        StorageReport::Deleted(disk, replica) => {
            if replica.is_wanted() || state.replica(*disk, node) != Some(*replica) {
                return Err(ReplicaRefusal::NoSuchOrder { node, disk: *disk }.into());
            }
            disk::forget_replica(state, *disk, node);
            state.finish_deletions();
        }
        // The node has not deleted a dropped replica, because that may be the last copy within reach.
        StorageReport::Kept(disk) => {
            let is_of_use = match state.original_of(*disk) {
                Original::On(own) | Original::Promoting(own) => own != node,
                Original::Missing(own) => own != Some(node) && state.may_use_replica(*disk),
                Original::Deleted => false,
            };
            if !is_of_use || state.replica(*disk, node) != Some(Replica::Dropped) {
                return Err(ReplicaRefusal::NoLongerOfUse { node, disk: *disk }.into());
            }
            state.set_replica(*disk, node, Replica::Lagging);
        }
        StorageReport::Promoted {
            id,
            snapshots,
            login,
        } => {
            end_promotion(state, Promotion::new(*id, node), snapshots, *login)?;
        }
        StorageReport::Lag {
            group,
            replica,
            is_behind,
        } => {
            let group = disk::existing_group(state, *group)?;
            if group.node != Some(node) {
                return Err(ReplicaRefusal::DiskIsElsewhere {
                    group: group.name.clone(),
                    node,
                }
                .into());
            }
            for disk in &group.disks {
                if let Some(replica) = disk::replica_mut(state, disk.id, *replica) {
                    *replica = Replica::wanted(replica.is_whole(), *is_behind);
                }
            }
        }
    }
    Ok(Answer::Done)
}

/// Checks that volumes, replicas and promotions belong to what exists.
pub(crate) fn check_storage(state: &State) -> Result<(), String> {
    let storage = &state.storage;
    for salvage in storage.salvages.values() {
        if !state.nodes.contains_key(&salvage.at.node) || !state.vms.contains_key(&salvage.vm) {
            return Err("old files belong to an unknown VM or node".to_owned());
        }
    }
    check_volumes(state)?;

    for (disk, replicas) in &storage.replicas {
        for (node, replica) in replicas {
            if !may_have_replica(state, *disk, *node, *replica) {
                return Err(
                    "a replica has no disk or no node, or is on the node of its disk".to_owned(),
                );
            }
        }
    }
    for (disk, promotion) in &storage.promotions {
        let replica = state.replica(*disk, promotion.node);
        if state.node_of_disk(*disk) != Some(promotion.node)
            || !replica.is_some_and(Replica::is_wanted)
        {
            return Err("a promotion has no replica on the node of its disk".to_owned());
        }
    }
    Ok(())
}

fn check_volumes(state: &State) -> Result<(), String> {
    let volumes = &state.storage.volumes;
    let names: BTreeSet<_> = volumes
        .values()
        .map(|volume| &volume.definition.name)
        .collect();
    if names.len() != volumes.len() {
        return Err("two volumes have one name".to_owned());
    }
    let mut nodes = volumes.values().filter_map(|volume| volume.node);
    if nodes.any(|node| !state.nodes.contains_key(&node)) {
        return Err("a volume is on an unknown node".to_owned());
    }

    let held: BTreeSet<_> = volumes
        .iter()
        .filter_map(|(id, volume)| Some((volume.vm?, *id)))
        .collect();
    let by_vm = state.storage.by_vm.iter();
    let indexed = by_vm.flat_map(|(vm, volumes)| volumes.iter().map(|id| (*vm, *id)));
    if !indexed.eq(held.iter().copied()) {
        return Err("the volumes by VM differ from the VMs of the volumes".to_owned());
    }
    if held.iter().any(|(vm, _)| !state.vms.contains_key(vm)) {
        return Err("an unknown VM has a volume".to_owned());
    }

    for vm in state.vms.values() {
        for name in &state.definition(vm).volumes {
            let found = state.volume_named(name);
            if !found.is_ok_and(|(_, volume)| volume.vm == Some(vm.id)) {
                return Err("a VM lists a volume that it does not have".to_owned());
            }
        }
    }
    Ok(())
}

/// Returns true if a node may have a replica of a disk in this state.
fn may_have_replica(state: &State, disk: DiskId, node: NodeId, replica: Replica) -> bool {
    if !state.nodes.contains_key(&node) {
        return false;
    }
    let is_own = state.node_of_disk(disk) == Some(node);
    if !replica.is_wanted() {
        // `Retired` also orders the node to delete the volume's file, so the disk's own node must not have that state.
        return !is_own || replica == Replica::Dropped;
    }
    let exists = state.storage.volumes.contains_key(&disk) || state.vm_with_disk(disk).is_some();
    exists && (!is_own || state.storage.promotions.contains_key(&disk))
}
