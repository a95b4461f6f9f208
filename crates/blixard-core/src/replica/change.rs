//! Applies the decisions of the leader about replicas, and the reports of nodes.

use std::collections::BTreeSet;

use super::promotion::end_promotion;
use super::refusal::ReplicaRefusal;
use super::salvage::{
    remove_salvages_on, report_collected, report_not_salvaged, report_salvaged, salvage_event,
};
use crate::cluster::FeatureLevel;
use crate::disk::{
    self, Failover, GroupName, Original, Promotion, Replica, Salvage, StorageEvent,
    StorageEventKind, StorageReport,
};
use crate::state::VmSet;
use crate::vm::Vm;
use crate::{
    Answer, Change, DiskId, EventKind, NodeId, Outcome, Rejection, State, VmId, container, volume,
};

impl State {
    /// Returns the event of a command about volumes or replicas that is about to be applied.
    pub(crate) fn storage_event(&self, change: &Change) -> Option<EventKind> {
        use StorageEventKind::*;

        let volume = |id: &DiskId| {
            Some(GroupName::Volume(
                self.storage.volumes.get(id)?.definition.name.clone(),
            ))
        };
        let (of, node, what) = match change {
            Change::DefineVolume { id, definition } => {
                let what = volume(id).map_or(VolumeCreated, |_| VolumeChanged);
                (GroupName::Volume(definition.name.clone()), None, what)
            }
            Change::DeleteVolume(id) => (volume(id)?, None, VolumeDeleted),
            Change::FailOver(Failover {
                group,
                to,
                point_at,
                ..
            }) => (
                self.disk_group(*group)?.name,
                Some(to.node),
                FailedOver(*point_at),
            ),
            Change::ReportStorage {
                node,
                report: StorageReport::VolumeArrived { volume: id, .. },
            } => (volume(id)?, Some(*node), VolumeMoved),
            Change::ReportStorage {
                node,
                report:
                    StorageReport::Copied {
                        disks,
                        is_whole: true,
                    },
            } => {
                let group = self.disk_group(self.group_id_of(*disks.first()?))?;
                self.replicas_of(&group)
                    .get(node)
                    .filter(|replica| !replica.is_whole() && group.replicas > 0)?;
                (group.name, Some(*node), ReplicaWhole)
            }
            Change::ReportStorage {
                report:
                    StorageReport::Lag {
                        group,
                        replica,
                        is_behind,
                    },
                ..
            } => {
                let group = self.disk_group(*group)?;
                self.replicas_of(&group)
                    .get(replica)
                    .filter(|known| known.is_behind() != *is_behind)?;
                (
                    group.name,
                    Some(*replica),
                    if *is_behind {
                        ReplicaBehind
                    } else {
                        ReplicaCaughtUp
                    },
                )
            }
            Change::ReportStorage {
                report: StorageReport::ImageOfCopy { vm, work, image },
                ..
            } if self.is_promotion_of(*vm, *work) => return self.image_event(*vm, *image),
            Change::ReportStorage { node, report } => return salvage_event(self, *node, report),
            _ => return None,
        };
        Some(EventKind::Storage(StorageEvent { of, node, what }))
    }
}

pub(crate) fn set_replicas(state: &mut State, id: DiskId, nodes: &BTreeSet<NodeId>) -> Outcome {
    let group = disk::existing_group(state, id)?;
    if let Some(unknown) = nodes.iter().find(|node| !state.nodes.contains_key(node)) {
        return Err(Rejection::UnknownNode(*unknown));
    }
    // A decision from before a failover or the removal of a node must not drop the copies that are left.
    let drops_target = group
        .vm()
        .and(group.destination)
        .is_some_and(|to| !nodes.contains(&to));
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
    let whole = existing
        .iter()
        .filter(|(node, replica)| replica.is_whole() && nodes.contains(node))
        .count();
    if whole < usize::from(group.replicas) && existing.keys().any(|node| !nodes.contains(node)) {
        return Err(ReplicaRefusal::TooFewWouldRemain {
            group: group.name.clone(),
        }
        .into());
    }

    for disk in &group.disks {
        for node in existing.keys().filter(|node| !nodes.contains(node)) {
            disk::replica_mut(state, disk.id, *node)
                .into_iter()
                .for_each(|replica| *replica = Replica::Dropped);
        }
        if let Some(record) = state.disks.get_mut(&disk.id) {
            let drops_any = existing.keys().any(|node| !nodes.contains(node));
            record.has_had_replica |= drops_any && state.level >= FeatureLevel::FOURTH;
        }
        state.reindex_disk(disk.id);
        nodes
            .iter()
            .for_each(|node| state.add_replica(disk.id, *node, Replica::Copying));
    }
    Ok(Answer::Done)
}

