//! The recovery of a VM: gives it the disks of one of its copies, and starts it afterwards.
//!
//! A recovery is recorded as a `Restore`. From a snapshot, a backup or the empty disk, a job writes the disks. From a
//! replica or the trash, a promotion turns the existing copy into the disks.

use super::progress::{Progress, end_operation, failed, name_of_source};
use super::record::{Operation, OperationFailure, OperationSteps, Restore, RestoreStep};
use super::restore::check_import_goes_on;
use crate::copies::{Recovery, RecoverySource, VolumeSource};
use crate::disk::{Disk, Failover, GroupName, Promotion, Replica, StorageEvent, StorageEventKind};
use crate::failover::FailoverRefusal;
use crate::limits::{Checked, STOP_TIMEOUT_MS_DEFAULT};
use crate::point::{Job, JobKind, RestoreSource};
use crate::stamp::OwnCopy;
use crate::trash::Restoration;
use crate::vm::{DefineVm, VmRefusal};
use crate::{
    DiskId, ErrorCode, EventKind, NodeId, OperationId, Rejection, State, UnixMs, VmId, lease,
    lifecycle, replica,
};

/// Returns an id for the promotion of a volume that does not come with its VM.
fn promotion_of_volume(id: OperationId, disk: DiskId, node: NodeId) -> Promotion {
    let mut promotion = Promotion::new(id.into(), node);
    let mut hasher = blake3::Hasher::new();
    hasher.update(&id.0).update(&disk.0);
    hasher.finalize_xof().fill(&mut promotion.id.0);
    promotion
}

impl Recovery {
    /// Returns the origin of the content, as the record of the operation has it.
    pub(crate) fn restore_source(&self) -> RestoreSource {
        match &self.source {
            RecoverySource::Point(source) => source.clone(),
            RecoverySource::Disk | RecoverySource::Replica | RecoverySource::Trash(_) => {
                RestoreSource::CopyOn(self.node)
            }
        }
    }
}

pub(super) fn new_recovery(state: &State, recovery: &Recovery, at: UnixMs) -> Restore {
    let source = recovery.restore_source();
    Restore {
        snapshot: name_of_source(state, &source),
        source,
        step: RestoreStep::Restoring,
        restarts: recovery.starts,
        original: None,
        // Only the earlier steps of a restore have a deadline.
        deadline: at,
    }
}

pub(super) fn begin_recovery(
    state: &mut State,
    id: OperationId,
    recovery: &Recovery,
    at: UnixMs,
) -> Checked {
    check_import_goes_on(state, id, at)?;
    state.check_recovery(recovery)?;
    check_guest_has_ended(state, recovery)?;

    // Any step below may fail, and a rejected command must change nothing. So the steps work on a clone of the state.
    // That is affordable because recoveries are rare.
    let mut next = state.clone();
    end_earlier_restores(&mut next, id, recovery.vm, at);
    count_replicas_as_whole(&mut next, recovery);
    replace_volumes(&mut next, id, recovery, at)?;
    replace_own_disk(&mut next, id, recovery, at)?;
    if !recovery.starts {
        lifecycle::stop_vm(&mut next, recovery.vm, STOP_TIMEOUT_MS_DEFAULT)?;
    }
    *state = next;
    Ok(())
}

fn check_guest_has_ended(state: &State, recovery: &Recovery) -> Checked {
    let vm = &state.vms[&recovery.vm];
    let name = &vm.name;
    if state.runs_under_lease(vm) {
        return Err(FailoverRefusal::VmHasLease { vm: name.clone() }.into());
    }
    let stays = vm.placement.is_some_and(|at| at.node == recovery.node);
    if stays && state.has_guest_to_stop(vm) {
        return Err(VmRefusal::NotStopped { vm: name.clone() }.into());
    }
    Ok(())
}

