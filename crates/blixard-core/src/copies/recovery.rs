//! The checks that a recovery has to pass, and the starts that need one.

use super::advice::{obstacle_of_pool, way_to_awaited_volume};
use super::record::{Recovery, RecoverySource, VolumeSource};
use super::refusal::CopiesRefusal;
use crate::disk::{DiskGroup, Original};
use crate::limits::Checked;
use crate::point::{JobKind, RestoreSource};
use crate::pool::Space;
use crate::replica::ReplicaRefusal;
use crate::vm::{Vm, VmRefusal};
use crate::{DiskId, NodeId, Rejection, State, VmId};

#[doc(hidden)]
impl State {
    /// Returns true if the own disk of a VM was made, and is neither on its node nor on the way there.
    pub(crate) fn has_lost_disk(&self, vm: &Vm) -> bool {
        let disk = DiskId::of_vm(vm.id);
        let record = self.disks.get(&disk);
        record.is_some_and(|record| record.is_made && record.holders.is_empty())
            && matches!(self.original_of(disk), Original::Missing(_))
            && !self.points_of(vm.id).is_restoring()
    }

    /// Returns true if a recovery has to wait for the end of a VM's guest. A VM whose failover waits for its promotion
    /// has no guest, and its node reports no end of one.
    pub fn has_guest_to_stop(&self, vm: &Vm) -> bool {
        let awaits_promotion = self.storage.promotions.contains_key(&DiskId::of_vm(vm.id))
            && !self.moves.active.contains_key(&vm.id);
        vm.may_have_guest() && !awaits_promotion
    }

    /// Checks that the image and the volumes for which the restore of a VM waits can arrive.
    ///
    /// # Errors
    /// The reason why not, with the next step.
    pub fn check_restore_can_end(&self, id: VmId) -> Result<(), String> {
        let Some(vm) = self.vms.get(&id) else {
            return Ok(());
        };
        let name = &vm.name;
        let next_job = self.points_of(id).next_job().map(|job| &job.task);
        if next_job == Some(&JobKind::Restore(RestoreSource::Update)) {
            return Ok(());
        }

        // A container whose image is lost gets another one by an update, which needs a root disk to replace.
        let is_empty = next_job == Some(&JobKind::Restore(RestoreSource::Empty));
        let needs_image = !(is_empty && self.is_container(vm));
        let image = self.image_as_in(vm.name.project(), self.image_of_restore(vm));
        if let Some(image) = image
            && needs_image
            && image.holders.is_empty()
        {
            let image = &image.name;
            return Err(format!(
                "no node has image {image} any more: import it again, or restore a backup, which has it"
            ));
        }

        for (disk, volume) in self.volumes_of(id) {
            let is_elsewhere = volume.node != vm.placement.map(|at| at.node);
            let is_arriving = self.storage.promotions.contains_key(&disk);
            if volume.is_made && is_elsewhere && !is_arriving && self.needs_its_copies(disk) {
                let volume = &volume.definition.name;
                return Err(format!(
                    "volume {volume} is out of reach: run `blixard vm recover {name}`"
                ));
            }
        }
        match way_to_awaited_volume(self, id, &self.nodes_in_reach()) {
            Some(obstacle) if self.has_stamps() => Err(obstacle),
            _ => Ok(()),
        }
    }

    /// Checks all of a recovery that does not depend on whether the VM's guest has ended.
    ///
    /// # Errors
    /// The reason why apply would reject it.
    pub fn check_recovery(&self, recovery: &Recovery) -> Checked {
        let vm = self.vms.get(&recovery.vm).ok_or(Rejection::UnknownVm)?;
        let name = &vm.name;
        let node = recovery.node;
        if vm.desired.deleting {
            return Err(Rejection::VmDeleting(name.clone()));
        }
        if vm.epoch != recovery.epoch {
            return Err(VmRefusal::NodeChanged { vm: name.clone() }.into());
        }
        if !self.nodes.contains_key(&node) {
            return Err(Rejection::UnknownNode(node));
        }
        for (disk, source) in &recovery.volumes {
            check_volume_source(self, vm, *disk, *source)?;
        }

        let own = DiskId::of_vm(vm.id);
        let is_here = vm.placement.is_some_and(|at| at.node == node);
        match &recovery.source {
            RecoverySource::Disk if is_here && !self.has_lost_disk(vm) => {
                if let Some(obstacle) = self.pools.obstacle_of_copy(node, own) {
                    return Err(CopiesRefusal::PoolIsUnusable { node, obstacle }.into());
                }
                self.check_not_restoring(vm.id)
            }
            RecoverySource::Disk => Err(CopiesRefusal::DiskIsMissing {
                node,
                vm: name.clone(),
            }
            .into()),
            RecoverySource::Replica => {
                let group = self.group_of_recovery(recovery)?;
                for disk in &group.disks {
                    check_replica_is_usable(self, disk.id, node)?;
                }
                self.check_can_run(vm, &self.definition(vm), node)
            }
            RecoverySource::Trash(_) if !self.is_disk_made(vm.id) => {
                Err(CopiesRefusal::NoOwnDisk { vm: name.clone() }.into())
            }
            RecoverySource::Trash(entry) => {
                self.check_promotion_id((*entry).into())?;
                let volumes = Vec::from_iter(recovery.volumes_of_copy());
                self.check_entry_fits(vm, node, &volumes)
            }
            RecoverySource::Point(source) => check_point_fits(self, vm, source, recovery),
        }
    }

