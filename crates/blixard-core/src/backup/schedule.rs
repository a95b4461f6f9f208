//! Decides when a VM's policy asks for a backup or a verification, and which backups have expired.

use super::refusal::BackupRefusal;
use crate::cluster::FeatureLevel;
use crate::limits::Checked;
use crate::point::{JobKind, VmPoints};
use crate::vm::{BackupPolicy, Schedule, Vm};
use crate::{State, UnixMs, VmId};

/// Longest wait before a scheduled backup that has failed is made again, in milliseconds.
const BACKUP_RETRY_MS_MAX: u64 = 15 * 60 * 1000;

fn retry_ms(policy: &BackupPolicy) -> u64 {
    policy.every.interval_ms().min(BACKUP_RETRY_MS_MAX)
}

/// Returns the time from which a retention counts: `now`, but at most two schedule intervals after the last point
/// before `now`. Otherwise, one point that was made while a clock was far ahead would let all points of an earlier
/// schedule expire.
pub(crate) fn credible_time(
    points: impl Iterator<Item = (UnixMs, Schedule)>,
    now: UnixMs,
) -> UnixMs {
    let mut previous = None;
    let mut interval_ms = 0;
    for (at, schedule) in points {
        interval_ms = schedule.interval_ms().max(interval_ms);
        if at < now {
            previous = previous.max(Some(at));
        }
    }
    match previous {
        Some(previous) => now.min(previous.plus_ms(2 * interval_ms)),
        None => now,
    }
}

impl VmPoints {
    /// Returns the time of the newest backup, if the target of a policy has it.
    fn last_backup_for(&self, policy: &BackupPolicy) -> Option<UnixMs> {
        let last = self.last_backup.as_ref()?;
        (last.target == policy.target).then_some(last.point.created_at)
    }

    // This function and the next test whether periods are equal and how far times are apart, never which time is later.
    // Otherwise, a time that was recorded while a clock was far ahead would stop all further backups.
    fn is_backup_due(&self, policy: &BackupPolicy, now: UnixMs) -> bool {
        if let Some(last) = self.last_backup_for(policy)
            && policy.every.period(last) == policy.every.period(now)
        {
            return false;
        }
        let failure = self.backup_failure.as_ref();
        failure.is_none_or(|failure| failure.at.0.abs_diff(now.0) >= retry_ms(policy))
    }

    fn is_verification_due(&self, policy: &BackupPolicy, now: UnixMs) -> bool {
        let (Some(schedule), Some(backup_at)) = (policy.verify, self.last_backup_for(policy))
        else {
            return false;
        };
        let period = schedule.period(now);
        // A backup cancels a running verification, so a verification has the most time just after a backup. It waits if
        // this period has had no backup yet, and will have one.
        let awaits_backup = schedule.period(backup_at) != period
            && schedule.period(policy.every.next_after(backup_at)) == period;
        let last = self.last_verification.as_ref();
        !awaits_backup && last.is_none_or(|last| schedule.period(last.at) != period)
    }
}

impl State {
    /// Returns the backup or verification that a VM's policy asks for at this time, if it is neither done nor queued.
    pub fn plan_backup(&self, vm: &Vm, now: UnixMs) -> Option<JobKind> {
        let policy = &self.backup_policy(vm)?;
        let points = self.points_of(vm.id);
        let is_busy = points.is_restoring() || points.jobs.iter().any(|job| job.task.is_backup());
        if is_busy || self.moves.active.contains_key(&vm.id) || self.check_can_back_up(vm).is_err()
        {
            return None;
        }

        let target = policy.target.clone();
        if points.is_backup_due(policy, now) {
            return Some(JobKind::ScheduledBackup(target));
        }
        let is_verifying = points.jobs.iter().any(|job| job.task.is_verification());
        if !is_verifying && points.is_verification_due(policy, now) {
            return Some(JobKind::VerifyBackups(target));
        }
        None
    }

