//! The work of nodes on volumes, promotions, moves and old disks, as the product orders it.

use blixard_core::copies::StampFile;
use blixard_core::steps::{
    DeletionFacts, DeletionStep, Demotion, OldFolder, OldGuest, PointInfo, PromotionFacts,
    SalvageFacts, SalvageStep,
};
use blixard_core::{
    Change, Consistency, DiskId, DiskStep, LocalVmState, Migration, MigrationChange,
    MigrationStage, MigrationStep, NodeId, Point, PointId, PointStamp, Replica, Salvage,
    StorageReport, UnixMs, VmId,
};

use super::World;
use super::files::{File, Trashed};
use super::hosts::{ids_of, is_running};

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
            .all(|disk| self.can_write_replica(to, *disk));
        let has_failed_pool = !can_copy || [from, to].iter().any(needs_failed_pool);
        let step = match migration.stage {
            MigrationStage::Committed => {
                self.carry_out(to, DiskStep::Promote(own));
                if self.state.storage.promotions.contains_key(&own) {
                    return;
                }
                MigrationStep::Arrived(None)
            }
            _ if !self.is_up(from) || self.hosts[&to].is_full || has_failed_pool => {
                MigrationStep::Cancel("a node is away, or has no room".to_owned())
            }
            MigrationStage::Copying if !migration.is_live => MigrationStep::ShutDown,
            MigrationStage::Stopping => return,
            _ => {
                let disk_steps = self.state.disk_steps(to);
                let is_blocked = |disk_step: &DiskStep| matches!(disk_step, DiskStep::Vacate(_));
                if disk_steps.iter().any(is_blocked) {
                    return;
                }
                let mut point = None;
                if disks.is_some() {
                    point = self.take_round(to, own);
                    if point.is_none() || !self.copy_snapshots(to, own) {
                        return;
                    }
                }
                let now = self.time_on(from);
                self.host(from).end_guest(vm, true, now);
                MigrationStep::Commit {
                    point: point.map(|point| (point.mark.into(), point.at)),
                    disks: disks.unwrap_or_default(),
                }
            }
        };
        self.propose(
            to,
            Change::Move(MigrationChange::Step(vm, migration.id, step)),
        );
    }

    pub(super) fn report(&mut self, node: NodeId, report: StorageReport) {
        self.propose(node, Change::ReportStorage { node, report });
    }

    pub(super) fn carry_out(&mut self, node: NodeId, disk_step: DiskStep) {
        match disk_step {
            DiskStep::Create(volume) => {
                if !self.hosts[&node].disks.contains_key(&volume) {
                    if self.place_for(node, volume).is_none() {
                        return;
                    }
                    self.create_disk(node, volume);
                }
                self.report(node, StorageReport::VolumeMade(volume));
            }
            DiskStep::Release(volume, vm) => {
                // A guest keeps a volume while it has it mounted.
                let plugged = self.hosts[&node].plugged.get(&vm);
                if !plugged.is_some_and(|volumes| volumes.contains(&volume)) {
                    self.report(node, StorageReport::VolumeReleased(volume, vm));
                }
            }
            DiskStep::Replicate(group) => self.update_replica(node, group),
            DiskStep::Watch(group) => self.watch(node, group),
            DiskStep::Promote(group) => self.promote(node, group),
            DiskStep::Delete(disk) => self.delete(node, disk),
            DiskStep::Salvage(id) => self.salvage(node, id),
            DiskStep::Collect(id) => self.collect(node, id),
            DiskStep::Vacate(id) => {
                let folder = self.old_folder(node, self.state.moves.departures[&id].vm);
                if let Some(demotion) = self.state.plan_vacating(id, folder) {
                    self.demote(node, &demotion);
                    self.propose(node, Change::Move(MigrationChange::Vacated(id)));
                }
            }
            other => panic!("{other:?} is not modelled"),
        }
    }

    fn watch(&mut self, node: NodeId, id: DiskId) {
        let Some(group) = self.state.disk_group(id) else {
            return;
        };
        for (replica, state) in self.state.replicas_of(&group) {
            let is_behind = !self.is_up(replica) || self.hosts[&replica].is_full;
            let has_pulled = ids_of(&group).iter().all(|disk| {
                let copy = self.hosts[&replica].replicas.get(disk);
                copy.is_some_and(|copy| self.oracle.is_on_present_branch(*disk, copy.content))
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
        let vm = id.owning_vm();
        let has_earlier_guest = self.hosts[&node].vms.get(&vm).is_some_and(is_running);
        if promotion.vm.is_some() && has_earlier_guest {
            return;
        }
        let is_restored = self.take_from_trash(node, promotion.id);
        if promotion.vm.is_some()
            && let Some(copy) = self.readable_replica(node, id)
        {
            let record = &self.state.vms[&vm];
            let image = self.state.image_below(record, copy.stamp.as_ref());
            if image != record.image() {
                let work = promotion.id;
                self.report(node, StorageReport::ImageOfCopy { vm, work, image });
            }
        }
        let mut facts = Vec::new();
        for disk in promotion.disks.iter().copied() {
            facts.push(PromotionFacts {
                disk,
                promoted: None,
                replica: self.readable_replica(node, disk).map(|copy| copy.point),
            });
        }
        let Ok(plan) = promotion.plan(&facts) else {
            if !self.hosts[&node].has_failed_pool
                && let Some(report) = self.state.report_of_lost_point(&promotion.disks, node)
            {
                self.report(node, report);
            }
            return;
        };

        for disk in plan.disks {
            let occasion = self.occasion(node, promotion.id.into());
            let is_replacing = is_restored && self.hosts[&node].can_read_disk(disk);
            let mut file = self.host(node).replicas.remove(&disk).unwrap();
            let in_the_way = self.host(node).disks.remove(&disk);
            let mut displaced = None;
            if is_replacing && let Some(earlier) = &in_the_way {
                displaced = earlier.stamps.stamp();
                self.oracle.expect_replacement(earlier.content);
            }
            let own = file.stamps.stamp();
            let own = own.map(|own| {
                self.state
                    .origin_of_promotion(own, &plan.point, occasion.branch)
            });
            if self.state.is_as_chosen(disk, &file.stamps)
                && let Some(stamp) =
                    self.state
                        .stamp_of_promotion(disk, own.as_ref(), displaced, occasion)
            {
                file.write_stamp(StampFile::of_replica(stamp, Some(plan.point)));
            }

            file.before_stream = None;
            // After a move, the old node gets the changes since the last point.
            file.marks.clear();
            if self.state.moves.active.contains_key(&vm) {
                file.marks.insert(plan.point.mark, file.content);
            }
            self.host(node).disks.insert(disk, file);
            self.discard(node, disk, in_the_way, !is_restored);
        }

        let mut snapshots = Vec::new();
        if promotion.vm.is_some() {
            self.record_as_stopped(node, vm);
            let present = self.own_file(node, id).snapshots.keys().copied().collect();
            let fates = self.state.snapshot_fates(vm, node, present);
            let own = &mut self.own_file(node, id).snapshots;
            own.retain(|id, _| !fates.deleted.contains(id));
            snapshots = fates.listed;
        }
        let report = StorageReport::Promoted {
            id: promotion.id,
            snapshots,
            login: None,
        };
        self.report(node, report);
    }

    fn take_from_trash(&mut self, node: NodeId, entry: PointId) -> bool {
        let host = &self.hosts[&node];
        let found = host.trash.get(&entry);
        if found.is_none_or(|entry| host.is_in_failed_pool(&entry.file)) {
            return false;
        }
        let Some(Trashed { disk, mut file, .. }) = self.host(node).trash.remove(&entry) else {
            return false;
        };
        let vm = disk.owning_vm();
        let epoch = self.state.vms.get(&vm).map(|vm| vm.epoch);
        let is_as_chosen = self.state.is_as_chosen(disk, &file.stamps);
        let host = self.host(node);
        if host
            .vms
            .get(&vm)
            .is_some_and(|record| Some(record.epoch + 1) == epoch)
            && let Some(present) = host.disks.get_mut(&disk)
        {
            file.snapshots = std::mem::take(&mut present.snapshots);
        }
        let note = (file.stamps.noted.clone(), file.stamps.noted_point);
        file.set_point(Some(PointInfo::new(entry.into(), file.content_at())));
        if !is_as_chosen && file.stamps.beside.is_some() {
            (file.stamps.noted, file.stamps.noted_point) = note;
        }
        let in_the_way = host.replicas.insert(disk, file);
        self.discard(node, disk, in_the_way, false);
        true
    }

    fn delete(&mut self, node: NodeId, disk: DiskId) {
        let host = &self.hosts[&node];
        // A replica in a failed pool may have a point. Release 0.4.0 takes that replica for absent.
        let has_point = match host.replicas.get(&disk) {
            Some(file) if host.is_in_failed_pool(file) => !self.is_release_4,
            _ => self.readable_replica(node, disk).is_some(),
        };
        let sought = self.state.sought_snapshots(disk, node);
        let has_sought_snapshot = host.replicas.get(&disk).is_some_and(|file| {
            let is_unknown = host.is_in_failed_pool(file);
            sought
                .iter()
                .any(|id| is_unknown || file.snapshots.contains_key(id))
        });
        let mut facts = DeletionFacts {
            has_point,
            has_sought_snapshot,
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
        self.check_unreadable_replica(node, disk);
        let replica = self.host(node).replicas.remove(&disk);
        self.discard(node, disk, replica, false);
        if volume.is_some() {
            let volume = self.host(node).disks.remove(&disk);
            self.discard(node, disk, volume, false);
        }
        self.report(node, report);
    }

    /// Describes the folder that a VM has on a node.
    fn old_folder(&self, node: NodeId, vm: VmId) -> Option<OldFolder> {
        let host = &self.hosts[&node];
        let found = host.vms.get(&vm)?;
        let guest = match found.state {
            LocalVmState::Running { .. } => OldGuest::Running,
            LocalVmState::Exited { at, .. } => OldGuest::Ended {
                at,
                is_clean: !host.crashed.contains(&vm),
            },
            _ => OldGuest::Ended {
                at: self.time_on(node),
                is_clean: false,
            },
        };
        let epoch = found.epoch;
        Some(OldFolder { epoch, guest })
    }

    /// Turns the disks of a VM that has left a node into a replica.
    fn demote(&mut self, node: NodeId, demotion: &Demotion) {
        for disk in &demotion.disks {
            let Some(mut file) = self.host(node).disks.remove(disk) else {
                continue;
            };
            let unused = self.new_id().into();
            let planned = demotion.point;
            let point = planned.map(|point| file.stamps.point_of_demoted(point, unused));
            file.set_point(point);
            file.has_lost_its_point = false;
            let in_the_way = self.host(node).replicas.insert(*disk, file);
            self.discard(node, *disk, in_the_way, true);
        }

        let own = DiskId::of_vm(demotion.vm);
        if demotion.discards_folder {
            let file = self.host(node).disks.remove(&own);
            self.discard(node, own, file, true);
        }
        if demotion.discards_folder || demotion.disks.contains(&own) {
            self.host(node).vms.remove(&demotion.vm);
            self.host(node).memories.remove(&demotion.vm);
        }
    }

    /// Returns the stamps of the old disks, if all have one.
    fn stamps_of_old_disks(&self, node: NodeId, salvage: &Salvage) -> Option<Vec<PointStamp>> {
        let mut stamps = Vec::new();
        for disk in self.state.disks_left_by(salvage, node) {
            let stamp = self.hosts[&node].disks.get(&disk)?.stamps.stamp()?;
            let serial = salvage
                .volumes
                .get(&disk)
                .map(|volume| volume.serial.clone());
            stamps.push(PointStamp::new(serial, stamp.clone()));
        }
        Some(stamps)
    }

    fn salvage(&mut self, node: NodeId, id: PointId) {
        let salvage = self.state.storage.salvages[&id].clone();
        let own = DiskId::of_vm(salvage.vm);
        let host = &self.hosts[&node];
        let disks = self.state.disks_left_by(&salvage, node);
        let folders = [host.disks.get(&own), host.replicas.get(&own)];
        let saved = folders
            .into_iter()
            .flatten()
            .chain(self.own_trash(node, own))
            .find_map(|file| file.snapshots.get(&id));
        let mut files = disks.iter().filter_map(|disk| host.disks.get(disk));
        if files.any(|file| host.is_in_failed_pool(file)) {
            return;
        }

        let stamps = self.stamps_of_old_disks(node, &salvage);
        let mut facts = SalvageFacts {
            snapshot: saved.map(|saved| saved.point.clone()),
            folder: self.old_folder(node, salvage.vm),
            has_replica: host.replicas.contains_key(&own),
            stamps: stamps.map(|all| all.into_iter().map(|disk| disk.stamp).collect()),
            has_waited: host.begun_salvages.contains(&id),
        };
        loop {
            match self.state.plan_salvage(id, node, &facts) {
                SalvageStep::Wait => {
                    // The wait for the stamps of the new node lasts one round.
                    let is_first_wait = self.host(node).begun_salvages.insert(id);
                    self.changes += u64::from(is_first_wait);
                    return;
                }
                SalvageStep::GiveUp(report) => return self.report(node, report),
                SalvageStep::Save(at) => match self.save_old_disks(node, id, at) {
                    Ok(snapshot) => facts.snapshot = Some(snapshot),
                    Err(reason) => return self.report(node, SalvageStep::failure(id, reason)),
                },
                SalvageStep::Demote(demotion, report) => {
                    self.demote(node, &demotion);
                    return self.report(node, report);
                }
            }
        }
    }

    fn save_old_disks(
        &mut self,
        node: NodeId,
        id: PointId,
        at: UnixMs,
    ) -> Result<Point, &'static str> {
        let salvage = self.state.storage.salvages[&id].clone();
        let disks = self.state.disks_left_by(&salvage, node);
        let host = &self.hosts[&node];
        if host.is_full {
            return Err("no space");
        }
        if !disks.iter().all(|disk| host.can_read_disk(*disk)) {
            return Err("a file is missing");
        }

        let mut point = Point::new(id, at.min(self.time_on(node)), Consistency::Crash);
        point.stamps = self.stamps_of_old_disks(node, &salvage).unwrap_or_default();
        for (disk, volume) in &salvage.volumes {
            if disks.contains(disk) {
                point.volumes.push(volume.clone());
            }
        }
        self.save_snapshot(node, salvage.vm, &point, &disks);
        Ok(point)
    }

    /// Returns the readable files that a node has in its trash of one of its own disks.
    fn own_trash(&self, node: NodeId, disk: DiskId) -> Vec<&File> {
        let host = &self.hosts[&node];
        let mut files = Vec::new();
        if self.state.node_of_disk(disk) == Some(node) {
            let entries = host.trash.values().filter(|entry| entry.disk == disk);
            files.extend(entries.map(|entry| &entry.file));
        }
        files.retain(|file| host.can_read(file));
        files
    }

    fn collect(&mut self, node: NodeId, id: PointId) {
        let salvage = &self.state.storage.salvages[&id];
        let own = DiskId::of_vm(salvage.vm);
        let mut sources = self.state.whole_replicas(&self.state.vms[&salvage.vm]);
        sources.extend([node, salvage.at.node]);
        let hosts = sources
            .iter()
            .filter(|source| self.is_up(**source))
            .map(|source| &self.hosts[source]);
        let files = hosts.flat_map(|host| {
            let files = host.disks.get(&own).into_iter();
            files
                .chain(host.replicas.get(&own))
                .filter(|file| host.can_read(file))
        });
        let trashed = self.own_trash(node, own);
        if let Some(snapshot) = files
            .chain(trashed)
            .find_map(|file| file.snapshots.get(&id).cloned())
            && !self.hosts[&node].is_full
            && self.hosts[&node].can_read_disk(own)
            && let Some(file) = self.host(node).disks.get_mut(&own)
        {
            file.snapshots.insert(id, snapshot);
            self.report(node, StorageReport::Collected(id));
        }
    }
}
