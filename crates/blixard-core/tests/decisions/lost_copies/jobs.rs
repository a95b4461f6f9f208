//! The jobs of VMs: snapshots, backups with their retention, and restores.

use std::collections::BTreeMap;

use blixard_core::copies::{BackupAge, StampFile};
use blixard_core::{
    BackupPolicy, Change, Consistency, DiskId, ImageId, Job, JobKind, JobResult, LocalVmState,
    NodeId, OperationChange, Point, PointId, PointStamp, PointVolume, RestoreSource, Stamp,
    StorageReport, VmId,
};

use super::World;
use super::files::{Content, File, SavedPoint};
use super::pools::Place;

/// A backup on the target.
pub(super) struct Backup {
    pub(super) vm: VmId,
    pub(super) saved: SavedPoint,
    /// Schedule that has made it.
    policy: Option<BackupPolicy>,
}

/// The content that a restore writes to each disk, with its stamp.
type Origins = BTreeMap<DiskId, (Content, Option<Stamp>)>;

fn failed() -> JobResult {
    JobResult::Failed("no space, or no disk".to_owned())
}

impl SavedPoint {
    fn origins(&self) -> Origins {
        let mut origins = Origins::new();
        for (disk, content) in &self.contents {
            let mut stamps = self.point.stamps.iter().map(|own| &own.stamp);
            let stamp = stamps.find(|stamp| stamp.disk() == *disk);
            origins.insert(*disk, (*content, stamp.cloned()));
        }
        origins
    }
}

impl World {
    /// Has the node of a VM make the backup that its schedule asks for.
    pub(super) fn follow_backup_schedule(&mut self, id: VmId) {
        let Some(node) = self.node_of(id).filter(|node| self.is_up(*node)) else {
            return;
        };
        let now = self.time_on(node);
        if let Some(task) = self.state.plan_backup(&self.state.vms[&id], now) {
            let job = Job::new(self.new_id(), task);
            self.propose(node, Change::AddJob { id, job });
            self.work(node);
        }
    }

    pub(super) fn run_jobs(&mut self, node: NodeId) {
        let vms = self.state.vms_on(node).filter(|vm| !vm.desired.deleting);
        let jobs = vms.filter_map(|vm| Some((vm.id, self.state.points_of(vm.id).next_job()?)));
        for (id, job) in Vec::from_iter(jobs.map(|(id, job)| (id, job.clone()))) {
            let Some(result) = self.run_job(node, id, job.id, &job.task) else {
                continue;
            };
            // A user cancels a restore just after its node has replaced the disks.
            let is_restored = matches!(result, JobResult::Restored(_));
            if is_restored && std::mem::take(&mut self.cancels_too_late) {
                self.ask(Change::Operation(job.id.into(), OperationChange::Cancel));
            }
            let job = job.id;
            let end = Change::EndJob {
                id,
                node,
                job,
                result,
            };
            self.propose(node, end);
        }
    }

    /// Returns the result of a job, unless the job waits.
    fn run_job(
        &mut self,
        node: NodeId,
        vm: VmId,
        id: PointId,
        task: &JobKind,
    ) -> Option<JobResult> {
        if let JobKind::Restore(source) = task {
            if let Some(image) = self.image_of_source(node, vm, source)
                && image != self.state.image_of_restore(&self.state.vms[&vm])
            {
                let report = StorageReport::ImageOfCopy {
                    vm,
                    work: id,
                    image,
                };
                if !self.propose(node, Change::ReportStorage { node, report }) {
                    return Some(JobResult::Failed("its image was deleted".to_owned()));
                }
            }
            if let Err(reason) = self.state.check_restore_can_end(vm) {
                return Some(JobResult::Failed(reason));
            }
            if self.state.awaited_volume(vm).is_some() && *source != RestoreSource::Update {
                return None;
            }
        }

        let host = &self.hosts[&node];
        let disks = self.state.disks_of_guest(vm);
        let is_out_of_reach = |disk: &DiskId| match host.disks.get(disk) {
            Some(file) if file.place != Place::Gone => !host.can_read(file),
            _ => {
                !matches!(task, JobKind::Restore(_) | JobKind::DeleteSnapshot(_))
                    || self.place_for(node, *disk).is_none()
            }
        };
        Some(match task {
            _ if disks.iter().any(is_out_of_reach) => failed(),
            JobKind::DeleteSnapshot(point) => {
                if let Some(file) = self.host(node).disks.get_mut(&DiskId::of_vm(vm)) {
                    file.snapshots.remove(point);
                }
                JobResult::Deleted
            }
            _ if host.is_full => failed(),
            JobKind::Snapshot(_) | JobKind::Backup(_) | JobKind::ScheduledBackup(_) => {
                self.make_point(node, vm, id, task)
            }
            JobKind::Restore(source) => match self.origins_of(node, vm, source) {
                Some(origins) => self.restore(node, vm, id, origins),
                None => failed(),
            },
            _ => failed(),
        })
    }

