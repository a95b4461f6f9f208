//! Groups of disks that are copied together.
//!
//! A VM forms a group with its own disk and the volumes that it has on its node. Every other volume is a group of its
//! own. A group has the id of its VM or volume.

use std::collections::{BTreeMap, BTreeSet};

use super::refusal::DiskRefusal;
use super::volume::{GroupName, Promotion, Replica, Salvage, Volume};
use crate::cluster::FeatureLevel;
use crate::vm::{Mebibytes, Rpo, Vm};
use crate::{DiskId, NodeId, PointId, PoolName, Rejection, State, VmId, VolumeName};

/// Disks of which points are made together.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskGroup {
    /// Id of the VM or volume.
    pub id: DiskId,
    /// Its name.
    pub name: GroupName,
    /// Its node, unless that was removed.
    pub node: Option<NodeId>,
    /// The disks. The own disk of a VM comes first.
    pub disks: Vec<GroupDisk>,
    /// Number of replicas that it should have.
    pub replicas: u8,
    /// Age that their points should not exceed. It is never zero: a stream carries the writes between two points.
    pub rpo: Rpo,
    /// Node to which it has to move.
    pub destination: Option<NodeId>,
}

/// Disk in a group.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupDisk {
    /// Its id.
    pub id: DiskId,
    /// Serial number of a volume. The own disk of a VM has none.
    pub serial: Option<VolumeName>,
    /// Its size.
    pub size: Mebibytes,
}

impl DiskGroup {
    /// Returns the id of the VM, if the group is one.
    pub fn vm(&self) -> Option<VmId> {
        self.name.vm().map(|_| self.id.owning_vm())
    }

    /// Returns the size of all its disks, in MiB.
    pub fn mib(&self) -> u64 {
        self.disks
            .iter()
            .fold(0, |sum, disk| sum.saturating_add(disk.size.0))
    }
}

impl GroupDisk {
    fn of_volume(id: DiskId, volume: &Volume) -> Self {
        Self {
            id,
            serial: Some(volume.serial.clone()),
            size: volume.definition.size,
        }
    }
}

fn node_of(vm: &Vm) -> Option<NodeId> {
    vm.placement.map(|placement| placement.node)
}

impl State {
    /// Returns the volume with this name.
    ///
    /// # Errors
    /// When there is none.
    pub fn volume_named(&self, name: &VolumeName) -> Result<(DiskId, &Volume), Rejection> {
        let found = self
            .storage
            .volumes
            .iter()
            .find(|(_, volume)| volume.definition.name == *name);
        found
            .map(|(id, volume)| (*id, volume))
            .ok_or_else(|| Rejection::UnknownVolume(name.clone()))
    }

    /// Returns true if a VM has a volume that it no longer lists.
    pub fn is_detaching(&self, volume: &Volume) -> bool {
        let vm = volume.vm.and_then(|vm| self.vms.get(&vm));
        vm.is_some_and(|vm| {
            !self
                .definition(vm)
                .volumes
                .contains(&volume.definition.name)
        })
    }

    /// Returns the node of the VM that lists a volume, whether or not the volume is already on that node.
    pub(crate) fn node_of_listing_vm(&self, volume: &Volume) -> Option<NodeId> {
        if self.is_detaching(volume) {
            return None;
        }
        node_of(self.vms.get(&volume.vm?)?)
    }

    /// Returns the volumes whose files the guest of a VM can use.
    pub fn ready_volumes(&self, vm: VmId) -> impl Iterator<Item = (DiskId, &Volume)> {
        self.volumes_of(vm).filter(|(id, volume)| {
            is_with_vm(self, volume) && !self.storage.promotions.contains_key(id)
        })
    }

    /// Returns a volume that a VM lists, and that is not ready on its node.
    pub fn awaited_volume(&self, vm: VmId) -> Option<&Volume> {
        let ready: BTreeSet<DiskId> = self.ready_volumes(vm).map(|(id, _)| id).collect();
        self.volumes_of(vm)
            .find(|(id, volume)| !ready.contains(id) && !self.is_detaching(volume))
            .map(|(_, volume)| volume)
    }

    /// Returns true if the node of a VM was removed, and another one has a copy of its disk. The scheduler does
    /// not place such a VM, because it would begin from its image.
    pub fn awaits_failover(&self, vm: &Vm) -> bool {
        vm.placement.is_none() && self.has_copy_for_failover(vm.id)
    }

    /// Returns true if a node has a whole replica of a VM's disk, or old files that will become one.
    pub(crate) fn has_copy_for_failover(&self, vm: VmId) -> bool {
        self.has_whole_replica(DiskId::of_vm(vm)) || self.nodes_with_old_disks(vm).next().is_some()
    }