    /// Returns the disks of a VM's group that continue from the chosen copy. Its other volumes follow the VM later.
    pub(crate) fn group_of_recovery(&self, recovery: &Recovery) -> Result<DiskGroup, Rejection> {
        let own = DiskId::of_vm(recovery.vm);
        let mut group = self.group_for_failover(own).ok_or(Rejection::UnknownVm)?;
        let of_copy = Vec::from_iter(recovery.volumes_of_copy().chain([own]));
        group.disks.retain(|disk| of_copy.contains(&disk.id));
        if group.disks.is_empty() {
            return Err(CopiesRefusal::CopyLacksDisk {
                group: group.name.clone(),
            }
            .into());
        }
        Ok(group)
    }
}

/// Returns a disk of a VM's guest that is older than it has been, or was never written.
fn outdated_disk_of(state: &State, vm: VmId) -> Option<DiskId> {
    let mut disks = state.disks_of_guest(vm).into_iter();
    disks.find(|disk| state.lacks_its_content(*disk))
}

/// Refuses the start of a VM that would run on an old or empty disk.
pub(crate) fn check_has_its_data(state: &State, id: VmId) -> Checked {
    if !state.has_stamps() {
        return Ok(());
    }
    let Some(vm) = state.vms.get(&id) else {
        return Ok(());
    };
    // A VM that waits for a failover gets its disk from that failover, and starts then.
    let is_lost = state.has_lost_disk(vm) && !state.awaits_failover(vm);
    if !is_lost && outdated_disk_of(state, id).is_none() {
        return Ok(());
    }
    let advice = state.advice_on_vm(vm, &state.nodes_in_reach());
    Err(CopiesRefusal::CannotStart {
        vm: vm.name.clone(),
        advice: advice.unwrap_or_default(),
    }
    .into())
}

fn check_volume_source(state: &State, vm: &Vm, disk: DiskId, source: VolumeSource) -> Checked {
    let mut volumes = state.volumes_of(vm.id);
    if !volumes.any(|(id, _)| id == disk) {
        return Err(CopiesRefusal::VolumesChanged {
            vm: vm.name.clone(),
        }
        .into());
    }
    match source {
        VolumeSource::Replica(node) => check_replica_is_usable(state, disk, node),
        VolumeSource::SameCopy | VolumeSource::Detached => Ok(()),
    }
}

/// Checks that a node keeps a replica of a disk, and can read it. The state need not count that replica as whole:
/// after a pool has gone back, each disk of a group is complete, although they are not from one instant.
pub(super) fn check_replica_is_usable(state: &State, disk: DiskId, node: NodeId) -> Checked {
    let name = state.name_of_disk(disk).ok_or(Rejection::UnknownVm)?;
    // A restore on the node of a replica drops that replica, and may then fail. The node keeps the replica for as long
    // as it has a snapshot that its VM has yet to get.
    let mut salvages = state.storage.salvages.values();
    let is_kept = state.node_of_disk(disk) == Some(node)
        && salvages.any(|salvage| DiskId::of_vm(salvage.vm) == disk && salvage.at.node == node);
    if !state
        .replica(disk, node)
        .is_some_and(|replica| replica.is_wanted() || is_kept)
    {
        return Err(ReplicaRefusal::NoReplica {
            node,
            group: name.clone(),
        }
        .into());
    }
    match state.pools.obstacle_of_copy(node, disk) {
        Some(obstacle) => Err(ReplicaRefusal::ReplicaIsUnusable { node, obstacle }.into()),
        None => Ok(()),
    }
}

/// Checks that a node can write a snapshot, a backup or an empty disk for a VM.
fn check_point_fits(
    state: &State,
    vm: &Vm,
    source: &RestoreSource,
    recovery: &Recovery,
) -> Checked {
    let name = &vm.name;
    let node = recovery.node;
    let is_here = vm.placement.is_some_and(|at| at.node == node);
    let definition = state.definition(vm);
    if definition.disks.is_empty() {
        return Err(VmRefusal::Diskless { vm: name.clone() }.into());
    }
    match source {
        RestoreSource::Empty => {}
        RestoreSource::Backup(target, _) => {
            state.check_target_in(name.project(), target)?;
            state.target(target)?;
        }
        RestoreSource::Snapshot(of, point) if *of == vm.id && is_here => {
            state.snapshot(vm, *point)?;
        }
        _ => {
            return Err(CopiesRefusal::CopyIsMissing {
                node,
                vm: name.clone(),
            }
            .into());
        }
    }

    let own = DiskId::of_vm(vm.id);
    let disks = Vec::from_iter([own].into_iter().chain(recovery.volumes_of_copy()));
    // A failed pool comes first, because it may be the reason why other work on the node does not end.
    for disk in &disks {
        let pool = state.pool_of_disk(*disk).unwrap_or_default();
        if let Some(obstacle) = obstacle_of_pool(state, node, &pool) {
            return Err(CopiesRefusal::PoolIsUnusable { node, obstacle }.into());
        }
    }

    let mut needed = Space::default();
    for disk in disks {
        let pool = state.pool_of_disk(disk).unwrap_or_default();
        if state.node_of_disk(disk) == Some(node) {
            // The present file has to go to the trash, even if the disk is to get another pool.
            let is_lost = state
                .pools
                .location(node, disk)
                .is_some_and(|place| place.is_lost);
            if !is_lost && let Some(obstacle) = state.pools.obstacle_of_copy(node, disk) {
                return Err(CopiesRefusal::PoolIsUnusable { node, obstacle }.into());
            }
            continue;
        }
        state.check_no_work_on(disk, node)?;
        // If the node has a replica of the disk, the space is reserved already.
        if state.replica(disk, node).is_none() {
            let volume = state.storage.volumes.get(&disk);
            let mib = match volume {
                Some(volume) => volume.definition.size.0,
                None => definition.disk_mib(),
            };
            needed.add(&pool, mib);
        }
    }
    state.check_space(node, &needed)?;
    if is_here {
        return Ok(());
    }
    state.check_can_run(vm, &definition, node)
}
