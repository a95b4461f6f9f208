//! Deletions with and without the trash, and restores from it.

use std::collections::BTreeSet;

use super::record::{Restoration, TrashChange};
use super::refusal::TrashRefusal;
use crate::cluster::FeatureLevel;
use crate::disk::DiskRefusal;
use crate::disk::{
    Deletion, Disk, DiskOwner, Failover, GroupName, OwningVm, Promotion, Replica, StorageEvent,
    StorageEventKind,
};
use crate::limits::{self, VOLUMES_MAX, VOLUMES_PER_VM_MAX, at_most, check_limit};
use crate::pool::Space;
use crate::vm::{DefineVm, Power, VmRefusal, VolumeDefinition};
use crate::volume::{self, VolumeRefusal};
use crate::{
    Answer, AuditOperation, Change, DiskId, EventKind, NodeId, Outcome, PointId, Rejection, State,
    UnixMs, VmId, VmRequest, VolumeName, lifecycle,
};

/// Length of the name or id in the record of an emptied trash.
const NAME_BYTES_MAX: usize = 128;

/// Returns the id of the salvage for the disks that a restore leaves on the VM's old node. The id depends on the epoch
/// as well as on the trash entry, because a failover may overtake the restore, and a user then restores the same entry
/// again.
fn id_of_left_files(entry: PointId, epoch: u64) -> PointId {
    PointId((u64::from_be_bytes(entry.0) ^ epoch.reverse_bits()).to_be_bytes())
}

impl State {
    pub(crate) fn restore_entry(&mut self, restoration: &Restoration, at: UnixMs) -> Outcome {
        let Restoration { disk, entry, .. } = *restoration;
        let node = entry.node;
        self.nodes.get(&node).ok_or(Rejection::UnknownNode(node))?;
        at_most("volumes", restoration.volumes.len(), VOLUMES_PER_VM_MAX)?;
        self.check_promotion_id(entry.id)?;
        self.check_no_work_on(disk, node)?;

        let vm = disk.owning_vm();
        let disks = match &restoration.owner {
            Some(DiskOwner::Vm(owner)) => add_restored_vm(self, vm, owner, node, at)?,
            Some(DiskOwner::Volume(definition, serial)) => {
                add_restored_volume(self, disk, definition, serial, node, at)?
            }
            None if self.storage.volumes.contains_key(&disk) => {
                check_replaced_volume(self, restoration)?
            }
            None => leave_present_disks(self, vm, restoration)?,
        };

        self.deletions.remove(&disk);
        for disk in disks {
            self.set_replica(disk, node, Replica::Whole);
            self.replace_by_copy(disk, entry);
        }
        let Some(record) = self.vms.get_mut(&vm) else {
            return Ok(Answer::Done);
        };
        // The VM stays off, and counts as started, because its disk has the data of a guest.
        record.desired.power = Power::Off;
        record.desired.run = record.desired.run.max(1);
        let mut record = Disk::new(vm, BTreeSet::new(), true);
        // The state has forgotten the replicas of a deleted VM, but the trash of their nodes has not.
        record.has_had_replica = true;
        self.disks.insert(disk, record);
        let answer = self.place_anew(vm, node);
        self.seek_lost_snapshots(vm, restoration.point_at);
        self.finish_resize(vm);
        Ok(answer)
    }
}

pub(crate) fn change_trash(state: &mut State, change: &TrashChange, at: UnixMs) -> Outcome {
    let (disk, answer) = match change {
        TrashChange::PurgeVm(id, revision) => (
            DiskId::of_vm(*id),
            lifecycle::delete_vm(state, *id, *revision)?,
        ),
        TrashChange::PurgeVolume(id) => (*id, volume::delete_volume(state, *id)?),
        TrashChange::Restore(restoration) => return state.restore_entry(restoration, at),
        TrashChange::Empty(name) => {
            let bytes = name.as_ref().map_or(0, String::len);
            at_most("bytes in a name", bytes, NAME_BYTES_MAX)?;
            return Ok(Answer::Done);
        }
    };
    state.deletions.insert(disk, Deletion::Purged);
    state.finish_deletions();
    Ok(answer)
}

fn add_restored_vm(
    state: &mut State,
    id: VmId,
    owner: &OwningVm,
    node: NodeId,
    at: UnixMs,
) -> Result<Vec<DiskId>, Rejection> {
    let names: BTreeSet<_> = owner
        .snapshots
        .iter()
        .map(|snapshot| &snapshot.name)
        .collect();
    at_most("snapshots", names.len(), limits::SNAPSHOTS_PER_VM_MAX)?;
    if names.len() != owner.snapshots.len() {
        return Err(TrashRefusal::SnapshotNamedTwice.into());
    }
    let mut command = DefineVm::create(id, owner.definition.clone());
    command.files.clone_from(&owner.files);
    let plan = state.plan_definition(&command)?;
    if plan.vm().image() != owner.image || plan.definition().disks.is_empty() {
        return Err(TrashRefusal::NeedsDiskAndImage.into());
    }
    state.check_room(plan.vm(), plan.definition(), node)?;

    state.define_vm(&command, at)?;
    if let Some(first) = owner.first_image {
        state.storage.first_images.insert(id, first);
    }
    if !owner.snapshots.is_empty() {
        let points = state.points.vms.entry(id).or_default();
        points.snapshots.clone_from(&owner.snapshots);
    }
    Ok(vec![DiskId::of_vm(id)])
}

