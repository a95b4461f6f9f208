//! Jobs for snapshots, backups and restores, and the targets of backups.

use std::collections::BTreeSet;

use crate::cluster::{Actor, ClientRole, FeatureLevel};
use crate::disk::Disk;
use crate::limits::{
    self, Checked, ENDED_JOBS_MAX, JOBS_PER_VM_MAX, SNAPSHOTS_MAX, SNAPSHOTS_PER_VM_MAX,
    TARGETS_MAX, check_limit, impossible, listed,
};
use crate::notification::Topic;
use crate::point::{
    AdminRetention, BackupFailure, BackupTarget, EndedJob, Job, JobResult, JobTask, LastBackup,
    PointLogin, PointVolume, RestoreSource, Snapshot, Verification, VmPoints,
};
use crate::stamp::OwnCopy;
use crate::vm::{DefineVm, Policy, Power, Vm, VmDefinition};
use crate::{Answer, DiskId, NodeId, Outcome, PointId, Rejection, State, TargetName, UnixMs, VmId};

/// Kinds of scheduled jobs that a VM has.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ScheduleSettings {
    has_backups: bool,
    has_verifications: bool,
    has_snapshots: bool,
}

impl VmPoints {
    fn record_end(&mut self, id: PointId, failure: Option<String>) {
        self.jobs.retain(|job| job.id != id);
        while self.ended.len() >= ENDED_JOBS_MAX {
            self.ended.pop_front();
        }
        self.ended.push_back(EndedJob { id, failure });
    }

    /// Ends jobs without a report of their node.
    fn cancel(&mut self, is_affected: impl Fn(&Job) -> bool, reason: &str) {
        let affected: Vec<PointId> = self
            .jobs
            .iter()
            .filter(|job| is_affected(job))
            .map(|job| job.id)
            .collect();
        affected
            .into_iter()
            .for_each(|id| self.record_end(id, Some(reason.to_owned())));
    }

    /// Ends a verification that a scheduled backup has overtaken. It would begin anew after each backup.
    fn end_late_verification(&mut self, at: UnixMs) {
        if self.jobs.iter().any(|job| job.task.is_verification()) {
            let reason = "it has not ended before the next backup: run `blixard backup verify`";
            self.cancel(|job| job.task.is_verification(), reason);
            let failure = Some(reason.to_owned());
            self.last_verification = Some(Verification { at, failure });
        }
    }

    /// Returns true if the last job of this kind has failed. Only the kinds that a policy asks for are remembered.
    pub(crate) fn has_failed_at(&self, job: &Job) -> bool {
        if job.schedule.is_some() {
            return job.is_scheduled_snapshot() && self.snapshot_failure.is_some();
        }
        if let JobTask::VerifyBackups(_) = job.task {
            let last = self.last_verification.as_ref();
            return last.is_some_and(|last| last.failure.is_some());
        }
        self.backup_failure.is_some()
    }

    /// Returns the number of snapshots, with those that are being made.
    fn count_snapshots(&self) -> usize {
        let is_snapshot = |job: &&Job| matches!(job.task, JobTask::Snapshot(_));
        self.snapshots.len() + self.jobs.iter().filter(is_snapshot).count()
    }

    fn has_snapshot(&self, id: PointId) -> bool {
        self.snapshots
            .iter()
            .any(|snapshot| snapshot.point.id == id)
    }
}

impl State {
    pub(crate) fn add_target(&mut self, name: &TargetName, target: &BackupTarget) -> Outcome {
        // All releases of a cluster must give the same answer. A node gives the better one before it proposes.
        if self.level < FeatureLevel::FOURTH
            && target.check().is_ok()
            && self.check_known_target(name, target).is_err()
        {
            return impossible(format!(
                "a target named {name} exists with another location or key: choose another name, or remove it first"
            ));
        }
        self.check_new_target(name, target)?;
        self.points.targets.insert(name.clone(), target.clone());
        Ok(Answer::Done)
    }

    /// Checks that a target can be added. An existing one can get other credentials.
    ///
    /// # Errors
    /// The reason why apply would reject it.
    pub fn check_new_target(&self, name: &TargetName, target: &BackupTarget) -> Checked {
        target.check()?;
        if self.points.targets.contains_key(name) {
            return self.check_known_target(name, target);
        }
        check_limit(
            self.points.targets.len(),
            TARGETS_MAX,
            "targets for backups",
        )
    }

