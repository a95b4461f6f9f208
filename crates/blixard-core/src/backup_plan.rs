//! Decides when a VM's policy asks for a backup.

use std::collections::VecDeque;

use crate::{JobTask, State, UnixMs, Vm, VmId, VmPoints};

/// Longest wait before a scheduled backup that has failed is made again, in milliseconds.
const BACKUP_RETRY_MS_MAX: u64 = 15 * 60 * 1000;

impl State {
    /// Returns the points and jobs of a VM.
    pub fn points_of(&self, vm: VmId) -> &VmPoints {
        static NONE: VmPoints = VmPoints {
            snapshots: Vec::new(),
            jobs: Vec::new(),
            ended: VecDeque::new(),
            last_backup: None,
            backup_failure: None,
        };
        self.points.vms.get(&vm).unwrap_or(&NONE)
    }

    /// Returns the backup that a VM's policy asks for at this time, if it is neither made nor queued.
    pub fn plan_backup(&self, vm: &Vm, now: UnixMs) -> Option<JobTask> {
        let (definition, points) = (self.definition(vm), self.points_of(vm.id));
        let policy = definition.backup.as_ref()?;
        let is_busy = points.is_restoring() || points.jobs.iter().any(|job| job.task.is_backup());
        if is_busy || self.moves.active.contains_key(&vm.id) || self.check_has_disk(vm).is_err() {
            return None;
        }

        // These compare for equality and distance, so that a clock that was once far ahead does not end all backups.
        let is_made = points.last_backup.as_ref().is_some_and(|last| {
            last.target == policy.target
                && policy.every.period(last.point.created_at) == policy.every.period(now)
        });
        let retry_ms = policy.every.interval_ms().min(BACKUP_RETRY_MS_MAX);
        let has_failed = points
            .backup_failure
            .as_ref()
            .is_some_and(|failure| failure.at.0.abs_diff(now.0) < retry_ms);
        (!is_made && !has_failed).then(|| JobTask::ScheduledBackup(policy.target.clone()))
    }
}
