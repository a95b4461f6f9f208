//! Replicas: the decisions of the leader, the reports of nodes, and failovers.

use std::collections::BTreeSet;

use crate::cluster::FeatureLevel;
use crate::copies::Original;
use crate::disk::{
    DiskGroup, Failover, GroupName, Promotion, Replica, Salvage, StorageEvent, StorageEventKind,
    StorageReport,
};
use crate::limits::{self, Checked};
use crate::point::PointLogin;
use crate::stamp::OwnCopy;
use crate::state::VmSet;
use crate::vm::{Phase, Placement, Power, Vm, VmDefinition};
use crate::{Answer, Change, DiskId, EventKind, NodeId, Outcome, PointId, Rejection, State, VmId};

impl State {
    fn existing_group(&self, id: DiskId) -> Result<DiskGroup, Rejection> {
        self.disk_group(id).ok_or_else(|| {
            Rejection::Impossible(format!("no VM or detached volume has the id {id}"))
        })
    }

    fn replica_mut(&mut self, disk: DiskId, node: NodeId) -> Option<&mut Replica> {
        self.storage
            .replicas
            .get_mut(&disk)?
            .get_mut(&node)
            .filter(|replica| replica.is_wanted())
    }

    /// Gives a node a replica in this state, unless it has one.
    pub(crate) fn add_replica(&mut self, disk: DiskId, node: NodeId, replica: Replica) {
        self.set_replica(disk, node, self.replica(disk, node).unwrap_or(replica));
    }

    pub(crate) fn set_replica(&mut self, disk: DiskId, node: NodeId, replica: Replica) {
        self.storage
            .replicas
            .entry(disk)
            .or_default()
            .insert(node, replica);
        self.reindex_disk(disk);
    }

    pub(super) fn forget_replica(&mut self, disk: DiskId, node: NodeId) {
        if self
            .storage
            .replicas
            .get_mut(&disk)
            .is_some_and(|all| all.remove(&node).is_some() && all.is_empty())
        {
            self.storage.replicas.remove(&disk);
        }
        self.reindex_disk(disk);
    }

    pub(crate) fn set_replicas(&mut self, id: DiskId, nodes: &BTreeSet<NodeId>) -> Outcome {
        let group = self.existing_group(id)?;
        if let Some(unknown) = nodes.iter().find(|node| !self.nodes.contains_key(node)) {
            return Err(Rejection::UnknownNode(*unknown));
        }
        // A decision from before a failover or the removal of a node must not drop the copies that are left.
        let drops_target = group
            .vm()
            .and(group.destination)
            .is_some_and(|to| !nodes.contains(&to));
        if group.node.is_none_or(|own| nodes.contains(&own))
            || drops_target
            || self.promotion_of(&group).is_some()
        {
            return Err(Rejection::Impossible(format!(
                "{} has changed its node",
                group.name
            )));
        }
        let existing = self.replicas_of(&group);
        let whole = existing
            .iter()
            .filter(|(node, replica)| replica.is_whole() && nodes.contains(node))
            .count();
        if whole < usize::from(group.replicas) && existing.keys().any(|node| !nodes.contains(node))
        {
            return Err(Rejection::Impossible(format!(
                "too few whole replicas of {} would remain",
                group.name
            )));
        }

        for disk in &group.disks {
            for node in existing.keys().filter(|node| !nodes.contains(node)) {
                self.replica_mut(disk.id, *node)
                    .into_iter()
                    .for_each(|replica| *replica = Replica::Dropped);
            }
            if let Some(record) = self.disks.get_mut(&disk.id) {
                let drops_any = existing.keys().any(|node| !nodes.contains(node));
                record.has_had_replica |= drops_any && self.level >= FeatureLevel::FOURTH;
            }
            self.reindex_disk(disk.id);
            nodes
                .iter()
                .for_each(|node| self.add_replica(disk.id, *node, Replica::Copying));
        }
        Ok(Answer::Done)
    }