    fn check_known_target(&self, name: &TargetName, target: &BackupTarget) -> Checked {
        let Some(known) = self.points.targets.get(name) else {
            return Ok(());
        };
        if known.location != target.location {
            return impossible(format!(
                "a target named {name} exists with another location: choose another name"
            ));
        }
        if known.key == target.key {
            return Ok(());
        }
        if known.key.is_none() {
            return impossible(format!(
                "target {name} is not encrypted: add --no-encryption, or choose another name and location"
            ));
        }
        impossible(format!(
            "target {name} has another key: `blixard backup target export-key {name}` writes it to a file"
        ))
    }

    /// Returns a target.
    ///
    /// # Errors
    /// When the cluster has none of this name.
    pub fn target(&self, name: &TargetName) -> Result<&BackupTarget, Rejection> {
        self.points
            .targets
            .get(name)
            .ok_or_else(|| Rejection::UnknownTarget(name.clone()))
    }

    /// Returns the VMs whose policy names a target.
    pub fn vms_backed_up_to<'a>(&'a self, name: &'a TargetName) -> impl Iterator<Item = &'a Vm> {
        let has_target =
            move |vm: &&Vm| self.backup_policy(vm).is_some_and(|it| it.target == *name);
        self.vms.values().filter(has_target)
    }

    pub(crate) fn remove_target(&mut self, name: &TargetName) -> Outcome {
        self.target(name)?;
        let has_target = |it: &&Policy| it.backup.as_ref().is_some_and(|it| it.target == *name);
        if let Some(Policy { name: policy, .. }) = self.policies.all().find(has_target) {
            return impossible(format!(
                "target {name} gets the backups of policy {policy}: run `blixard policy set {policy} --unset backup`, or delete it"
            ));
        }
        let vms = listed(self.vms_backed_up_to(name).map(|vm| &vm.name));
        if !vms.is_empty() {
            return impossible(format!(
                "target {name} gets the backups of {vms}: run `blixard vm set NAME --unset backup`"
            ));
        }
        // Only its node knows whether a restore has already replaced the disk.
        let reads_it = |job: &Job| job.task.target() == Some(name) && !job.task.is_background();
        if self
            .points
            .vms
            .values()
            .flat_map(|points| &points.jobs)
            .any(reads_it)
        {
            return impossible(format!(
                "a restore reads from target {name}: wait until it has ended"
            ));
        }

        self.points.targets.remove(name);
        for project in self.teams.projects.values_mut() {
            project.targets.remove(name);
        }
        for points in self.points.vms.values_mut() {
            points.cancel(
                |job| job.task.target() == Some(name),
                "its target was removed",
            );
            points.last_backup.take_if(|last| last.target == *name);
        }
        Ok(Answer::Done)
    }

    pub(crate) fn check_policy(&self, definition: &VmDefinition) -> Checked {
        definition
            .backup
            .iter()
            .try_for_each(|policy| self.target(&policy.target).map(drop))
    }

    /// Changes a VM, and notes a retention that an admin sets.
    pub(crate) fn define_vm_by(&mut self, by: Actor, command: &DefineVm, at: UnixMs) -> Outcome {
        let policy_in = |state: &Self| state.definition(state.vms.get(&command.id)?).backup.clone();
        let earlier_keep = policy_in(self).map(|policy| policy.keep);
        let answer = self.define_vm(command, at)?;

        // A schedule that begins, as after a pause, says nothing about the backups of earlier schedules.
        let is_new_schedule = earlier_keep.is_none() && self.level >= FeatureLevel::FIFTH;
        if self.level >= FeatureLevel::FOURTH
            && !is_new_schedule
            && self.is_admin(by, at)
            && policy_in(self).is_some_and(|it| Some(it.keep) != earlier_keep)
        {
            self.record_admin_retention(command.id, at);
        }
        Ok(answer)
    }

    pub(crate) fn is_admin(&self, by: Actor, at: UnixMs) -> bool {
        matches!(by, Actor::Client(key) if self.rights_of(key, at).in_cluster() == Some(ClientRole::Admin))
    }