    /// Returns the pools of a VM's volumes by their serial numbers, where they differ from that of its own disk.
    #[doc(hidden)]
    pub fn pools_of_volumes(&self, vm: &Vm) -> BTreeMap<VolumeName, PoolName> {
        let own = &self.definition(vm).pool;
        let volumes = self.volumes_of(vm.id).map(|(_, volume)| volume);
        volumes
            .filter(|volume| volume.definition.pool != *own)
            .map(|volume| (volume.serial.clone(), volume.definition.pool.clone()))
            .collect()
    }

    /// Returns the nodes that still have the disks from which a VM has failed over.
    pub(crate) fn nodes_with_old_disks(&self, vm: VmId) -> impl Iterator<Item = NodeId> {
        // Below level 4, those disks become a replica without a point, from which no VM can start. From level 4 on,
        // they count until the old node has saved them as a snapshot (`saved`).
        let are_usable = self.level >= FeatureLevel::FOURTH;
        let salvages = self.storage.salvages.values();
        salvages
            .filter(move |salvage| are_usable && salvage.vm == vm && salvage.saved.is_none())
            .map(|salvage| salvage.at.node)
    }

    /// Returns true if a node has a complete point of a disk.
    pub fn has_whole_replica(&self, disk: DiskId) -> bool {
        self.storage
            .replicas
            .get(&disk)
            .is_some_and(|replicas| replicas.values().any(|replica| replica.is_whole()))
    }

    /// Returns the group with this id. `None` for a VM that is being deleted, and for a volume that is part of its VM's
    /// group. A group never includes a disk that has not been made yet.
    pub fn disk_group(&self, id: DiskId) -> Option<DiskGroup> {
        match self.storage.volumes.get(&id) {
            Some(volume) => group_of_volume(self, id, volume),
            None => group_of_vm(self, self.vm_with_disk(id)?),
        }
    }

    /// Returns the groups that a node has.
    pub fn groups_on(&self, node: NodeId) -> impl Iterator<Item = DiskGroup> {
        let volumes = volumes_on(self, node).map(|(id, _)| id);
        self.vms_on(node)
            .map(|vm| DiskId::of_vm(vm.id))
            .chain(volumes)
            .filter_map(|id| self.disk_group(id))
    }

    /// Returns the id of the group to which a disk belongs.
    pub fn group_id_of(&self, disk: DiskId) -> DiskId {
        if let Some(volume) = self.storage.volumes.get(&disk)
            && let Some(vm) = volume.vm
            && is_with_vm(self, volume)
        {
            return DiskId::of_vm(vm);
        }
        disk
    }

    /// Returns the state of a node's replica of a disk.
    pub fn replica(&self, disk: DiskId, node: NodeId) -> Option<Replica> {
        self.storage.replicas.get(&disk)?.get(&node).copied()
    }

    /// Returns the replicas of a group. A replica is whole only if it has all disks.
    pub fn replicas_of(&self, group: &DiskGroup) -> BTreeMap<NodeId, Replica> {
        group
            .disks
            .iter()
            .filter_map(|disk| self.storage.replicas.get(&disk.id))
            .flatten()
            .filter(|(node, replica)| replica.is_wanted() && Some(**node) != group.node)
            .map(|(node, _)| (*node, combined_replica(self, group, *node)))
            .collect()
    }

    /// Returns the pending promotion of a group: the decision that a node turns its replicas into the disks themselves.
    pub fn promotion_of(&self, group: &DiskGroup) -> Option<Promotion> {
        group
            .disks
            .iter()
            .find_map(|disk| self.storage.promotions.get(&disk.id))
            .copied()
    }

    /// Checks that the files on the node of a group are its present disks, so that a replica may get a point of them.
    ///
    /// # Errors
    /// The reason why not.
    pub fn check_source(&self, group: &DiskGroup) -> Result<(), Rejection> {
        let name = &group.name;
        let is_restoring = group
            .vm()
            .is_some_and(|vm| self.points_of(vm).is_restoring());
        if is_restoring || self.promotion_of(group).is_some() {
            return Err(DiskRefusal::IsBeingChanged {
                group: name.clone(),
            }
            .into());
        }
        let own = self.disks.get(&group.id);
        if own.is_some_and(|disk| disk.is_made && disk.holders.is_empty()) {
            return Err(DiskRefusal::IsMissing {
                group: name.clone(),
            }
            .into());
        }
        Ok(())
    }

    /// Returns the VMs whose image a node needs for a replica of their disk, or for their migration.
    pub fn vms_copied_to(&self, node: NodeId) -> impl Iterator<Item = &Vm> {
        let here = self
            .disks_on(node)
            .into_iter()
            .filter(move |disk| self.replica(*disk, node).is_some_and(Replica::is_wanted));
        let without_disk = self
            .vms_moving_to(node)
            .filter(move |vm| self.replica(DiskId::of_vm(vm.id), node).is_none());
        here.filter_map(|disk| self.vm_with_disk(disk))
            .chain(without_disk)
    }

