//! The work of nodes on volumes, replicas, moves and the trash, as the product orders it.

use blixard_core::steps::{DeletionFacts, DeletionStep};
use blixard_core::{
    BlobHash, Change, DiskDuty, DiskGroup, DiskId, Migration, MoveChange, MoveStage, MoveStep,
    NodeId, Placement, PointId, Replica, StorageReport, UnixMs, VmId,
};

use super::World;
use super::hosts::{File, Trashed, ids_of, is_running};
use super::pools::Place;

impl World {
    /// Takes the next step of a move to a node.
    pub(super) fn take_move_step(&mut self, vm: VmId, migration: Migration) {
        let to = migration.to;
        let from = migration.from.node;
        let own = DiskId::of_vm(vm);
        let needs_failed_pool =
            |node: &NodeId| self.is_up(*node) && self.needs_failed_pool(*node, vm);
        let disks = self.state.disk_group(own).as_ref().map(ids_of);
        // The new node gives up after its copies have failed for half a minute.
        let can_copy = disks
            .iter()
            .flatten()
            .all(|it| self.can_write_replica(to, *it));
        let has_failed_pool = !can_copy || [from, to].iter().any(needs_failed_pool);
        let step = match migration.stage {
            MoveStage::Committed => {
                self.carry_out(to, DiskDuty::Promote(own));
                if self.state.storage.promotions.contains_key(&own) {
                    return;
                }
                MoveStep::Arrived(None)
            }
            _ if !self.is_up(from) || self.hosts[&to].is_full || has_failed_pool => {
                MoveStep::Cancel("a node is away, or has no room".to_owned())
            }
            MoveStage::Copying if !migration.is_live => MoveStep::ShutDown,
            MoveStage::Stopping => return,
            _ => {
                let duties = self.state.disk_duties(to);
                let is_blocked = |duty: &DiskDuty| matches!(duty, DiskDuty::Vacate(_));
                if duties.iter().any(is_blocked)
                    || disks.is_some() && !(self.pull(to, own) && self.copy_snapshots(to, own))
                {
                    return;
                }
                let now_ms = self.tick();
                self.host(from).end_guest(vm, true, now_ms);
                MoveStep::Commit {
                    point: disks.as_ref().map(|_| (migration.id, UnixMs(now_ms))),
                    disks: disks.unwrap_or_default(),
                }
            }
        };
        self.propose(to, Change::Move(MoveChange::Step(vm, migration.id, step)));
    }

    fn report(&mut self, node: NodeId, report: StorageReport) {
        self.propose(node, Change::ReportStorage { node, report });
    }

    pub(super) fn carry_out(&mut self, node: NodeId, duty: DiskDuty) {
        match duty {
            DiskDuty::Create(volume) => {
                if !self.hosts[&node].disks.contains_key(&volume) {
                    if self.place_for(node, volume).is_none() {
                        return;
                    }
                    self.create_disk(node, volume);
                }
                self.report(node, StorageReport::VolumeMade(volume));
            }
            DiskDuty::Release(volume, vm) => {
                // A guest keeps a volume while it has it mounted.
                let plugged = self.hosts[&node].plugged.get(&vm);
                if !plugged.is_some_and(|it| it.contains(&volume)) {
                    self.report(node, StorageReport::VolumeReleased(volume, vm));
                }
            }
            DiskDuty::Replicate(group) => {
                // The snapshots come later than the point.
                let changes = self.changes;
                if self.pull(node, group) && self.changes == changes {
                    self.copy_snapshots(node, group);
                }
            }
            DiskDuty::Watch(group) => self.watch(node, group),
            DiskDuty::Promote(group) => self.promote(node, group),
            DiskDuty::Delete(disk) => self.delete(node, disk),
            DiskDuty::Salvage(id) => self.salvage(node, id),
            DiskDuty::Collect(id) => self.collect(node, id),
            DiskDuty::Vacate(id) => {
                let departure = self.state.moves.departures[&id].clone();
                let point = departure.point.map(|(_, at)| (at, None));
                self.demote(node, departure.vm, &departure.disks, point);
                self.propose(node, Change::Move(MoveChange::Vacated(id)));
            }
            other => panic!("{other:?} is not modelled"),
        }
    }