    /// Lets the present retention of a VM apply to its earlier backups.
    pub(crate) fn record_admin_retention(&mut self, id: VmId, at: UnixMs) {
        let policy = self.vms.get(&id).and_then(|vm| self.backup_policy(vm));
        // A VM that has had no job has no backups.
        if let Some(policy) = policy
            && let Some(points) = self.points.vms.get_mut(&id)
        {
            points.admin_retention = Some(AdminRetention { at, policy });
        }
    }

    pub(crate) fn schedules_of(&self, id: VmId) -> ScheduleSettings {
        let vm = self.vms.get(&id);
        let backup = vm.and_then(|vm| self.backup_policy(vm));
        ScheduleSettings {
            has_backups: backup.is_some(),
            has_verifications: backup.is_some_and(|it| it.verify.is_some()),
            has_snapshots: vm.and_then(|vm| self.snapshot_policy(vm)).is_some(),
        }
    }

    /// Removes the results of the schedules that a VM no longer has, which nothing would ever replace.
    pub(crate) fn forget_ended_schedules(&mut self, id: VmId, before: ScheduleSettings) {
        let now = self.schedules_of(id);
        let Some(points) = self.points.vms.get_mut(&id) else {
            return;
        };
        if before.has_backups && !now.has_backups {
            points.backup_failure = None;
            points.retention_failure = None;
        }
        if !now.has_verifications {
            points.last_verification = None;
        }
        if !now.has_snapshots {
            points.snapshot_failure = None;
        }
    }

    /// Checks that a VM has a disk of which a point can be made.
    ///
    /// # Errors
    /// When it has none.
    pub fn check_has_disk(&self, vm: &Vm) -> Checked {
        let name = &vm.name;
        if vm.desired.deleting {
            return Err(Rejection::VmDeleting(name.clone()));
        }
        if self.definition(vm).disks.is_empty() {
            return impossible(format!(
                "VM {name} has no disk: `blixard vm set {name} --disk SIZE` adds one"
            ));
        }
        if vm.placement.is_none() || !self.is_disk_made(vm.id) {
            return impossible(format!(
                "VM {name} has no disk yet: its first start makes one"
            ));
        }
        Ok(())
    }

    pub(crate) fn check_not_restoring(&self, id: VmId) -> Checked {
        let Some(vm) = self
            .vms
            .get(&id)
            .filter(|_| self.points_of(id).is_restoring())
        else {
            return Ok(());
        };
        impossible(format!(
            "the disk of VM {0} is being restored: `blixard vm status {0}` shows when that ends",
            vm.name
        ))
    }

    pub(crate) fn add_job(&mut self, id: VmId, job: &Job, at: UnixMs) -> Outcome {
        let vm = self.vms.get(&id).ok_or(Rejection::UnknownVm)?;
        self.check_job(vm, job, false)?;

        let points = self.points.vms.entry(id).or_default();
        points.jobs.push(job.clone());
        match &job.task {
            JobTask::DeleteSnapshot(point) => points
                .snapshots
                .retain(|snapshot| snapshot.point.id != *point),
            JobTask::DeleteBackup(_, point) => {
                drop(points.last_backup.take_if(|last| last.point.id == *point))
            }
            JobTask::Restore(_) => self.hold_for_restore(id),
            JobTask::ScheduledBackup(_) => points.end_late_verification(at),
            JobTask::Snapshot(_) | JobTask::Backup(_) | JobTask::VerifyBackups(_) => {}
        }
        Ok(Answer::Done)
    }