    /// Orders the deletion of all replicas of a disk that no longer exists.
    pub(crate) fn drop_replicas_of(&mut self, disk: DiskId) {
        self.storage.promotions.remove(&disk);
        let replicas = self
            .storage
            .replicas
            .get_mut(&disk)
            .into_iter()
            .flat_map(|replicas| replicas.values_mut());
        replicas
            .filter(|replica| replica.is_wanted())
            .for_each(|replica| *replica = Replica::Dropped);
        self.reindex_disk(disk);
    }

    /// Forgets the replicas of a removed node, and that it has volumes.
    pub(crate) fn remove_storage_of(&mut self, node: NodeId) {
        let waiting: Vec<VmId> = self
            .vms_in(VmSet::On(None))
            .filter(|vm| self.awaits_failover(vm))
            .map(|vm| vm.id)
            .collect();
        let disks = self.disks_on(node);
        self.storage.replicas.retain(|_, replicas| {
            replicas.remove(&node);
            !replicas.is_empty()
        });
        self.storage
            .promotions
            .retain(|_, promotion| promotion.node != node);
        self.remove_salvages_on(node);
        self.storage
            .volumes
            .values_mut()
            .filter(|volume| volume.node == Some(node))
            .for_each(|volume| volume.node = None);
        disks.into_iter().for_each(|disk| self.reindex_disk(disk));
        for vm in waiting {
            if !self.has_copy_for_failover(vm) {
                self.forget_own_disk(vm);
            }
        }
    }

    pub(crate) fn report_storage(&mut self, node: NodeId, report: &StorageReport) -> Outcome {
        match report {
            StorageReport::VolumeMade(id) => return self.report_made(*id, node),
            StorageReport::VolumeReleased(id, vm) => return self.report_released(*id, node, *vm),
            StorageReport::VolumeArrived {
                volume,
                releases,
                promotion,
            } => {
                return self.report_arrival(*volume, Promotion::new(*promotion, node), *releases);
            }
            StorageReport::Salvaged(id, point) => {
                return self.report_salvaged(*id, node, point.as_ref());
            }
            StorageReport::NotSalvaged(id, reason) => {
                return self.report_not_salvaged(*id, node, reason);
            }
            StorageReport::Collected(id) => return self.report_collected(*id, node),
            StorageReport::ImageOfCopy { vm, work, image } => {
                return self.report_image_of_copy(node, *vm, *work, *image);
            }
            StorageReport::Copied { disks, is_whole } => {
                for disk in disks {
                    // Without the disk's node, a replica cannot change. An operator decides what it is still worth.
                    let has_node = self
                        .disk_group(self.group_id_of(*disk))
                        .is_some_and(|it| it.node.is_some());
                    if let Some(replica) = self.replica_mut(*disk, node).filter(|_| has_node) {
                        *replica = Replica::wanted(*is_whole, replica.is_behind());
                    }
                }
            }
            StorageReport::Deleted(disk, state) => {
                if state.is_wanted() || self.replica(*disk, node) != Some(*state) {
                    return Err(Rejection::Impossible(format!(
                        "node {node} has no such order for disk {disk}"
                    )));
                }
                self.forget_replica(*disk, node);
                self.finish_deletions();
            }
            StorageReport::Kept(disk) => {
                let is_of_use = match self.original_of(*disk) {
                    Original::On(own) | Original::Promoting(own) => own != node,
                    Original::Missing(own) => own != Some(node) && self.may_use_replica(*disk),
                    Original::Deleted => false,
                };
                if !is_of_use || self.replica(*disk, node) != Some(Replica::Dropped) {
                    return Err(Rejection::Impossible(format!(
                        "node {node} has no replica of disk {disk} that is still of use"
                    )));
                }
                self.set_replica(*disk, node, Replica::Lagging);
            }
            StorageReport::Promoted {
                id,
                snapshots,
                login,
            } => {
                self.end_promotion(Promotion::new(*id, node), snapshots, *login)?;
            }
            StorageReport::Lag {
                group,
                replica,
                is_behind,
            } => {
                let group = self.existing_group(*group)?;
                if group.node != Some(node) {
                    return Err(Rejection::Impossible(format!(
                        "{} is not on node {node}",
                        group.name
                    )));
                }
                for disk in &group.disks {
                    if let Some(replica) = self.replica_mut(disk.id, *replica) {
                        *replica = Replica::wanted(replica.is_whole(), *is_behind);
                    }
                }
            }
        }
        Ok(Answer::Done)
    }