    /// Returns the VM's present node, once that node should fetch the snapshot of a salvage. `None` until then.
    pub(crate) fn collector_of(&self, salvage: &Salvage) -> Option<NodeId> {
        let disk = DiskId::of_vm(salvage.vm);
        // An outdated disk is an old copy, as when its pool was mounted with old content. A snapshot that is stored
        // there would be lost when the current content returns.
        let is_ready = salvage.saved.is_some()
            && !self.is_outdated(disk)
            && !self.storage.promotions.contains_key(&disk);

        let vm = self.vms.get(&salvage.vm)?;
        if !is_ready || vm.desired.deleting {
            return None;
        }
        node_of(vm)
    }

    /// Returns the snapshots of a VM that a node has to keep, although the state may not list them: the VM's node has
    /// yet to get them.
    pub fn uncollected_snapshots(&self, vm: VmId, node: NodeId) -> Vec<PointId> {
        self.storage
            .salvages
            .iter()
            .filter(|(_, salvage)| {
                // A salvage with a name stands for a snapshot from before the failover. Any replica may have its last
                // copy, so every node keeps it.
                salvage.vm == vm && (salvage.at.node == node || salvage.name.is_some())
            })
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns the own disk of a VM, and the volumes that its guest can use.
    pub fn disks_of_guest(&self, vm: VmId) -> Vec<DiskId> {
        let volumes = self.ready_volumes(vm).map(|(id, _)| id);
        [DiskId::of_vm(vm)].into_iter().chain(volumes).collect()
    }
}

/// Returns the group of a volume that exists, and that is not part of a VM's group.
fn group_of_volume(state: &State, id: DiskId, volume: &Volume) -> Option<DiskGroup> {
    if !volume.is_made || is_with_vm(state, volume) {
        return None;
    }
    Some(DiskGroup {
        id,
        name: GroupName::Volume(volume.definition.name.clone()),
        node: volume.node,
        disks: vec![GroupDisk::of_volume(id, volume)],
        replicas: volume.definition.replicas,
        rpo: Rpo::default(),
        destination: destination_of_volume(state, id, volume),
    })
}

/// Returns the node of the VM that waits for a volume, or else the node that a drain has chosen.
fn destination_of_volume(state: &State, id: DiskId, volume: &Volume) -> Option<NodeId> {
    if let Some(node) = state.node_of_listing_vm(volume) {
        return Some(node);
    }
    let drain = state.moves.drain_of(volume.node?)?;
    drain.volumes.get(&id).copied()
}

/// Returns the own disk of a VM and the volumes on its node, if there is any of them.
fn group_of_vm(state: &State, vm: &Vm) -> Option<DiskGroup> {
    if vm.desired.deleting {
        return None;
    }
    let id = DiskId::of_vm(vm.id);

    let mut disks = Vec::new();
    if let Some(own) = state.definition(vm).disks.first()
        && state.is_disk_made(vm.id)
    {
        disks.push(GroupDisk {
            id,
            serial: None,
            size: own.size,
        });
    }

    // The disks are copied together, so the highest number of replicas counts for all.
    let mut replicas = state.replicas_wanted(vm);
    for (volume_id, volume) in state.volumes_of(vm.id) {
        if is_with_vm(state, volume) {
            disks.push(GroupDisk::of_volume(volume_id, volume));
            replicas = replicas.max(volume.definition.replicas);
        }
    }
    if disks.is_empty() {
        return None;
    }

    let destination = match state.moves.active.get(&vm.id) {
        Some(migration) if !migration.is_committed() => Some(migration.to),
        _ => None,
    };
    let rpo = match state.rpo_of(vm) {
        Rpo::ZERO => Rpo::default(),
        rpo => rpo,
    };
    Some(DiskGroup {
        id,
        name: GroupName::Vm(vm.name.clone()),
        node: node_of(vm),
        disks,
        replicas,
        rpo,
        destination,
    })
}

/// Sums up a node's replicas of the disks of a group: whole if all are whole, and behind if any is behind.
fn combined_replica(state: &State, group: &DiskGroup, node: NodeId) -> Replica {
    let mut is_whole = true;
    let mut is_behind = false;
    for disk in &group.disks {
        let replica = state.replica(disk.id, node);
        is_whole &= replica.is_some_and(Replica::is_whole);
        is_behind |= replica.is_some_and(Replica::is_behind);
    }
    Replica::wanted(is_whole, is_behind)
}

/// Returns true if a volume belongs to the group of its VM.
fn is_with_vm(state: &State, volume: &Volume) -> bool {
    let Some(vm) = volume.vm.and_then(|vm| state.vms.get(&vm)) else {
        return false;
    };
    volume.is_made
        && volume.node == node_of(vm)
        && (volume.node.is_some() || state.awaits_failover(vm))
}

pub(super) fn volumes_on(state: &State, node: NodeId) -> impl Iterator<Item = (DiskId, &Volume)> {
    let volumes = state
        .disks_on(node)
        .into_iter()
        .filter_map(|id| Some((id, state.storage.volumes.get(&id)?)));
    volumes.filter(move |(_, volume)| volume.node == Some(node))
}