    /// Cancels the snapshots, backups and verifications of a VM: all, or only the one with this id.
    pub(crate) fn cancel_points(&mut self, id: VmId, only: Option<PointId>, at: UnixMs) -> Outcome {
        let name = &self.vms.get(&id).ok_or(Rejection::UnknownVm)?.name;
        let can_end = |job: &Job| job.task.can_be_cancelled() && only.is_none_or(|id| id == job.id);
        let mut jobs = self.points_of(id).jobs.clone();
        jobs.retain(can_end);
        if jobs.is_empty() {
            return impossible(format!("VM {name} has no snapshot or backup in progress"));
        }

        let points = self.points.vms.entry(id).or_default();
        let reason = "it was cancelled";
        points.cancel(can_end, reason);
        for Job {
            id, task, schedule, ..
        } in jobs
        {
            if schedule.is_some() {
                let reason = reason.to_owned();
                points.snapshot_failure = Some(BackupFailure { at, reason });
            }
            match task {
                // Its node may have stored a part of it, or all.
                JobTask::Snapshot(_) => {
                    points.jobs.push(Job::new(
                        PointId(id.0.map(|byte| !byte)),
                        JobTask::DeleteSnapshot(id),
                    ));
                }
                // Without a failure, the schedule would repeat it at once.
                JobTask::ScheduledBackup(_) => {
                    points.backup_failure = Some(BackupFailure {
                        at,
                        reason: reason.to_owned(),
                    });
                }
                JobTask::VerifyBackups(_) => {
                    let failure = Some(reason.to_owned());
                    points.last_verification = Some(Verification { at, failure });
                }
                _ => {}
            }
        }
        Ok(Answer::Done)
    }

    /// Ends the job of a restore, if it has one. Its node may have replaced the disks just before.
    pub(crate) fn cancel_restore(&mut self, vm: VmId, job: PointId) {
        if self.job(vm, job).is_none() {
            return;
        }
        let points = self.points.vms.entry(vm).or_default();
        points.record_end(job, Some("it was cancelled".to_owned()));
        for disk in self.disks_of_guest(vm) {
            self.reread_stamp(disk);
        }
    }

    /// Keeps a VM off. It counts as started from now on, because its disk will have the data of a guest.
    pub(crate) fn hold_for_restore(&mut self, id: VmId) {
        let Some(vm) = self.vms.get_mut(&id) else {
            return;
        };
        vm.desired.power = Power::Off;
        vm.desired.run = vm.desired.run.max(1);
    }

    /// Checks that a VM can get a job of any kind.
    pub(crate) fn check_takes_job(&self, vm: &Vm) -> Checked {
        let name = &vm.name;
        if vm.desired.deleting {
            return Err(Rejection::VmDeleting(name.clone()));
        }
        self.check_not_moving(vm.id)?;
        if self.awaits_failover(vm) || self.storage.promotions.contains_key(&DiskId::of_vm(vm.id)) {
            return impossible(format!(
                "VM {name} waits for a failover: see `blixard vm status {name}`"
            ));
        }
        if self.points_of(vm.id).jobs.len() >= JOBS_PER_VM_MAX {
            return impossible(format!(
                "{JOBS_PER_VM_MAX} jobs wait for VM {name}: see `blixard vm status {name}`"
            ));
        }
        Ok(())
    }