    /// Returns the disks that a failover of a group needs. It leaves out the volumes that are being detached.
    pub fn group_for_failover(&self, id: DiskId) -> Option<DiskGroup> {
        let mut group = self.disk_group(id)?;
        if group.vm().is_some() {
            group.disks.retain(|disk| {
                self.storage
                    .volumes
                    .get(&disk.id)
                    .is_none_or(|it| !self.is_detaching(it))
            });
        }
        Some(group).filter(|group| !group.disks.is_empty())
    }

    /// Checks that a node can take over a group.
    ///
    /// # Errors
    /// The reason why apply would reject the failover.
    pub fn check_failover(&self, group: &DiskGroup, to: NodeId) -> Checked {
        self.check_has_replica(group, to)?;
        let vm = group.vm().and_then(|vm| self.vms.get(&vm));
        if vm.is_some_and(|vm| self.runs_under_lease(vm)) {
            let name = &group.name;
            return Err(Rejection::Impossible(format!(
                "{name} is protected, and its node still has a lease: wait"
            )));
        }
        self.check_replica_can_take_over(group, to)
    }

    /// Checks the same for a time at which the guest of the group has ended.
    fn check_replica_can_take_over(&self, group: &DiskGroup, to: NodeId) -> Checked {
        self.check_has_replica(group, to)?;
        match group.vm().and_then(|vm| self.vms.get(&vm)) {
            Some(vm) => self.check_can_run(vm, &self.definition(vm), to),
            None => Ok(()),
        }
    }

    /// Checks that a node can run a VM, apart from the space for its disks.
    pub(crate) fn check_can_run(&self, vm: &Vm, definition: &VmDefinition, to: NodeId) -> Checked {
        let node = self.nodes.get(&to).ok_or(Rejection::UnknownNode(to))?;
        if self.is_fenced(to) {
            return Err(Rejection::Impossible(format!("node {to} is fenced")));
        }
        self.can_take_over_as(node, vm, definition)
            .map_err(|reason| Rejection::DoesNotFit {
                node: to,
                reason: reason.to_string(),
            })
    }

    fn check_has_replica(&self, group: &DiskGroup, to: NodeId) -> Checked {
        self.nodes.get(&to).ok_or(Rejection::UnknownNode(to))?;
        // A volume may be complete although another disk of its former VM was not. The answer of its node decides.
        let may_be_complete = self.has_stamps() && group.vm().is_none();
        let is_usable =
            |replica: &Replica| replica.is_whole() || may_be_complete && replica.is_wanted();
        if !self.replicas_of(group).get(&to).is_some_and(is_usable) {
            return Err(Rejection::Impossible(format!(
                "node {to} has no whole replica of {}",
                group.name
            )));
        }
        let mut disks = group.disks.iter();
        if let Some(obstacle) = disks.find_map(|disk| self.pools.obstacle_of_copy(to, disk.id)) {
            return Err(Rejection::Impossible(format!(
                "node {to} cannot use its replica: {obstacle}"
            )));
        }
        Ok(())
    }

    pub(crate) fn fail_over(&mut self, failover: &Failover) -> Outcome {
        let group = self
            .group_for_failover(failover.group)
            .ok_or(Rejection::UnknownVm)?;
        if group.node != failover.from {
            return Err(Rejection::Impossible(format!(
                "{} has changed its node meanwhile",
                group.name
            )));
        }
        self.check_promotion_id(failover.to.id)?;
        self.check_failover(&group, failover.to.node)?;

        self.add_salvage(&group, failover);
        for disk in &group.disks {
            self.replace_by_copy(disk.id, failover.to);
        }
        Ok(group
            .vm()
            .map_or(Answer::Done, |vm| self.place_anew(vm, failover.to.node)))
    }

    pub(crate) fn check_promotion_id(&self, id: PointId) -> Checked {
        if self
            .storage
            .promotions
            .values()
            .any(|promotion| promotion.id == id)
            || self.storage.salvages.contains_key(&id)
        {
            return limits::invalid(format!("a promotion with the id {id} exists already"));
        }
        Ok(())
    }