/// Forgets the replicas of a removed node, and that it has volumes.
pub(crate) fn remove_storage_of(state: &mut State, node: NodeId) {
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
    state
        .storage
        .volumes
        .values_mut()
        .filter(|volume| volume.node == Some(node))
        .for_each(|volume| volume.node = None);
    disks.into_iter().for_each(|disk| state.reindex_disk(disk));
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
                // Without the disk's node, a replica cannot change. An operator decides what it is still worth.
                let has_node = state
                    .disk_group(state.group_id_of(*disk))
                    .is_some_and(|it| it.node.is_some());
                if let Some(replica) = disk::replica_mut(state, *disk, node).filter(|_| has_node) {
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
    let is_member = |node: &NodeId| state.nodes.contains_key(node);
    let names: BTreeSet<_> = storage
        .volumes
        .values()
        .map(|volume| &volume.definition.name)
        .collect();
    let held: BTreeSet<_> = storage
        .volumes
        .iter()
        .filter_map(|(id, volume)| Some((volume.vm?, *id)))
        .collect();
    let indexed = storage
        .by_vm
        .iter()
        .flat_map(|(vm, volumes)| volumes.iter().map(|id| (*vm, *id)));
    let has_listed = |vm: &Vm| {
        let has = |name| {
            state
                .volume_named(name)
                .is_ok_and(|(_, volume)| volume.vm == Some(vm.id))
        };
        state.definition(vm).volumes.iter().all(has)
    };

    let node_of = |disk: &DiskId| match storage.volumes.get(disk) {
        Some(volume) => Some(volume.node),
        None => state
            .vm_with_disk(*disk)
            .map(|vm| vm.placement.map(|placement| placement.node)),
    };
    let mut replicas = storage
        .replicas
        .iter()
        .flat_map(|(disk, on)| on.iter().map(move |entry| (disk, entry)));
    let may_exist = |(disk, (node, replica)): (&DiskId, (&NodeId, &Replica))| {
        let is_own = node_of(disk) == Some(Some(*node));
        let may_be_wanted =
            node_of(disk).is_some() && (!is_own || storage.promotions.contains_key(disk));
        is_member(node)
            && if replica.is_wanted() {
                may_be_wanted
            } else {
                !is_own || *replica == Replica::Dropped
            }
    };
    let is_promotable = |(disk, Promotion { node, .. }): (&DiskId, &Promotion)| {
        node_of(disk) == Some(Some(*node))
            && state.replica(*disk, *node).is_some_and(Replica::is_wanted)
    };

    let is_known = |it: &Salvage| is_member(&it.at.node) && state.vms.contains_key(&it.vm);

    let rules = [
        (
            storage.salvages.values().all(is_known),
            "old files belong to an unknown VM or node",
        ),
        (
            names.len() == storage.volumes.len(),
            "two volumes have one name",
        ),
        (
            storage
                .volumes
                .values()
                .flat_map(|it| &it.node)
                .all(is_member),
            "a volume is on an unknown node",
        ),
        (
            indexed.eq(held.iter().copied()),
            "the volumes by VM differ from the VMs of the volumes",
        ),
        (
            held.iter().all(|(vm, _)| state.vms.contains_key(vm)),
            "an unknown VM has a volume",
        ),
        (
            state.vms.values().all(has_listed),
            "a VM lists a volume that it does not have",
        ),
        (
            replicas.all(may_exist),
            "a replica has no disk or no node, or is on the node of its disk",
        ),
        (
            storage.promotions.iter().all(is_promotable),
            "a promotion has no replica on the node of its disk",
        ),
    ];
    rules
        .iter()
        .find(|(holds, _)| !holds)
        .map_or(Ok(()), |(_, broken)| Err((*broken).to_owned()))
}
