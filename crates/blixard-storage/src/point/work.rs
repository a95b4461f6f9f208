//! One attempt at a job: moves data between the driver and a repository. It blocks, and each step can be repeated.

use std::io;

use blixard_core::{
    BackupTarget, Consistency, DiskId, ImageId, Job, JobKind, JobResult, NodeId, Point, PointId,
    PointStamp, RestoreSource, State, TargetName, VmId, VolumeName,
};
use blixard_hypervisor::{GuestActivity, GuestError, Launch, Piece, Tracking};
use blixard_repository::{Pacing, PointManifest, Progress, Repository, Sink, Subject, VmStore};
use blixard_runtime::clock;

use super::pacing::TargetLimiters;
use crate::context::Context;
use crate::failure::driver_error;
use crate::ids::random_id;
use crate::replica_files::stamp_of;
use blixard_agent::login_authority;

/// Names under which the hypervisor records the changes for backups and for snapshots.
const BACKUPS: &str = "backup";
const SNAPSHOTS: &str = "snapshot";

pub(super) struct Work<'a> {
    pub(super) context: &'a Context,
    pub(super) limiters: &'a TargetLimiters,
    pub(super) runtime: tokio::runtime::Handle,
    pub(super) vm: VmId,
    /// The VMs whose disks the job uses.
    pub(super) launches: Vec<Launch>,
    /// Image below the own disks in these launches.
    pub(super) image: ImageId,
    pub(super) progress: &'a Progress,
}

/// Returns the name under which the hypervisor records the changes for the replica on a node.
pub(crate) fn replica_receiver(node: NodeId) -> String {
    format!("replica{node}")
}

/// Returns all names under which the hypervisor records the changes of a group's disks: one for each replica, one for
/// backups and one for snapshots.
pub(crate) fn receivers_of(state: &State, group: DiskId) -> Vec<String> {
    let mut receivers = Vec::new();
    if let Some(group) = state.disk_group(group) {
        receivers.extend(state.replicas_of(&group).into_keys().map(replica_receiver));
    }
    receivers.extend([BACKUPS, SNAPSHOTS].map(str::to_owned));
    receivers
}

/// Returns the disks of a launch, each volume with its serial number.
pub(super) fn disks_of(launch: &Launch) -> io::Result<Vec<(DiskId, Option<VolumeName>)>> {
    let mut disks = Vec::new();
    if !launch.disks.is_empty() {
        disks.push((launch.vm.parse().map_err(io::Error::other)?, None));
    }
    for volume in &launch.volumes {
        let serial = volume.serial.parse().map_err(io::Error::other)?;
        disks.push((volume.id.parse().map_err(io::Error::other)?, Some(serial)));
    }
    Ok(disks)
}

pub(super) fn deleted() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, "the VM was deleted")
}

pub(super) fn store_of_backup(repository: &Repository, id: PointId) -> io::Result<VmStore> {
    match repository.find(id)? {
        Some(entry) => Ok(entry.store),
        None => Err(io::Error::other("the backup was deleted")),
    }
}