/// Ends the restores that a recovery takes the place of. They must not start the VM later.
fn end_earlier_restores(state: &mut State, id: OperationId, vm: VmId, at: UnixMs) {
    let mut earlier = Vec::new();
    for operation in state.operations.running.values_mut() {
        if operation.id != id
            && operation.vm_id() == Some(vm)
            && let OperationSteps::Restore(restore) = &mut operation.task
        {
            restore.restarts = false;
            earlier.push(operation.id);
        }
    }
    for id in earlier {
        let failure = OperationFailure::new(ErrorCode::Cancelled, "a recovery has replaced it");
        end_operation(state, id, Some(failure), at);
    }
}

/// Records that the chosen replicas are complete. Their nodes have just confirmed that for this recovery, which
/// overrides their earlier reports.
fn count_replicas_as_whole(state: &mut State, recovery: &Recovery) {
    let own = (DiskId::of_vm(recovery.vm), VolumeSource::SameCopy);
    for (disk, source) in recovery.volumes.clone().into_iter().chain([own]) {
        let node = match source {
            VolumeSource::Replica(node) => node,
            VolumeSource::SameCopy if recovery.source == RecoverySource::Replica => recovery.node,
            VolumeSource::SameCopy | VolumeSource::Detached => continue,
        };
        if matches!(
            state.replica(disk, node),
            Some(Replica::Copying | Replica::Dropped)
        ) {
            state.set_replica(disk, node, Replica::Whole);
        }
    }
}

/// Deals with the volumes that do not come from the same copy as the VM's own disk.
fn replace_volumes(state: &mut State, id: OperationId, recovery: &Recovery, at: UnixMs) -> Checked {
    // Drops a suspended guest, because its memory does not fit other disks. Cancels the jobs, because a restore in
    // progress would block the changes of the volumes below.
    state.abandon_run(recovery.vm, "it is being recovered");
    state.cancel_jobs(recovery.vm, "the VM is being recovered");

    let mut definition = state.definition(&state.vms[&recovery.vm]).into_owned();
    let volumes_before = definition.volumes.len();
    for (disk, source) in &recovery.volumes {
        match source {
            VolumeSource::SameCopy => {}
            VolumeSource::Replica(node) => {
                state.replace_by_copy(*disk, promotion_of_volume(id, *disk, *node));
            }
            VolumeSource::Detached => {
                let name = &state.storage.volumes[disk].definition.name;
                definition.volumes.retain(|listed| listed != name);
            }
        }
    }
    if definition.volumes.len() != volumes_before {
        state.define_vm(&DefineVm::change(recovery.vm, definition), at)?;
    }
    Ok(())
}

fn replace_own_disk(
    state: &mut State,
    id: OperationId,
    recovery: &Recovery,
    at: UnixMs,
) -> Checked {
    let own = DiskId::of_vm(recovery.vm);
    let from = state.node_of_disk(own);
    let promotion = Promotion::new(id.into(), recovery.node);
    let failover = Failover::new(own, from, promotion, recovery.point_at);

    match &recovery.source {
        RecoverySource::Disk => {
            for disk in [own].into_iter().chain(recovery.volumes_of_copy()) {
                if state.is_outdated(disk) {
                    state.set_own_copy(disk, OwnCopy::Accepted);
                    lease::forget_sync(state, recovery.vm);
                }
            }
        }
        RecoverySource::Replica => {
            let group = state.group_of_recovery(recovery)?;
            state.check_promotion_id(promotion.id)?;
            state.add_salvage(&group, &failover);
            for disk in &group.disks {
                state.replace_by_copy(disk.id, promotion);
            }
            state.place_anew(recovery.vm, recovery.node);

            // A volume that was on another node than its VM is a group of its own.
            for disk in recovery.volumes_of_copy() {
                let replica = state.replica(disk, recovery.node);
                if replica.is_some_and(Replica::is_whole)
                    && state.node_of_disk(disk) != Some(recovery.node)
                {
                    state.replace_by_copy(disk, promotion_of_volume(id, disk, recovery.node));
                }
            }
        }
        RecoverySource::Trash(entry) => {
            let entry = Promotion::new((*entry).into(), recovery.node);
            let mut restoration = Restoration::new(own, entry, recovery.point_at);
            restoration.from = from;
            restoration.volumes = recovery.volumes_of_copy().collect();
            state.restore_entry(&restoration, at)?;
        }
        RecoverySource::Point(source) => {
            state.check_promotion_id(id.into())?;
            make_way_for_restore(state, recovery, &failover)?;
            let job = Job::new(id.into(), JobKind::Restore(source.clone()));
            let points = state.points.vms.entry(recovery.vm).or_default();
            points.jobs.push(job);
            state.hold_for_restore(recovery.vm);
        }
    }
    Ok(())
}