    /// Returns the group of a replica and its node, if that can serve the replica.
    fn source_of(&self, node: NodeId, id: DiskId) -> Option<(DiskGroup, NodeId)> {
        let group = self.state.disk_group(id)?;
        let source = group.node.filter(|source| self.is_up(*source))?;
        let is_ready = |disk: &DiskId| {
            self.state
                .replica(*disk, node)
                .is_some_and(Replica::is_wanted)
                && self.hosts[&source].can_read_disk(*disk)
                && self.can_write_replica(node, *disk)
        };
        let can_serve = source != node
            && self.state.check_source(&group).is_ok()
            && !self.hosts[&node].is_full
            && ids_of(&group).iter().all(is_ready);
        can_serve.then_some((group, source))
    }

    fn can_write_replica(&self, node: NodeId, disk: DiskId) -> bool {
        let host = &self.hosts[&node];
        match host.replicas.get(&disk) {
            Some(file) if file.place != Place::Gone => host.can_read(file),
            _ => self.place_for(node, disk).is_some(),
        }
    }

    /// Gets a point, unless the replica's version says that it has one. Returns true if the replica is up to date.
    fn pull(&mut self, node: NodeId, id: DiskId) -> bool {
        let Some((group, source)) = self.source_of(node, id) else {
            return false;
        };
        let version = self.state.version_at_rest(&group);
        let held = self.point_on(node, &group);
        if version.is_none() || held.is_none_or(|(_, held)| held != version) {
            self.changes += u64::from(version.is_some());
            let point = Some((UnixMs(self.tick()), version));
            for disk in ids_of(&group) {
                let content = self.hosts[&source].disks[&disk].content;
                let place = self.place_for(node, disk);
                let file = self.host(node).replicas.entry(disk).or_default();
                if file.content == 0 {
                    file.place = place.unwrap_or(file.place);
                }
                let before = std::mem::replace(&mut file.content, content);
                file.point = point;
                self.expect_overwrite(node, disk, before);
            }
        }

        if !self.state.replicas_of(&group)[&node].is_whole() {
            let disks = ids_of(&group);
            let is_whole = true;
            self.report(node, StorageReport::Copied { disks, is_whole });
        }
        if group.destination == Some(node) && group.vm().is_none() {
            let report = StorageReport::VolumeArrived {
                volume: id,
                releases: self.state.storage.volumes[&id].releases,
                promotion: self.new_id(),
            };
            self.report(node, report);
        }
        true
    }

    /// Gives a replica the snapshots of its VM. Returns true if it has all.
    fn copy_snapshots(&mut self, node: NodeId, id: DiskId) -> bool {
        let vm = id.owning_vm();
        let Some((group, source)) = self.source_of(node, id) else {
            return false;
        };
        // Until its node reports a new disk, the group of a VM has only its volumes.
        if !ids_of(&group).contains(&id) {
            return true;
        }
        let listed = self.listed_snapshots(vm);
        let uncollected = self.state.uncollected_snapshots(vm, node);
        let Some(originals) = self.hosts[&source].disks.get(&id).cloned() else {
            return true;
        };

        let snapshots = &mut self.host(node).replicas.get_mut(&id).unwrap().snapshots;
        snapshots.retain(|id, _| listed.contains(id) || uncollected.contains(id));
        let originals = originals.snapshots.into_iter();
        snapshots.extend(originals.filter(|(id, _)| listed.contains(id)));
        listed.iter().all(|id| snapshots.contains_key(id))
    }

    pub(super) fn listed_snapshots(&self, vm: VmId) -> Vec<PointId> {
        let snapshots = self.state.points_of(vm).snapshots.iter();
        snapshots.map(|snapshot| snapshot.point.id).collect()
    }

    fn watch(&mut self, node: NodeId, id: DiskId) {
        let Some(group) = self.state.disk_group(id) else {
            return;
        };
        for (replica, state) in self.state.replicas_of(&group) {
            let is_behind = !self.is_up(replica) || self.hosts[&replica].is_full;
            let has_pulled = ids_of(&group).iter().all(|disk| {
                let copy = self.hosts[&replica].replicas.get(disk);
                copy.is_some_and(|it| self.oracle.is_on_present_branch(*disk, it.content))
            });
            if is_behind != state.is_behind() && (is_behind || has_pulled) {
                let report = StorageReport::Lag {
                    group: id,
                    replica,
                    is_behind,
                };
                self.report(node, report);
            }
        }
    }