    fn make_point(&mut self, node: NodeId, vm: VmId, id: PointId, task: &JobKind) -> JobResult {
        let disks = self.state.disks_of_guest(vm);
        let Ok(stamps) = self.stamp_point(node, &disks, &[]) else {
            return failed();
        };
        let mut point = Point::new(id, self.time_on(node), Consistency::Crash);
        for (_, volume) in self.state.ready_volumes(vm) {
            let listed = PointVolume::new(volume.serial.clone(), volume.definition.size);
            point.volumes.push(listed);
        }
        for stamp in stamps {
            let volume = self.state.storage.volumes.get(&stamp.disk());
            let serial = volume.map(|volume| volume.serial.clone());
            point.stamps.push(PointStamp::new(serial, stamp));
        }

        if matches!(task, JobKind::Snapshot(_)) {
            self.save_snapshot(node, vm, &point, &disks);
            return JobResult::Made(point);
        }
        let saved = self.saved_point(node, &point, &disks);
        let mut policy = None;
        if matches!(task, JobKind::ScheduledBackup(_)) {
            policy = self.state.definition(&self.state.vms[&vm]).backup.clone();
        }
        let has_retention = policy.is_some();
        self.backups.insert(id, Backup { vm, saved, policy });
        if has_retention {
            self.apply_retention(vm, &point);
        }
        JobResult::Made(point)
    }

    fn saved_point(&self, node: NodeId, point: &Point, disks: &[DiskId]) -> SavedPoint {
        let files = &self.hosts[&node].disks;
        let content_of = |disk: &DiskId| Some((*disk, files.get(disk)?.content));
        SavedPoint {
            point: point.clone(),
            contents: disks.iter().filter_map(content_of).collect(),
            image: disks.iter().find_map(|disk| files.get(disk)?.image),
        }
    }

    pub(super) fn save_snapshot(
        &mut self,
        node: NodeId,
        vm: VmId,
        point: &Point,
        disks: &[DiskId],
    ) {
        let saved = self.saved_point(node, point, disks);
        let own = self.own_file(node, DiskId::of_vm(vm));
        own.snapshots.insert(point.id, saved);
        self.oracle.expect_snapshot(point.id, vm);
    }

    fn apply_retention(&mut self, vm: VmId, newest: &Point) {
        let mut backups = Vec::new();
        for backup in self.backups.values().filter(|backup| backup.vm == vm) {
            let point = backup.saved.point.clone();
            let policy = backup.policy.clone();
            backups.push(BackupAge { point, policy });
        }
        let expired = if self.is_release_4 {
            self.expired_by_time_of_day(vm, &backups, newest)
        } else {
            self.state.plan_retention(vm, &backups, newest)
        };

        let mut deleted = Vec::new();
        for point in expired {
            deleted.extend(self.backups.remove(&point.id).unwrap().saved.contents);
        }
        for (disk, content) in deleted {
            self.expect_descendant(disk, content, "a last backup expires");
        }
    }

