//! Records the end of a job, with the snapshot, backup or restore that the job has made.

use super::refusal::OperationRefusal;
use crate::notification::Topic;
use crate::point::{
    BackupFailure, JobKind, JobResult, LastBackup, RestoreSource, Snapshot, Verification,
};
use crate::stamp::OwnCopy;
use crate::{Answer, DiskId, NodeId, Outcome, PointId, Rejection, State, UnixMs, VmId, limits};

pub(crate) fn end_job(
    state: &mut State,
    id: VmId,
    node: NodeId,
    job: PointId,
    result: &JobResult,
    at: UnixMs,
) -> Outcome {
    let vm = state.vms.get(&id).ok_or(Rejection::UnknownVm)?;
    let is_here = vm.placement.is_some_and(|placement| placement.node == node);
    let ended = state.job(id, job).filter(|_| is_here).cloned();
    let ended = ended.ok_or(Rejection::StaleEpoch { epoch: vm.epoch })?;
    let task = ended.task.clone();
    let name = vm.name.clone();
    let had_failed = state.points_of(id).has_failed_at(&ended);

    let points = state.points.vms.entry(id).or_default();
    let mut failure = None;
    match (&task, result) {
        (_, JobResult::Failed(reason)) => {
            limits::reason(reason)?;
            failure = Some(reason.clone());
        }
        (JobKind::Snapshot(name), JobResult::Made(point)) if point.id == job => {
            points.snapshots.push(Snapshot {
                name: name.clone(),
                point: point.clone(),
                schedule: ended.schedule,
                image: None,
            });
        }
        (JobKind::Backup(target) | JobKind::ScheduledBackup(target), JobResult::Made(point))
            if point.id == job =>
        {
            points.last_backup = Some(LastBackup {
                target: target.clone(),
                point: point.clone(),
            });
        }
        (JobKind::ScheduledBackup(target), JobResult::MadeAndPruned(point, pruning))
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
        (JobKind::VerifyBackups(_), JobResult::Verified) => {}
        (JobKind::DeleteSnapshot(_) | JobKind::DeleteBackup(..), JobResult::Deleted) => {}
        (JobKind::Restore(source), JobResult::Restored(login)) => {
            state.record_restore(id, node, *login);
            crate::lease::forget_sync(state, id);
            if let Some(image) = ended.image {
                state.follow_root_disk(id, image);
            }
            let written = match source {
                RestoreSource::Empty | RestoreSource::Update => vec![DiskId::of_vm(id)],
                _ => state.disks_of_guest(id),
            };
            for disk in written {
                state.set_own_copy(disk, OwnCopy::Unread);
            }
        }
        _ => {
            return Err(OperationRefusal::WrongResult {
                job: task.to_string(),
            }
            .into());
        }
    }

    let points = state.points.vms.entry(id).or_default();
    points.record_end(job, failure.clone());
    if task.is_backup() {
        points.backup_failure = failure.clone().map(|reason| BackupFailure { at, reason });
    } else if ended.is_scheduled_snapshot() {
        points.snapshot_failure = failure.clone().map(|reason| BackupFailure { at, reason });
    } else if let JobKind::VerifyBackups(_) = task {
        let failure = failure.clone();
        points.last_verification = Some(Verification { at, failure });
    } else {
        return Ok(Answer::Done);
    }
    // Only a change between success and failure is notified, so a repeated failure sends nothing.
    if had_failed != failure.is_some() {
        let outcome = failure.map_or("has succeeded again".to_owned(), |reason| {
            format!("has failed: {reason}")
        });
        // This uses the topic `VmFailed`. Clients of release 0.2.0 cannot decode a new topic, and the recipients that
        // were added with that release would not be subscribed to it.
        let subject = (Topic::VmFailed, had_failed, Some(node), Some(name.clone()));
        state
            .notifications
            .add(at, subject, format!("vm {name}: the {task} {outcome}"));
    }
    Ok(Answer::Done)
}