    /// Checks that a VM can get a job. With `will_stop`, a restore is possible although the VM runs.
    pub(crate) fn check_job(&self, vm: &Vm, job: &Job, will_stop: bool) -> Checked {
        let name = &vm.name;
        let points = self.points_of(vm.id);
        self.check_takes_job(vm)?;
        if job.image.is_some() {
            return limits::invalid("only its node names the image of a job".to_owned());
        }
        if points.jobs.iter().any(|known| known.id == job.id) || points.has_snapshot(job.id) {
            return limits::invalid(format!(
                "VM {name} has a job or snapshot with the id {} already",
                job.id
            ));
        }
        if let Some(target) = job.task.target() {
            // Only an admin deletes a backup, also on a target that the project has lost.
            if !matches!(job.task, JobTask::DeleteBackup(..)) {
                self.check_target_in(name.project(), target)?;
            }
            self.target(target)?;
        }

        match &job.task {
            JobTask::Snapshot(snapshot) => {
                self.check_has_disk(vm)?;
                if points.snapshot(snapshot).is_some()
                    || points.jobs.iter().any(|known| known.task == job.task)
                {
                    return impossible(format!(
                        "VM {name} has a snapshot named {snapshot}: choose another name"
                    ));
                }
                self.check_room_for_snapshot(vm)?;
                // No user would see this rejection. The job fails instead, which the cluster reports.
                if job.schedule.is_some() {
                    return Ok(());
                }
                check_limit(self.count_all_snapshots(), SNAPSHOTS_MAX, "snapshots")
            }
            JobTask::DeleteSnapshot(point) => {
                self.snapshot(vm, *point)?;
                self.check_not_attached(*point)?;
                let reading = JobTask::Restore(RestoreSource::Snapshot(vm.id, *point));
                if self
                    .points
                    .vms
                    .values()
                    .flat_map(|points| &points.jobs)
                    .any(|known| known.task == reading)
                {
                    return impossible(
                        "a restore or clone reads this snapshot: wait until it has ended"
                            .to_owned(),
                    );
                }
                Ok(())
            }
            JobTask::Backup(_) | JobTask::ScheduledBackup(_) => {
                if points.jobs.iter().any(|known| known.task == job.task) {
                    return impossible(format!(
                        "a backup of VM {name} is in progress: see `blixard vm status {name}`"
                    ));
                }
                self.check_can_back_up(vm)
            }
            JobTask::DeleteBackup(_, point) => self.check_not_attached(*point),
            JobTask::VerifyBackups(_) => Ok(()),
            JobTask::Restore(source) => {
                self.check_not_restoring(vm.id)
                    .and(self.check_not_suspended(vm.id))?;
                if !vm.is_off() && !will_stop {
                    return impossible(format!(
                        "VM {name} is not stopped: run `blixard vm stop {name}` first"
                    ));
                }
                match source {
                    RestoreSource::Backup(..) => Ok(()),
                    RestoreSource::Snapshot(of, point) if *of == vm.id => {
                        self.check_volumes_of_point(vm, &self.snapshot(vm, *point)?.point.volumes)
                    }
                    _ => limits::invalid("only a new VM can get the disk of another VM".to_owned()),
                }
            }
        }
    }

    fn count_all_snapshots(&self) -> usize {
        let counts = self.points.vms.values().map(VmPoints::count_snapshots);
        counts.sum()
    }

    /// Checks that the node of a VM may make the snapshot of a job that the cluster has accepted.
    ///
    /// # Errors
    /// When a schedule asks for it, and the cluster has no room for more snapshots.
    pub fn check_accepted_snapshot(&self, job: &Job) -> Checked {
        if job.schedule.is_none() {
            return Ok(());
        }
        let others = self.count_all_snapshots().saturating_sub(1);
        check_limit(others, SNAPSHOTS_MAX, "snapshots")
    }

    pub(crate) fn check_room_for_snapshot(&self, vm: &Vm) -> Checked {
        if self.points_of(vm.id).count_snapshots() < SNAPSHOTS_PER_VM_MAX {
            return Ok(());
        }
        impossible(format!(
            "VM {} has {SNAPSHOTS_PER_VM_MAX} snapshots, the limit: delete one",
            vm.name
        ))
    }

    pub(crate) fn snapshot(&self, vm: &Vm, point: PointId) -> Result<&Snapshot, Rejection> {
        let found = self
            .points_of(vm.id)
            .snapshots
            .iter()
            .find(|snapshot| snapshot.point.id == point);
        found.ok_or_else(|| Rejection::UnknownSnapshot {
            vm: vm.name.clone(),
            snapshot: point.to_string(),
        })
    }

    /// Creates a VM that is off, and whose disk only a restore may make.
    pub(crate) fn define_vm_from(
        &mut self,
        command: &DefineVm,
        job: PointId,
        source: &RestoreSource,
        volumes: &[PointVolume],
        at: UnixMs,
    ) -> Outcome {
        if !command.is_new || command.start || !command.definition.volumes.is_empty() {
            return limits::invalid(
                "a VM that is created from a point must be new, off and without volumes".to_owned(),
            );
        }
        self.check_import_goes_on(job.into(), at)?;
        let mut command = command.clone();
        command.definition.volumes = self.add_volumes_for(&command.definition, job, volumes, at)?;
        self.add_vm_from(&command, job, source, at)
            .inspect_err(|_| self.remove_new_volumes(&command.definition.volumes))
    }