fn add_restored_volume(
    state: &mut State,
    id: DiskId,
    definition: &VolumeDefinition,
    serial: &VolumeName,
    node: NodeId,
    at: UnixMs,
) -> Result<Vec<DiskId>, Rejection> {
    volume::check_definition(definition)?;
    let name = &definition.name;
    if state.volume_named(name).is_ok() {
        return Err(VolumeRefusal::NameTaken {
            volume: name.clone(),
        }
        .into());
    }
    if state.storage.volumes.contains_key(&id) || state.vm_with_disk(id).is_some() {
        return Err(DiskRefusal::IdTaken { disk: id }.into());
    }
    check_limit(state.storage.volumes.len(), VOLUMES_MAX, "volumes")?;
    state.check_project(&name.project_name())?;
    state.check_volume_quota(definition)?;
    state.check_space(node, &Space::of_volume(definition))?;

    let stored = VolumeDefinition {
        image: None,
        ..definition.clone()
    };
    state.add_volume(id, stored, serial.clone(), None, at);
    state
        .storage
        .volumes
        .entry(id)
        .and_modify(|volume| volume.is_made = true);
    Ok(vec![id])
}

/// Checks that the file of an existing volume may be replaced.
fn check_replaced_volume(
    state: &State,
    restoration: &Restoration,
) -> Result<Vec<DiskId>, Rejection> {
    let volume = &state.storage.volumes[&restoration.disk];
    state.check_unused(volume)?;
    if volume.node != restoration.from || !volume.is_made {
        let name = &volume.definition.name;
        return Err(VolumeRefusal::NodeChanged {
            volume: name.clone(),
        }
        .into());
    }
    Ok(vec![restoration.disk])
}

/// Checks that the disks of an existing VM may be replaced, and records those that it leaves on another node.
fn leave_present_disks(
    state: &mut State,
    id: VmId,
    restoration: &Restoration,
) -> Result<Vec<DiskId>, Rejection> {
    let vm = state.vms.get(&id).ok_or(Rejection::UnknownVm)?;
    let name = &vm.name;
    let node = restoration.entry.node;
    if vm.desired.deleting {
        return Err(Rejection::VmDeleting(name.clone()));
    }
    if vm.placement.map(|at| at.node) != restoration.from {
        return Err(VmRefusal::NodeChanged { vm: name.clone() }.into());
    }
    let is_here = restoration.from == Some(node);
    if state.runs_under_lease(vm) || is_here && vm.may_have_guest() {
        return Err(VmRefusal::NotStopped { vm: name.clone() }.into());
    }
    // A restore on another node is allowed during a committed migration: no command can cancel that migration, and its
    // new node may be lost. The new placement ends the migration.
    let is_committed = state
        .moves
        .active
        .get(&id)
        .is_some_and(|migration| migration.is_committed());
    if is_here || !is_committed {
        state.check_not_moving(id)?;
    }
    if is_here {
        state.check_not_suspended(id)?;
        state.check_not_restoring(id)?;
    }
    state.check_entry_fits(vm, node, &restoration.volumes)?;

    let own = DiskId::of_vm(id);
    let disks = state.disks_of_entry(id, &restoration.volumes);
    if let Some(mut group) = state.disk_group(own).filter(|_| !is_here) {
        group.disks.retain(|disk| disks.contains(&disk.id));
        let Restoration {
            from,
            entry,
            point_at,
            ..
        } = *restoration;
        let left = Promotion::new(id_of_left_files(entry.id, vm.epoch), node);
        state.add_salvage(&group, &Failover::new(own, from, left, point_at));
    }
    Ok(disks)
}

fn restored_name(state: &State, restoration: &Restoration) -> Option<GroupName> {
    let known = || state.owner_of(restoration.disk);
    restoration
        .owner
        .clone()
        .or_else(known)
        .map(|owner| owner.name())
}

/// Returns the events of a change that is about to be applied.
pub(crate) fn trash_events(state: &State, change: &TrashChange) -> Vec<EventKind> {
    let restoration = match change {
        TrashChange::PurgeVm(id, _) => return state.order_events(*id, VmRequest::Delete),
        TrashChange::PurgeVolume(id) => {
            return Vec::from_iter(state.storage_event(&Change::DeleteVolume(*id)));
        }
        TrashChange::Empty(_) => return Vec::new(),
        TrashChange::Restore(restoration) => restoration,
    };
    // Nodes of release 0.4.0 record each restore as a failover.
    let what = if state.level >= FeatureLevel::FIFTH {
        StorageEventKind::LeftTrash(restoration.point_at)
    } else {
        StorageEventKind::FailedOver(restoration.point_at)
    };
    let continues = |of| {
        EventKind::Storage(StorageEvent {
            of,
            node: Some(restoration.entry.node),
            what,
        })
    };
    Vec::from_iter(restored_name(state, restoration).map(continues))
}

/// Returns the operation and the object of the audit entry for a change.
pub(crate) fn trash_operation(state: &State, change: &TrashChange) -> (AuditOperation, String) {
    let name_of = |disk: DiskId| match state.owner_of(disk) {
        Some(owner) => owner.name().as_str().to_owned(),
        None => disk.to_string(),
    };
    let object = match change {
        TrashChange::PurgeVm(id, _) => {
            let name = name_of(DiskId::of_vm(*id));
            return (AuditOperation::DeleteVm, format!("{name} purge"));
        }
        TrashChange::PurgeVolume(id) => format!("delete volume {} purge", name_of(*id)),
        TrashChange::Empty(name) => format!("trash empty {}", name.as_deref().unwrap_or("all")),
        TrashChange::Restore(restore) => {
            let name = restored_name(state, restore);
            let name = name.map_or(restore.disk.to_string(), |name| name.to_string());
            format!(
                "trash restore {name} entry={} node={}",
                restore.entry.id, restore.entry.node
            )
        }
    };
    (AuditOperation::ChangeSettings, object)
}
