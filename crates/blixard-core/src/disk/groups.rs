//! Groups of disks that are copied together, and the work that they give a node.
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
    /// Age that they should not exceed.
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

/// Work of a node on volumes or replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum DiskStep {
    /// Create the file of a volume.
    Create(DiskId),
    /// Take a volume from the guest of a VM that no longer lists it.
    Release(DiskId, VmId),
    /// Keep the replicas of a group up to date.
    Replicate(DiskId),
    /// Report the replicas of an own group that fall behind.
    Watch(DiskId),
    /// Promote the replicas of a group that wait for that.
    Promote(DiskId),
    /// Delete the replica of a disk.
    Delete(DiskId),
    /// Save the disks that a failover has left here as a snapshot, and turn them into a replica.
    Salvage(PointId),
    /// Get that snapshot from the old node of an own VM.
    Collect(PointId),
    /// Turn the files that a move has left here into a replica.
    Vacate(PointId),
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

    /// Returns the node of the VM that lists a volume.
    pub(crate) fn node_awaiting(&self, volume: &Volume) -> Option<NodeId> {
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
        let is_ready = |id: DiskId| self.ready_volumes(vm).any(|(ready, _)| ready == id);
        self.volumes_of(vm)
            .find(|(id, volume)| !is_ready(*id) && !self.is_detaching(volume))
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
        // Below level 4, those disks become a replica without a point.
        let are_usable = self.level >= FeatureLevel::FOURTH;
        let salvages = self.storage.salvages.values();
        salvages
            .filter(move |it| are_usable && it.vm == vm && it.saved.is_none())
            .map(|it| it.at.node)
    }

    /// Returns true if a node has a complete point of a disk.
    pub fn has_whole_replica(&self, disk: DiskId) -> bool {
        self.storage
            .replicas
            .get(&disk)
            .is_some_and(|replicas| replicas.values().any(|replica| replica.is_whole()))
    }

    /// Returns the group with this id. A VM that is being deleted is none, and no group has a disk that was never made.
    pub fn disk_group(&self, id: DiskId) -> Option<DiskGroup> {
        if let Some(volume) = self.storage.volumes.get(&id) {
            return (volume.is_made && !is_with_vm(self, volume)).then(|| DiskGroup {
                id,
                name: GroupName::Volume(volume.definition.name.clone()),
                node: volume.node,
                disks: vec![GroupDisk::of_volume(id, volume)],
                replicas: volume.definition.replicas,
                rpo: Rpo::default(),
                destination: self
                    .node_awaiting(volume)
                    .or_else(|| self.moves.drain_of(volume.node?)?.volumes.get(&id).copied()),
            });
        }

        let vm = self.vm_with_disk(id).filter(|vm| !vm.desired.deleting)?;
        let definition = self.definition(vm);
        let own = definition.disks.first().map(|disk| GroupDisk {
            id,
            serial: None,
            size: disk.size,
        });
        let own = own.filter(|_| self.is_disk_made(vm.id));
        let volumes = || {
            self.volumes_of(vm.id)
                .filter(|(_, volume)| is_with_vm(self, volume))
        };
        let disks: Vec<_> = own
            .into_iter()
            .chain(volumes().map(|(id, it)| GroupDisk::of_volume(id, it)))
            .collect();
        let replicas = volumes()
            .map(|(_, volume)| volume.definition.replicas)
            .fold(self.replicas_wanted(vm), u8::max);
        let name = GroupName::Vm(vm.name.clone());
        let rpo = self.rpo_of(vm);
        (!disks.is_empty()).then_some(DiskGroup {
            id,
            name,
            node: node_of(vm),
            disks,
            replicas,
            rpo,
            destination: self
                .moves
                .active
                .get(&vm.id)
                .filter(|it| !it.is_committed())
                .map(|it| it.to),
        })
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
        let volume = self
            .storage
            .volumes
            .get(&disk)
            .filter(|volume| is_with_vm(self, volume));
        volume
            .and_then(|volume| volume.vm)
            .map_or(disk, DiskId::of_vm)
    }

    /// Returns the state of a node's replica of a disk.
    pub fn replica(&self, disk: DiskId, node: NodeId) -> Option<Replica> {
        self.storage.replicas.get(&disk)?.get(&node).copied()
    }

    /// Returns the replicas of a group. One is whole only if it has all disks.
    pub fn replicas_of(&self, group: &DiskGroup) -> BTreeMap<NodeId, Replica> {
        let entries = group
            .disks
            .iter()
            .filter_map(|disk| self.storage.replicas.get(&disk.id))
            .flatten();
        let nodes =
            entries.filter(|(node, replica)| replica.is_wanted() && Some(**node) != group.node);
        let combined = |node: NodeId| {
            let all = || {
                group
                    .disks
                    .iter()
                    .map(move |disk| self.replica(disk.id, node))
            };
            Replica::wanted(
                all().all(|it| it.is_some_and(Replica::is_whole)),
                all().flatten().any(Replica::is_behind),
            )
        };
        nodes.map(|(node, _)| (*node, combined(*node))).collect()
    }

    /// Returns a promotion for which disks of a group wait.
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

    /// Returns the VMs whose image a node needs for a replica of their disk, or for their move.
    pub fn vms_copied_to(&self, node: NodeId) -> impl Iterator<Item = &Vm> {
        let here = self
            .disks_on(node)
            .into_iter()
            .filter(move |it| self.replica(*it, node).is_some_and(Replica::is_wanted));
        let without_disk = self
            .vms_moving_to(node)
            .filter(move |vm| self.replica(DiskId::of_vm(vm.id), node).is_none());
        here.filter_map(|disk| self.vm_with_disk(disk))
            .chain(without_disk)
    }

    /// Returns all work that a node has with volumes and replicas.
    pub fn disk_duties(&self, me: NodeId) -> BTreeSet<DiskStep> {
        let mut duties = BTreeSet::new();
        for (id, volume) in volumes_on(self, me) {
            let has_source = volume.source.is_none_or(|id| {
                self.images
                    .get(&id)
                    .is_some_and(|it| it.holders.contains(&me))
            });
            duties.extend((!volume.is_made && has_source).then_some(DiskStep::Create(id)));
            duties.extend(
                volume
                    .vm
                    .filter(|_| self.is_detaching(volume))
                    .map(|vm| DiskStep::Release(id, vm)),
            );
        }

        for (disk, replicas) in self
            .disks_on(me)
            .iter()
            .filter_map(|disk| self.storage.replicas.get_key_value(disk))
        {
            let group = self.group_id_of(*disk);
            let own = replicas.get(&me);
            let node = self.node_of_disk(*disk);
            duties.extend(match own {
                Some(replica) if !replica.is_wanted() => Some(DiskStep::Delete(*disk)),
                _ if node != Some(me) => own.map(|_| DiskStep::Replicate(group)),
                _ if self.storage.promotions.contains_key(disk) => Some(DiskStep::Promote(group)),
                _ => Some(DiskStep::Watch(group)),
            });
        }

        for (id, salvage) in &self.storage.salvages {
            duties
                .extend((self.collector_of(salvage) == Some(me)).then_some(DiskStep::Collect(*id)));
            if salvage.at.node != me {
                continue;
            }
            // The node would report a snapshot in its trash as lost, although the VM may yet be restored from there.
            let may_come_back =
                salvage.name.is_some() && self.needs_its_copies(DiskId::of_vm(salvage.vm));
            if !may_come_back {
                duties.insert(DiskStep::Salvage(*id));
            }
            // Nothing may delete the snapshot before it is collected, or use the folders that the disks will get.
            duties.remove(&DiskStep::Delete(DiskId::of_vm(salvage.vm)));
            for disk in salvage.disks().filter(|_| salvage.saved.is_none()) {
                duties.remove(&DiskStep::Delete(disk));
                duties.remove(&DiskStep::Replicate(self.group_id_of(disk)));
            }
            // A VM that returns at once must not have its new disk taken for the old one.
            if salvage.saved.is_none() {
                duties.remove(&DiskStep::Promote(DiskId::of_vm(salvage.vm)));
            }
        }

        // A move updates and promotes its own replicas, and the old node's folders are not those of a replica yet.
        for (vm, _) in self.moves.active.iter().filter(|(_, it)| it.to == me) {
            duties.remove(&DiskStep::Replicate(DiskId::of_vm(*vm)));
            duties.remove(&DiskStep::Promote(DiskId::of_vm(*vm)));
        }
        for (id, departure) in self
            .moves
            .departures
            .iter()
            .filter(|(_, it)| it.at.node == me)
        {
            duties.insert(DiskStep::Vacate(*id));
            for disk in &departure.disks {
                duties.remove(&DiskStep::Delete(*disk));
                duties.remove(&DiskStep::Replicate(self.group_id_of(*disk)));
                duties.remove(&DiskStep::Promote(self.group_id_of(*disk)));
            }
        }
        duties
    }

    /// Returns the node that has to get the snapshot of a VM's old node now.
    pub(crate) fn collector_of(&self, salvage: &Salvage) -> Option<NodeId> {
        // An old pool may yet give way to the right one, which would lack the snapshot.
        let is_ready = salvage.saved.is_some()
            && !self.is_outdated(DiskId::of_vm(salvage.vm))
            && !self
                .storage
                .promotions
                .contains_key(&DiskId::of_vm(salvage.vm));
        self.vms
            .get(&salvage.vm)
            .filter(|vm| is_ready && !vm.desired.deleting)
            .and_then(node_of)
    }

    /// Returns the snapshots of a VM that a node has to keep, although the state may not list them: the VM's node has
    /// yet to get them.
    pub fn uncollected_snapshots(&self, vm: VmId, node: NodeId) -> Vec<PointId> {
        self.storage
            .salvages
            .iter()
            .filter(|(_, it)| it.vm == vm && (it.at.node == node || it.name.is_some()))
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns the own disk of a VM, and the volumes that its guest can use.
    pub fn disks_of_guest(&self, vm: VmId) -> Vec<DiskId> {
        let volumes = self.ready_volumes(vm).map(|(id, _)| id);
        [DiskId::of_vm(vm)].into_iter().chain(volumes).collect()
    }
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

fn volumes_on(state: &State, node: NodeId) -> impl Iterator<Item = (DiskId, &Volume)> {
    let volumes = state
        .disks_on(node)
        .into_iter()
        .filter_map(|id| Some((id, state.storage.volumes.get(&id)?)));
    volumes.filter(move |(_, volume)| volume.node == Some(node))
}