    fn add_vm_from(
        &mut self,
        command: &DefineVm,
        job: PointId,
        source: &RestoreSource,
        at: UnixMs,
    ) -> Outcome {
        let plan = self.plan_definition(command)?;
        let node = match source {
            RestoreSource::Backup(target, _) => {
                self.check_target_in(plan.vm().name.project(), target)?;
                self.target(target).map(|_| None)?
            }
            RestoreSource::Vm(of) => Some(self.node_of_original(*of, None, plan.vm())?),
            RestoreSource::Snapshot(of, point) => {
                Some(self.node_of_original(*of, Some(*point), plan.vm())?)
            }
            RestoreSource::Empty | RestoreSource::CopyOn(_) | RestoreSource::Update => {
                return limits::invalid("only an existing VM has this source".to_owned());
            }
        };

        let id = command.id;
        let network = self.network.clone();
        self.define_vm(command, at)?;
        if let Some(Err(rejection)) = node.map(|node| self.place_vm(id, node, 1)) {
            self.vms.remove(&id);
            self.forget_details(id);
            self.network = network;
            return Err(rejection);
        }
        self.disks
            .insert(DiskId::of_vm(id), Disk::new(id, BTreeSet::new(), true));
        self.points
            .vms
            .entry(id)
            .or_default()
            .jobs
            .push(Job::new(job, JobTask::Restore(source.clone())));
        self.hold_for_restore(id);
        Ok(Answer::Vm { id, run: 1 })
    }

    /// Checks that a VM or its snapshot can be cloned. Returns the node on which that happens.
    fn node_of_original(
        &self,
        id: VmId,
        snapshot: Option<PointId>,
        clone: &Vm,
    ) -> Result<NodeId, Rejection> {
        let vm = self.vms.get(&id).ok_or(Rejection::UnknownVm)?;
        vm.name.check_same_project(&clone.name)?;
        self.check_has_disk(vm).and(self.check_not_moving(id))?;
        match snapshot {
            Some(point) => self.snapshot(vm, point).map(drop)?,
            None => self.check_not_restoring(id)?,
        }
        if vm.image() != clone.image() {
            return limits::invalid(format!("a clone needs the image of VM {}", vm.name));
        }
        vm.placement
            .map(|placement| placement.node)
            .ok_or(Rejection::UnknownVm)
    }

    /// Returns a job that has not ended.
    pub(crate) fn job(&self, vm: VmId, id: PointId) -> Option<&Job> {
        self.points_of(vm).jobs.iter().find(|job| job.id == id)
    }

    pub(crate) fn end_job(
        &mut self,
        id: VmId,
        node: NodeId,
        job: PointId,
        result: &JobResult,
        at: UnixMs,
    ) -> Outcome {
        let vm = self.vms.get(&id).ok_or(Rejection::UnknownVm)?;
        let is_here = vm.placement.is_some_and(|placement| placement.node == node);
        let ended = self.job(id, job).filter(|_| is_here).cloned();
        let ended = ended.ok_or(Rejection::StaleEpoch { epoch: vm.epoch })?;
        let task = ended.task.clone();
        let name = vm.name.clone();
        let had_failed = self.points_of(id).has_failed_at(&ended);

        let points = self.points.vms.entry(id).or_default();
        let mut failure = None;
        match (&task, result) {
            (_, JobResult::Failed(reason)) => {
                limits::reason(reason)?;
                failure = Some(reason.clone());
            }
            (JobTask::Snapshot(name), JobResult::Made(point)) if point.id == job => {
                points.snapshots.push(Snapshot {
                    name: name.clone(),
                    point: point.clone(),
                    schedule: ended.schedule,
                    image: None,
                });
            }
            (
                JobTask::Backup(target) | JobTask::ScheduledBackup(target),
                JobResult::Made(point),
            ) if point.id == job => {
                points.last_backup = Some(LastBackup {
                    target: target.clone(),
                    point: point.clone(),
                });
            }
            (JobTask::ScheduledBackup(target), JobResult::MadeAndPruned(point, pruning))
                if point.id == job =>
            {
                limits::reason(pruning.failure.as_deref().unwrap_or_default())?;
                points.last_backup = Some(LastBackup {
                    target: target.clone(),
                    point: point.clone(),
                });
                let reason = pruning.failure.clone();
                points.retention_failure = reason.map(|reason| BackupFailure { at, reason });
            }
            (JobTask::VerifyBackups(_), JobResult::Verified) => {}
            (JobTask::DeleteSnapshot(_) | JobTask::DeleteBackup(..), JobResult::Deleted) => {}
            (JobTask::Restore(source), JobResult::Restored(login)) => {
                self.record_restore(id, node, *login);
                if let Some(image) = ended.image {
                    self.follow_root_disk(id, image);
                }
                let written = match source {
                    RestoreSource::Empty | RestoreSource::Update => vec![DiskId::of_vm(id)],
                    _ => self.disks_of_guest(id),
                };
                for disk in written {
                    self.set_own_copy(disk, OwnCopy::Unread);
                }
            }
            _ => return limits::invalid(format!("this result does not belong to the {task}")),
        }

        let points = self.points.vms.entry(id).or_default();
        points.record_end(job, failure.clone());
        if task.is_backup() {
            points.backup_failure = failure.clone().map(|reason| BackupFailure { at, reason });
        } else if ended.is_scheduled_snapshot() {
            points.snapshot_failure = failure.clone().map(|reason| BackupFailure { at, reason });
        } else if let JobTask::VerifyBackups(_) = task {
            let failure = failure.clone();
            points.last_verification = Some(Verification { at, failure });
        } else {
            return Ok(Answer::Done);
        }
        if had_failed != failure.is_some() {
            let state = failure.map_or("has succeeded again".to_owned(), |reason| {
                format!("has failed: {reason}")
            });
            // Clients of release 0.2.0 cannot decode a new topic, and its recipients would not get one.
            let subject = (Topic::VmFailed, had_failed, Some(node), Some(name.clone()));
            self.notifications
                .add(at, subject, format!("vm {name}: the {task} {state}"));
        }
        Ok(Answer::Done)
    }