    /// Returns the backups that release 0.4.0 deletes.
    fn expired_by_time_of_day<'a>(
        &self,
        vm: VmId,
        backups: &'a [BackupAge],
        newest: &Point,
    ) -> Vec<&'a Point> {
        let mut scheduled = Vec::from_iter(backups.iter().filter(|backup| backup.policy.is_some()));
        scheduled.sort_by_key(|backup| std::cmp::Reverse(backup.point.created_at));
        let mut times = Vec::new();
        for backup in &scheduled {
            times.push((backup.point.created_at, backup.policy.clone().unwrap()));
        }

        let positions = self.state.expired_backups(vm, &times, newest.created_at);
        let expired = positions.into_iter().map(|index| &scheduled[index].point);
        expired.filter(|point| point.id != newest.id).collect()
    }

    /// Returns the image that the manifest of a point names, or that of a VM which is cloned.
    fn image_of_source(&self, node: NodeId, vm: VmId, source: &RestoreSource) -> Option<ImageId> {
        match source {
            RestoreSource::Snapshot(_, point) => {
                let own = self.hosts[&node].disks.get(&DiskId::of_vm(vm))?;
                own.snapshots.get(point)?.image
            }
            RestoreSource::Backup(_, point) => self.backups.get(point)?.saved.image,
            RestoreSource::Vm(original) => Some(self.state.vms.get(original)?.image()),
            _ => None,
        }
    }

    /// Returns the content of a source. The copy of another VM, like the empty disk, begins a history of its own.
    fn origins_of(&mut self, node: NodeId, vm: VmId, source: &RestoreSource) -> Option<Origins> {
        let own = DiskId::of_vm(vm);
        let host = &self.hosts[&node];
        match source {
            RestoreSource::Snapshot(_, point) => {
                return Some(host.disks.get(&own)?.snapshots.get(point)?.origins());
            }
            RestoreSource::Backup(_, point) => {
                let backup = self.backups.get(point)?;
                if backup.vm == vm {
                    return Some(backup.saved.origins());
                }
            }
            RestoreSource::Vm(original) if !host.can_read_disk(DiskId::of_vm(*original)) => {
                return None;
            }
            RestoreSource::Update => {
                let file = host.disks.get(&own).filter(|file| host.can_read(file));
                let found = file.map(|file| &file.stamps);
                self.state.check_root_is_newest(vm, found).ok()?;
            }
            RestoreSource::Vm(_) | RestoreSource::Empty => {}
            other => panic!("{other:?} is not modelled"),
        }
        Some([(own, (self.tick(), None))].into())
    }

    fn restore(&mut self, node: NodeId, vm: VmId, job: PointId, origins: Origins) -> JobResult {
        let image = self.state.image_of_restore(&self.state.vms[&vm]);
        for disk in self.state.disks_of_guest(vm) {
            let Some((content, origin)) = origins.get(&disk) else {
                continue;
            };
            let mut earlier = self.host(node).disks.remove(&disk);
            earlier.take_if(|file| file.place == Place::Gone);
            let mut file = match &mut earlier {
                Some(earlier) => File {
                    inode: self.tick(),
                    place: self.place_for(node, disk).unwrap_or(earlier.place),
                    snapshots: std::mem::take(&mut earlier.snapshots),
                    ..File::default()
                },
                None => self.new_file(node, disk),
            };
            file.content = *content;
            if disk == DiskId::of_vm(vm) {
                file.image = Some(image);
            }

            if self.state.has_stamps() {
                let found = earlier.as_ref().map(|earlier| &earlier.stamps);
                let replaced = found.and_then(|found| self.state.replaced_by_restore(disk, found));
                let occasion = self.occasion(node, job.into());
                let state = &self.state;
                let stamp = state.stamp_of_restore(
                    disk,
                    origin.as_ref(),
                    replaced.as_ref(),
                    image,
                    occasion,
                );
                file.write_stamp(StampFile::new(stamp));
            }
            self.host(node).disks.insert(disk, file);
            if let Some(earlier) = &earlier {
                self.oracle.expect_replacement(earlier.content);
            }
            self.discard(node, disk, earlier, false);
            self.expect_choice(disk, *content);
        }

        let epoch = self.state.vms[&vm].epoch;
        let found = self.hosts[&node].vms.get(&vm);
        if found.is_none_or(|found| {
            found.epoch != epoch || matches!(found.state, LocalVmState::Damaged { .. })
        }) {
            self.record_as_stopped(node, vm);
        }
        JobResult::Restored(None)
    }
}