    /// Returns the time from which the next scheduled backup of a VM is due, which may be in the past.
    pub fn next_backup_at(&self, vm: &Vm) -> Option<UnixMs> {
        let policy = &self.backup_policy(vm)?;
        let points = self.points_of(vm.id);
        let mut due_at = match points.last_backup_for(policy) {
            Some(last) => policy.every.next_after(last),
            None => vm.created_at,
        };
        if let Some(failure) = &points.backup_failure {
            due_at = due_at.max(failure.at.plus_ms(retry_ms(policy)));
        }
        Some(due_at)
    }

    /// Returns the reason why the schedule of a VM makes no backups. A first start that is under way is no such reason.
    pub fn backup_obstacle(&self, vm: &Vm) -> Option<String> {
        self.backup_policy(vm)?;
        let definition = self.definition(vm);
        let name = &vm.name;
        if vm.desired.deleting {
            return None;
        }
        if vm.placement.is_none() {
            return Some(format!(
                "VM {name} has no node: `blixard vm explain {name}` says why"
            ));
        }
        let is_starting = vm.should_run() && !vm.is_run_over() && !definition.disks.is_empty();
        match self.check_can_back_up(vm) {
            Err(rejection) if !is_starting => Some(rejection.to_string()),
            _ => None,
        }
    }

    /// Returns true if a VM has never had a disk of its own, so that its image and its volumes are all its data.
    pub fn is_before_first_start(&self, vm: &Vm) -> bool {
        !vm.has_been_started() && !self.is_disk_made(vm.id)
    }

    /// Checks that a VM has data of which a backup can be made.
    pub(crate) fn check_can_back_up(&self, vm: &Vm) -> Checked {
        // An imported VM has its data before its first start.
        let has_only_image = self.level >= FeatureLevel::FOURTH
            && self.is_before_first_start(vm)
            && vm.placement.is_some()
            && !vm.desired.deleting
            && !self.definition(vm).disks.is_empty();
        if !has_only_image {
            return self.check_has_disk(vm);
        }
        match self.awaited_volume(vm.id) {
            Some(volume) => Err(BackupRefusal::VolumeIsElsewhere {
                volume: volume.definition.name.clone(),
                vm: vm.name.clone(),
            }
            .into()),
            None => Ok(()),
        }
    }

    /// Returns the indexes in `backups` of the scheduled backups that may be deleted. `backups` has the time of each
    /// backup and the policy under which it was made, and must be sorted, the newest first.
    ///
    /// A backup keeps that policy, so that an operator cannot shorten its life. Only an admin's change of the retention
    /// applies to earlier backups.
    pub fn expired_backups(
        &self,
        vm: VmId,
        backups: &[(UnixMs, BackupPolicy)],
        now: UnixMs,
    ) -> Vec<usize> {
        let of_admin = self.points_of(vm).admin_retention.as_ref();
        let mut groups: Vec<(&BackupPolicy, Vec<usize>)> = Vec::new();
        for (position, (at, own)) in backups.iter().enumerate() {
            // A retention that an admin has set also holds for the backups from before that change.
            let policy = match of_admin {
                Some(retention) if *at <= retention.at => &retention.policy,
                _ => own,
            };
            let alike = groups
                .iter_mut()
                .find(|(other, _)| other.every == policy.every && other.keep == policy.keep);
            match alike {
                Some((_, positions)) => positions.push(position),
                None => groups.push((policy, vec![position])),
            }
        }

        let now = credible_time(backups.iter().map(|(at, own)| (*at, own.every)), now);
        let mut expired = Vec::new();
        for (policy, positions) in groups {
            let times = Vec::from_iter(positions.iter().map(|position| backups[*position].0));
            let in_group = policy.keep.expired_of(policy.every, &times, now);
            expired.extend(in_group.into_iter().map(|index| positions[index]));
        }
        expired.sort_unstable();
        expired
    }
}

impl BackupPolicy {
    /// Returns how many of the scheduled backups with these times the retention will delete once the next backup is
    /// made.
    #[doc(hidden)]
    pub fn count_expiring(&self, mut times: Vec<UnixMs>, now: UnixMs) -> usize {
        let last = times.iter().max();
        let next = last.map_or(now, |last| self.every.next_after(*last).max(now));
        times.push(next);
        times.sort_by_key(|at| std::cmp::Reverse(*at));
        self.keep.expired_of(self.every, &times, next).len()
    }
}