    fn promote(&mut self, node: NodeId, id: DiskId) {
        let Some(promotion) = self.state.pending_promotion(id, node) else {
            return;
        };
        let disks = promotion.disks;
        let vm = id.owning_vm();
        let is_restored = self.take_from_trash(node, promotion.id);
        let host = &self.hosts[&node];
        let is_usable = |file: &File| file.point.is_some() && host.can_read(file);
        let has_point = |disk: &DiskId| host.replicas.get(disk).is_some_and(is_usable);
        let has_earlier_guest = disks.contains(&id) && host.vms.get(&vm).is_some_and(is_running);
        if !disks.iter().all(has_point) || has_earlier_guest {
            return;
        }

        for disk in &disks {
            let file = self.host(node).replicas.remove(disk).unwrap();
            let in_the_way = self.host(node).disks.insert(*disk, file);
            self.discard(node, *disk, in_the_way, !is_restored);
        }
        let mut snapshots = Vec::new();
        if self.state.vms.contains_key(&vm) && disks.contains(&id) {
            self.record_as_stopped(node, vm);
            let listed = self.listed_snapshots(vm);
            let uncollected = self.state.uncollected_snapshots(vm, node);
            let own = &mut self.host(node).disks.get_mut(&id).unwrap().snapshots;
            own.retain(|id, _| listed.contains(id) || uncollected.contains(id));
            snapshots.extend(own.keys().filter(|id| listed.contains(id)));
        }
        let report = StorageReport::Promoted {
            id: promotion.id,
            snapshots,
            login: None,
        };
        self.report(node, report);
    }

    fn take_from_trash(&mut self, node: NodeId, entry: PointId) -> bool {
        let Some(Trashed { disk, mut file, .. }) = self.host(node).trash.remove(&entry) else {
            return false;
        };
        let vm = disk.owning_vm();
        let epoch = self.state.vms.get(&vm).map(|vm| vm.epoch);
        let host = self.host(node);
        if host
            .vms
            .get(&vm)
            .is_some_and(|it| Some(it.epoch + 1) == epoch)
            && let Some(present) = host.disks.get_mut(&disk)
        {
            file.snapshots = std::mem::take(&mut present.snapshots);
        }
        file.point = Some((UnixMs(file.content), None));
        let in_the_way = host.replicas.insert(disk, file);
        self.discard(node, disk, in_the_way, false);
        true
    }

    fn delete(&mut self, node: NodeId, disk: DiskId) {
        let replica = self.hosts[&node].replicas.get(&disk);
        let has_point = replica.is_some_and(|it| it.point.is_some());
        let mut facts = DeletionFacts {
            has_point,
            ..DeletionFacts::default()
        };
        let (volume, report) = loop {
            match self.state.plan_deletion(disk, node, facts) {
                DeletionStep::Wait => return,
                DeletionStep::Ask(other) => facts.record(other, self.is_up(other)),
                DeletionStep::Keep(report) => return self.report(node, report),
                DeletionStep::Discard { volume, report } => break (volume, report),
            }
        };

        let is_dropped = self.state.replica(disk, node) == Some(Replica::Dropped);
        if is_dropped && facts.has_point && self.state.may_use_replica(disk) {
            self.expect_drop(node, disk);
        }
        let replica = self.host(node).replicas.remove(&disk);
        self.discard(node, disk, replica, false);
        if volume.is_some() {
            let volume = self.host(node).disks.remove(&disk);
            self.discard(node, disk, volume, false);
        }
        self.report(node, report);
    }

    /// Moves a file to the trash.
    pub(super) fn discard(
        &mut self,
        node: NodeId,
        disk: DiskId,
        file: Option<File>,
        is_forgotten: bool,
    ) {
        let is_kept = |file: &File| file.place != Place::Gone && !self.state.is_purged(disk);
        let Some(file) = file.filter(is_kept) else {
            return;
        };
        let entry = Trashed {
            disk,
            file,
            owner: self.state.owner_of(disk),
            is_forgotten,
        };
        let id = self.new_id();
        self.host(node).trash.insert(id, entry);
    }