impl Work<'_> {
    pub(super) fn run(&self, job: &Job) -> io::Result<JobResult> {
        match &job.task {
            JobKind::Snapshot(_) => {
                let store = self.context.own_snapshots_to_write(self.vm)?;
                let raft = &self.context.raft;
                let made = match raft.read(|state| state.check_accepted_snapshot(job)) {
                    Ok(()) => self.make_point(&store, job.id, Some(&job.task)),
                    Err(full) => Err(io::Error::new(io::ErrorKind::InvalidInput, full)),
                };
                if made.is_err() {
                    // Removes the partial snapshot. If that fails, the next deletion of a snapshot frees what remains.
                    let _ = store
                        .delete(&[job.id])
                        .and_then(|()| store.free_space(&Progress::new(|| Ok(()))));
                }
                made.map(JobResult::Made)
            }
            JobKind::Backup(target) => self
                .make_point(&self.backups_on(target)?, job.id, Some(&job.task))
                .map(JobResult::Made),
            JobKind::ScheduledBackup(target) => {
                let store = self.backups_on(target)?;
                let point = self.make_point(&store, job.id, Some(&job.task))?;
                self.finish_scheduled_backup(&store, target, point)
            }
            JobKind::VerifyBackups(target) => self.verify(&self.backups_on(target)?),
            JobKind::DeleteSnapshot(point) => {
                self.delete(&self.context.snapshots_of(self.vm)?, &[*point])
            }
            JobKind::DeleteBackup(target, point) => {
                self.delete(&self.backups_on(target)?, &[*point])
            }
            JobKind::Restore(RestoreSource::Vm(original)) => self.copy_from(job.id, *original),
            JobKind::Restore(RestoreSource::Empty) => self.restore_empty(job.id),
            JobKind::Restore(RestoreSource::Update) => self.update(job.id),
            JobKind::Restore(RestoreSource::Snapshot(of, point)) => {
                self.restore(job.id, &self.context.snapshots_of(*of)?, *point)
            }
            JobKind::Restore(RestoreSource::Backup(target, point)) => {
                // The backup was read when the restore was requested, so a failure of the target is likely to be
                // temporary. Unlike `backups_on`, this therefore waits through an outage from the first request on.
                let repository =
                    Repository::open_paced(&self.target(target)?, self.pacing(target))?;
                self.restore(job.id, &store_of_backup(&repository, *point)?, *point)
            }
            _ => Err(io::Error::new(
                io::ErrorKind::Unsupported,
                "this node does not know the kind of the job",
            )),
        }
    }

    pub(super) fn launch_of(&self, vm: VmId) -> io::Result<&Launch> {
        self.launches
            .iter()
            .find(|launch| launch.vm == vm.to_string())
            .ok_or_else(deleted)
    }

    fn target(&self, name: &TargetName) -> io::Result<BackupTarget> {
        let raft = &self.context.raft;
        let target = raft.read(|state| state.target(name).cloned());
        target.map_err(io::Error::other)
    }

    fn pacing(&self, target: &TargetName) -> Pacing {
        self.limiters.pacing(self.context, target, self.progress)
    }

    fn backups_on(&self, target: &TargetName) -> io::Result<VmStore> {
        let cluster = self
            .context
            .raft
            .read(|state| state.cluster)
            .ok_or_else(deleted)?;
        // A target that is down from the start fails the job within seconds, so that users learn of it.
        let repository = Repository::open(&self.target(target)?)?;
        repository.pace(self.pacing(target));
        Ok(repository.store(cluster, self.vm))
    }

    /// Describes the VM as the whole cluster knows it now.
    pub(super) fn subject(&self) -> io::Result<Subject> {
        self.runtime
            .block_on(self.context.raft.barrier())
            .map_err(io::Error::other)?;
        self.context.raft.read(|state| {
            let vm = state.vms.get(&self.vm).ok_or_else(deleted)?;
            let mut subject = Subject::on_image(state, vm, self.image).ok_or_else(deleted)?;
            subject.login = login_authority::for_point(state, vm);
            Ok(subject)
        })
    }

    /// Makes the point of a job, or a temporary snapshot if `kind` is `None`.
    pub(super) fn make_point(
        &self,
        store: &VmStore,
        id: PointId,
        kind: Option<&JobKind>,
    ) -> io::Result<Point> {
        // An earlier attempt may have ended between the manifest and its report.
        if let Ok(manifest) = store.manifest(id) {
            return Ok(manifest.point);
        }

        let launch = self.launch_of(self.vm)?;
        let subject = self.subject()?;
        let mark = random_id()?;
        let is_backup = kind.and_then(JobKind::target).is_some();
        // Only a backup includes the image.
        let mut image = Vec::new();
        if is_backup {
            for file in subject.image_files() {
                image.push((file, self.context.images.place(file.part.hash)));
            }
        }

        let manifest = store.write(&image, self.progress, |since, sink| {
            let mut tracking = Tracking::new(
                if is_backup { BACKUPS } else { SNAPSHOTS },
                mark.to_string(),
            );
            tracking.receivers = self
                .context
                .raft
                .read(|state| receivers_of(state, DiskId::of_vm(self.vm)));
            tracking.since = since;

            self.progress.advance(0)?;
            let disks = disks_of(launch)?;
            let ids = Vec::from_iter(disks.iter().map(|(id, _)| *id));
            let mut pending = self.context.stamps.begin_point(&ids, &[])?;
            let mut instant = None;
            let read = self.read_disks(launch, &tracking, &mut |piece| {
                // The first piece shows that the driver has fixed the point. Only the first `fix` has an effect.
                pending.fix()?;
                instant.get_or_insert_with(clock::now);
                sink(piece)
            });
            let consistency = match read.map_err(driver_error)? {
                GuestActivity::Stopped => Consistency::Stopped,
                GuestActivity::Frozen => Consistency::Frozen,
                _ => Consistency::Crash,
            };

            // The manifest must name the login authorities that the guest trusted at the point. A rotation changes the
            // state before it removes an authority from the guest, so comparing the states detects it.
            if self.subject()?.login.map(|login| login.trusted)
                != subject.login.map(|login| login.trusted)
            {
                return Err(io::Error::other(
                    "the guest's logins were rotated meanwhile",
                ));
            }
            let mut point = Point::new(id, instant.unwrap_or_else(clock::now), consistency);
            for (disk, serial) in disks {
                if let Some(stamp) = stamp_of(&pending.stamps, disk) {
                    point.stamps.push(PointStamp::new(serial, stamp.clone()));
                }
            }
            let mut manifest = PointManifest::new(point, mark, subject);
            manifest.is_scheduled = matches!(kind, Some(JobKind::ScheduledBackup(_)));
            Ok(manifest)
        })?;

        let Point {
            data_bytes,
            added_bytes,
            ..
        } = manifest.point;
        let read_bytes = self.progress.bytes().0;
        tracing::info!(vm = %self.vm, task = kind.map(tracing::field::display), %id, data_bytes, read_bytes, added_bytes, "made a point");
        Ok(manifest.point)
    }

    /// Reads the disks of the VM. Before its first start, its own disk has the content of its image.
    fn read_disks(
        &self,
        launch: &Launch,
        tracking: &Tracking,
        sink: Sink<'_>,
    ) -> Result<GuestActivity, GuestError> {
        let driver = &self.context.driver;
        let bytes = match launch.disks.first().and_then(|disk| disk.bytes) {
            Some(bytes) if self.has_no_disk_yet(launch) => bytes,
            _ => return driver.read_point(launch, Some(tracking), sink),
        };

        sink(Piece::Disk {
            volume: None,
            bytes,
            chunks: 0,
            is_incremental: false,
        })?;
        let mut volumes = launch.clone();
        volumes.disks.clear();
        let activity = driver.read_point(&volumes, Some(tracking), sink)?;
        if !self.has_no_disk_yet(launch) {
            return Err(io::Error::other("the VM was started meanwhile").into());
        }
        Ok(activity)
    }

    /// Returns true if the VM has never started, so that its own disk has no file.
    fn has_no_disk_yet(&self, launch: &Launch) -> bool {
        let Context { raft, driver, .. } = self.context;
        let is_new = raft.read(|state| {
            let vm = state.vms.get(&self.vm);
            vm.is_some_and(|vm| state.is_before_first_start(vm))
        });
        is_new && !driver.has_disk(&launch.vm)
    }

    fn delete(&self, store: &VmStore, points: &[PointId]) -> io::Result<JobResult> {
        store.delete(points)?;
        store.free_space(self.progress).map(|()| JobResult::Deleted)
    }
}
