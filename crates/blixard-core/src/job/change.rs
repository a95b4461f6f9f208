//! Adds and cancels jobs.

use std::collections::BTreeSet;

use super::refusal::JobRefusal;
use crate::limits::{ENDED_JOBS_MAX, JOBS_PER_VM_MAX, SNAPSHOTS_PER_VM_MAX};
use crate::point::{BackupFailure, EndedJob, Job, JobKind, Verification, VmPoints};
use crate::vm::Power;
use crate::{Answer, Outcome, PointId, Rejection, State, UnixMs, VmId};

impl VmPoints {
    pub(crate) fn record_end(&mut self, id: PointId, failure: Option<String>) {
        self.jobs.retain(|job| job.id != id);
        while self.ended.len() >= ENDED_JOBS_MAX {
            self.ended.pop_front();
        }
        self.ended.push_back(EndedJob { id, failure });
    }

    /// Ends jobs without a report of their node.
    pub(crate) fn cancel(&mut self, is_affected: impl Fn(&Job) -> bool, reason: &str) {
        let affected: Vec<PointId> = self
            .jobs
            .iter()
            .filter(|job| is_affected(job))
            .map(|job| job.id)
            .collect();
        for id in affected {
            self.record_end(id, Some(reason.to_owned()));
        }
    }

    /// Fails a verification that is still pending when the next scheduled backup is added. The verification would
    /// otherwise start over after each backup, and never end.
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
        if let JobKind::VerifyBackups(_) = job.task {
            let last = self.last_verification.as_ref();
            return last.is_some_and(|last| last.failure.is_some());
        }
        self.backup_failure.is_some()
    }

    /// Returns the number of snapshots, with those that are being made.
    pub(super) fn count_snapshots(&self) -> usize {
        let queued = self
            .jobs
            .iter()
            .filter(|job| matches!(job.task, JobKind::Snapshot(_)));
        self.snapshots.len() + queued.count()
    }

    pub(super) fn has_snapshot(&self, id: PointId) -> bool {
        self.snapshots
            .iter()
            .any(|snapshot| snapshot.point.id == id)
    }
}

impl State {
    /// Keeps a VM off for a restore. The VM counts as started (`run` is at least 1) from now on, because its disk will
    /// have the data of a guest.
    pub(crate) fn hold_for_restore(&mut self, id: VmId) {
        let Some(vm) = self.vms.get_mut(&id) else {
            return;
        };
        vm.desired.power = Power::Off;
        vm.desired.run = vm.desired.run.max(1);
    }

    /// Ends all jobs of a VM that has lost its node.
    pub(crate) fn cancel_jobs(&mut self, id: VmId, reason: &str) {
        self.points
            .vms
            .entry(id)
            .and_modify(|points| points.cancel(|_| true, reason));
    }
}

pub(crate) fn add_job(state: &mut State, id: VmId, job: &Job, at: UnixMs) -> Outcome {
    let vm = state.vms.get(&id).ok_or(Rejection::UnknownVm)?;
    state.check_job(vm, job, false)?;

    let points = state.points.vms.entry(id).or_default();
    points.jobs.push(job.clone());
    match &job.task {
        JobKind::DeleteSnapshot(point) => points
            .snapshots
            .retain(|snapshot| snapshot.point.id != *point),
        JobKind::DeleteBackup(_, point) => {
            drop(points.last_backup.take_if(|last| last.point.id == *point))
        }
        JobKind::Restore(_) => state.hold_for_restore(id),
        JobKind::ScheduledBackup(_) => points.end_late_verification(at),
        JobKind::Snapshot(_) | JobKind::Backup(_) | JobKind::VerifyBackups(_) => {}
    }
    Ok(Answer::Done)
}

/// Cancels the snapshots, backups and verifications of a VM: all, or only the one with this id.
pub(crate) fn cancel_points(
    state: &mut State,
    id: VmId,
    only: Option<PointId>,
    at: UnixMs,
) -> Outcome {
    let name = &state.vms.get(&id).ok_or(Rejection::UnknownVm)?.name;
    let mut jobs = state.points_of(id).jobs.clone();
    jobs.retain(|job| job.task.can_be_cancelled() && only.is_none_or(|only| only == job.id));
    if jobs.is_empty() {
        return Err(JobRefusal::NothingToCancel { vm: name.clone() }.into());
    }

    let points = state.points.vms.entry(id).or_default();
    let reason = "it was cancelled";
    points.cancel(|job| jobs.contains(job), reason);
    for job in jobs {
        if job.schedule.is_some() {
            let reason = reason.to_owned();
            points.snapshot_failure = Some(BackupFailure { at, reason });
        }
        match job.task {
            // The VM's node may have stored a part of the snapshot, or all.
            JobKind::Snapshot(_) => {
                // The deletion needs its own id. The core has no randomness, so it inverts the snapshot's id.
                let deletion = PointId(job.id.0.map(|byte| !byte));
                points
                    .jobs
                    .push(Job::new(deletion, JobKind::DeleteSnapshot(job.id)));
            }
            // Record a failure. Otherwise the schedule would start the backup again at once.
            JobKind::ScheduledBackup(_) => {
                points.backup_failure = Some(BackupFailure {
                    at,
                    reason: reason.to_owned(),
                });
            }
            JobKind::VerifyBackups(_) => {
                let failure = Some(reason.to_owned());
                points.last_verification = Some(Verification { at, failure });
            }
            _ => {}
        }
    }
    Ok(Answer::Done)
}

/// Ends the job of a restore, if the job is still pending. The VM's node may have replaced the disks just before, so it
/// has to read their stamps again.
pub(crate) fn cancel_restore(state: &mut State, vm: VmId, job: PointId) {
    if state.job(vm, job).is_none() {
        return;
    }
    let points = state.points.vms.entry(vm).or_default();
    points.record_end(job, Some("it was cancelled".to_owned()));
    for disk in state.disks_of_guest(vm) {
        state.reread_stamp(disk);
    }
}

/// Checks that points and jobs belong to what exists, and keep their limits.
pub(crate) fn check_points(state: &State) -> Result<(), String> {
    if let Some(id) = state
        .points
        .attachments
        .keys()
        .find(|id| !state.vms.contains_key(id))
    {
        return Err(format!("the unknown VM {id} has attachments"));
    }
    for name in state.points.limits.keys() {
        if state.target(name).is_err() {
            return Err(format!("the unknown target {name} has a rate limit"));
        }
    }
    for (id, points) in &state.points.vms {
        let vm = state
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
                !names.is_empty() && vm.placement.is_none() && !state.awaits_failover(vm),
                "snapshots, but no node",
            ),
            (
                points.is_restoring() && vm.desired.power == Power::On,
                "a restore while it is on",
            ),
            (
                targets.any(|target| state.target(target).is_err()),
                "a job for an unknown target",
            ),
        ];
        if let Some((_, what)) = broken.iter().find(|(is_broken, _)| *is_broken) {
            return Err(format!("VM {} has {what}", vm.name));
        }
    }
    for vm in state.vms.values() {
        state
            .check_policy(&state.definition(vm))
            .map_err(|broken| broken.to_string())?;
    }
    Ok(())
}