    pub(super) fn discard_strays(&mut self, node: NodeId) {
        for disk in Vec::from_iter(self.hosts[&node].disks.keys().copied()) {
            let vm = disk.owning_vm();
            let is_known = match self.hosts[&node].vms.get(&vm) {
                Some(found) => {
                    let epoch = found.epoch;
                    is_running(found) || self.state.knows_vm_folder(vm, Placement { node, epoch })
                }
                None => self.state.knows_folder(disk, node),
            };
            if !is_known {
                self.host(node).vms.remove(&vm);
                let file = self.host(node).disks.remove(&disk);
                self.discard(node, disk, file, true);
            }
        }
        for disk in Vec::from_iter(self.hosts[&node].replicas.keys().copied()) {
            if !self.state.knows_replica(disk, node) {
                let file = self.host(node).replicas.remove(&disk);
                self.discard(node, disk, file, true);
            }
        }
    }

    /// Lets a day pass for the trash of all hosts that are up.
    pub(super) fn expire_trash(&mut self) {
        self.lead();
        for node in self.up_nodes() {
            for (id, entry) in self.hosts[&node].trash.clone() {
                if !entry.is_forgotten && !self.state.needs_its_copies(entry.disk) {
                    self.host(node).trash.remove(&id);
                    self.expect_deletion(node, entry.disk, &entry.file);
                }
            }
        }
    }

    /// Turns the disks of a VM that has left a node into a replica.
    fn demote(
        &mut self,
        node: NodeId,
        vm: VmId,
        disks: &[DiskId],
        point: Option<(UnixMs, Option<BlobHash>)>,
    ) {
        for disk in disks {
            if let Some(file) = self.host(node).disks.remove(disk) {
                let file = File { point, ..file };
                let in_the_way = self.host(node).replicas.insert(*disk, file);
                self.discard(node, *disk, in_the_way, true);
            }
        }
        self.host(node).vms.remove(&vm);
        self.host(node).memories.remove(&vm);
    }

    fn salvage(&mut self, node: NodeId, id: PointId) {
        let salvage = self.state.storage.salvages[&id].clone();
        let own = DiskId::of_vm(salvage.vm);
        let host = &self.hosts[&node];
        let failed = |reason: &str| StorageReport::NotSalvaged(id, reason.to_owned());
        if salvage.saved.is_some() {
            let mut folders = host
                .disks
                .get(&own)
                .into_iter()
                .chain(host.replicas.get(&own));
            if !folders.any(|file| file.snapshots.contains_key(&id)) {
                self.report(node, failed("the snapshot was deleted"));
            }
            return;
        }
        match host.vms.get(&salvage.vm) {
            Some(found) if is_running(found) => return,
            Some(found) if found.epoch == salvage.at.epoch && host.disks.contains_key(&own) => {}
            _ => return self.report(node, failed("it has no files of that placement")),
        }
        if host.is_full {
            return self.report(node, failed("no space"));
        }
        let files = || salvage.disks().filter_map(|disk| host.disks.get(&disk));
        if files().any(|it| it.place == Place::Gone) {
            return self.report(node, failed("a file is missing"));
        }
        if !files().all(|it| host.can_read(it)) {
            return;
        }

        let is_back = |disk: &DiskId| {
            let volume = self.state.storage.volumes.get(disk);
            volume.is_some_and(|it| it.node == Some(node))
        };
        let disks = Vec::from_iter(salvage.disks().filter(|disk| !is_back(disk)));
        let snapshot = self.save_snapshot(node, salvage.vm, id, &disks);
        self.oracle.expect_snapshot(id, salvage.vm);
        self.demote(node, salvage.vm, &disks, Some((salvage.point_at, None)));
        self.report(node, StorageReport::Salvaged(id, Some(snapshot)));
    }

    fn collect(&mut self, node: NodeId, id: PointId) {
        let salvage = &self.state.storage.salvages[&id];
        let own = DiskId::of_vm(salvage.vm);
        let mut sources = self.state.whole_replicas(&self.state.vms[&salvage.vm]);
        sources.extend([node, salvage.at.node]);
        let hosts = sources
            .iter()
            .filter(|it| self.is_up(**it))
            .map(|it| &self.hosts[it]);
        let mut files = hosts.flat_map(|host| {
            let files = host.disks.get(&own).into_iter();
            files
                .chain(host.replicas.get(&own))
                .filter(|it| host.can_read(it))
        });
        if let Some(snapshot) = files.find_map(|file| file.snapshots.get(&id).cloned())
            && !self.hosts[&node].is_full
            && self.hosts[&node].can_read_disk(own)
            && let Some(file) = self.host(node).disks.get_mut(&own)
        {
            file.snapshots.insert(id, snapshot);
            self.report(node, StorageReport::Collected(id));
        }
    }
}