/// Assigns a VM and the volumes of its point to the node that will restore them. The old disks are saved as a snapshot
/// if their node returns.
fn make_way_for_restore(state: &mut State, recovery: &Recovery, failover: &Failover) -> Checked {
    let vm = recovery.vm;
    let node = recovery.node;
    let own = DiskId::of_vm(vm);
    let disks = Vec::from_iter([own].into_iter().chain(recovery.volumes_of_copy()));
    let changes_node = failover.from != Some(node);

    if changes_node {
        let mut group = state.disk_group(own).ok_or(Rejection::UnknownVm)?;
        group.disks.retain(|disk| disks.contains(&disk.id));
        if state.has_lost_disk(&state.vms[&vm]) {
            replica::salvage_snapshots_of_replicas(state, vm, failover);
        } else {
            state.add_salvage(&group, failover);
        }
        state.keep_snapshots(vm, &[]);
    } else if state.pools.obstacle_of_copy(node, own).is_some() {
        state.seek_snapshots_again(vm);
    }
    for disk in disks {
        let was_arriving = state.storage.promotions.remove(&disk).is_some();
        // The restore overwrites this disk on the node, so a replica there is dropped. The trash keeps that replica for
        // as long as no other copy has its writes.
        if state.replica(disk, node).is_some() {
            state.set_replica(disk, node, Replica::Dropped);
        }
        if let Some(volume) = state.storage.volumes.get_mut(&disk) {
            let was_on = volume.node.replace(node);
            volume.releases += 1;
            if was_on != Some(node) || was_arriving {
                state.set_own_copy(disk, OwnCopy::Unwritten);
            }
        }
        state.reindex_disk(disk);
    }
    if changes_node {
        state
            .disks
            .entry(own)
            .or_insert(Disk::new(vm, Default::default(), true));
        state.place_anew(vm, node);
    }
    Ok(())
}

/// Returns the condition of a recovery from a copy on this node.
pub(super) fn progress_of_promotion(
    state: &State,
    operation: &Operation,
    node: NodeId,
) -> Progress {
    let vm = operation.vm_id().and_then(|id| state.vms.get(&id));
    let Some(vm) = vm.filter(|vm| !vm.desired.deleting) else {
        return failed(ErrorCode::VmNotFound, "the VM was deleted");
    };
    if vm.placement.is_none_or(|at| at.node != node) {
        return failed(ErrorCode::Conflict, "the VM has left that node meanwhile");
    }
    let own = DiskId::of_vm(vm.id);
    if state.storage.promotions.contains_key(&own) {
        return Progress::Running;
    }
    Progress::Ended(None)
}

/// Returns the event of a recovery that is about to begin. The job of any other recovery has its own event.
pub(super) fn recovery_event(state: &State, recovery: &Recovery) -> Option<EventKind> {
    if !matches!(
        recovery.source,
        RecoverySource::Replica | RecoverySource::Trash(_)
    ) {
        return None;
    }
    Some(EventKind::Storage(StorageEvent {
        of: GroupName::Vm(state.vms.get(&recovery.vm)?.name.clone()),
        node: Some(recovery.node),
        what: StorageEventKind::FailedOver(recovery.point_at),
    }))
}