    pub(crate) fn record_restore(&mut self, id: VmId, node: NodeId, login: Option<PointLogin>) {
        let mut record = Disk::new(id, [node].into(), true);
        let before = self.disks.get(&DiskId::of_vm(id));
        record.has_had_replica = before.is_some_and(|it| it.has_had_replica);
        self.disks.insert(DiskId::of_vm(id), record);
        match login {
            Some(login) if login.is_exclusive && Some(login.trusted) == self.current_login() => {
                self.logins.unfinished.remove(&id);
            }
            Some(login) => drop(self.logins.unfinished.insert(id, login.trusted)),
            None => {}
        }
    }

    /// Ends all jobs of a VM that has lost its node.
    pub(crate) fn cancel_jobs(&mut self, id: VmId, reason: &str) {
        self.points
            .vms
            .entry(id)
            .and_modify(|points| points.cancel(|_| true, reason));
    }

    /// Checks that points and jobs belong to what exists, and keep their limits.
    pub(crate) fn check_points(&self) -> Result<(), String> {
        if let Some(id) = self
            .points
            .attachments
            .keys()
            .find(|id| !self.vms.contains_key(id))
        {
            return Err(format!("the unknown VM {id} has attachments"));
        }
        for (id, points) in &self.points.vms {
            let vm = self
                .vms
                .get(id)
                .ok_or_else(|| format!("there are points of the unknown VM {id}"))?;
            let names: BTreeSet<_> = points
                .snapshots
                .iter()
                .map(|snapshot| &snapshot.name)
                .collect();
            let mut targets = points.jobs.iter().filter_map(|job| job.task.target());
            let broken = [
                (
                    names.len() != points.snapshots.len(),
                    "two snapshots of one name",
                ),
                (
                    names.len() > SNAPSHOTS_PER_VM_MAX || points.jobs.len() > JOBS_PER_VM_MAX,
                    "too many snapshots or jobs",
                ),
                (
                    !names.is_empty() && vm.placement.is_none() && !self.awaits_failover(vm),
                    "snapshots, but no node",
                ),
                (
                    points.is_restoring() && vm.desired.power == Power::On,
                    "a restore while it is on",
                ),
                (
                    targets.any(|target| self.target(target).is_err()),
                    "a job for an unknown target",
                ),
            ];
            if let Some((_, what)) = broken.iter().find(|(is_broken, _)| *is_broken) {
                return Err(format!("VM {} has {what}", vm.name));
            }
        }
        self.vms
            .values()
            .try_for_each(|vm| self.check_policy(&self.definition(vm)))
            .map_err(|broken| broken.to_string())
    }
}