    /// Begins the promotion of a copy that may lack writes.
    pub(crate) fn replace_by_copy(&mut self, disk: DiskId, promotion: Promotion) {
        // No other replica may count as having all data because it had the earlier content.
        if let Some(volume) = self.storage.volumes.get_mut(&disk)
            && self.level >= FeatureLevel::FOURTH
        {
            volume.releases += 1;
        }
        self.begin_promotion(disk, promotion);
    }

    /// Gives a VM to another node, without its files.
    pub(crate) fn place_anew(&mut self, id: VmId, node: NodeId) -> Answer {
        let Some(vm) = self.vms.get_mut(&id) else {
            return Answer::Done;
        };
        let has_stopped = vm
            .observed
            .as_ref()
            .is_some_and(|seen| matches!(seen.phase, Phase::Stopped { .. }));
        if has_stopped && vm.is_run_over() {
            vm.desired.power = Power::Off;
        }
        vm.epoch += 1;
        vm.placement = Some(Placement {
            node,
            epoch: vm.epoch,
        });
        vm.observed = None;

        let run = vm.desired.run;
        self.reindex(id);
        self.guests.remove(&id);
        self.halts.remove(&id);
        self.disks
            .entry(DiskId::of_vm(id))
            .and_modify(|disk| disk.holders.clear());
        self.cancel_jobs(id, "the VM has failed over to another node");
        self.abandon_run(id, "it has failed over");
        self.assign_volumes(id);
        self.move_protection(id, node);
        Answer::Vm { id, run }
    }

    pub(crate) fn begin_promotion(&mut self, disk: DiskId, promotion: Promotion) {
        self.storage.promotions.insert(disk, promotion);
        self.set_own_copy(disk, OwnCopy::Unread);
        self.set_promotion_interrupted(disk, false);
        self.storage
            .volumes
            .entry(disk)
            .and_modify(|volume| volume.node = Some(promotion.node));
        self.reindex_disk(disk);
    }

    fn end_promotion(
        &mut self,
        promotion: Promotion,
        snapshots: &[PointId],
        login: Option<PointLogin>,
    ) -> Checked {
        let waiting = self
            .storage
            .promotions
            .iter()
            .filter(|(_, known)| **known == promotion);
        let disks: Vec<DiskId> = waiting.map(|(disk, _)| *disk).collect();
        if disks.is_empty() {
            return Err(Rejection::Impossible(format!(
                "no disk waits for the promotion {}",
                promotion.id
            )));
        }

        for disk in disks {
            self.storage.promotions.remove(&disk);
            self.forget_replica(disk, promotion.node);
            let vm = disk.owning_vm();
            if self.vms.contains_key(&vm) {
                self.record_restore(vm, promotion.node, login);
                self.keep_snapshots(vm, snapshots);
            }
        }
        Ok(())
    }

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
            Change::ReportStorage { node, report } => return self.salvage_event(*node, report),
            _ => return None,
        };
        Some(EventKind::Storage(StorageEvent { of, node, what }))
    }

    /// Checks that volumes, replicas and promotions belong to what exists.
    pub(crate) fn check_storage(&self) -> Result<(), String> {
        let storage = &self.storage;
        let is_member = |node: &NodeId| self.nodes.contains_key(node);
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
                self.volume_named(name)
                    .is_ok_and(|(_, volume)| volume.vm == Some(vm.id))
            };
            self.definition(vm).volumes.iter().all(has)
        };

        let node_of = |disk: &DiskId| match storage.volumes.get(disk) {
            Some(volume) => Some(volume.node),
            None => self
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
                && self.replica(*disk, *node).is_some_and(Replica::is_wanted)
        };

        let is_known = |it: &Salvage| is_member(&it.at.node) && self.vms.contains_key(&it.vm);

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
                held.iter().all(|(vm, _)| self.vms.contains_key(vm)),
                "an unknown VM has a volume",
            ),
            (
                self.vms.values().all(has_listed),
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
}
