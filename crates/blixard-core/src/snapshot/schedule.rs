//! Decides when a VM's schedule asks for a snapshot, and which scheduled snapshots have expired.

use crate::limits::SNAPSHOTS_PER_VM_MAX;
use crate::point::{Job, JobKind, Snapshot, SnapshotName, VmPoints};
use crate::vm::{self, SnapshotPolicy, Vm};
use crate::{NodeId, PointId, State, UnixMs, VmId, backup};

/// Longest wait before a scheduled snapshot that has failed is made again, in milliseconds.
const RETRY_MS_MAX: u64 = 15 * 60 * 1000;

/// Returns the name of the snapshot that a schedule makes at a time, in UTC.
fn name_at(at: UnixMs) -> SnapshotName {
    let name = format!("auto-{}", vm::compact_time(at));
    name.parse().expect("digits and hyphens are a name")
}

impl VmPoints {
    fn scheduled_snapshots(&self) -> impl Iterator<Item = &Snapshot> {
        self.snapshots
            .iter()
            .filter(|snapshot| snapshot.schedule.is_some())
    }

    /// Returns the scheduled snapshots that their schedules no longer keep at a time. Later snapshots do not count.
    ///
    /// Each snapshot expires by the schedule that has made it. So no change of a label or a policy deletes one early.
    fn expired_snapshots(&self, now: UnixMs) -> Vec<PointId> {
        let mut scheduled = Vec::from_iter(self.scheduled_snapshots());
        scheduled.retain(|snapshot| snapshot.point.created_at <= now);
        scheduled.sort_by_key(|snapshot| std::cmp::Reverse(snapshot.point.created_at));

        let times = scheduled.iter().filter_map(|snapshot| {
            let schedule = snapshot.schedule?;
            Some((snapshot.point.created_at, schedule.every))
        });
        let now = backup::credible_time(times, now);

        let mut expired = Vec::new();
        while let Some(schedule) = scheduled.first().and_then(|newest| newest.schedule) {
            let (group, others): (Vec<_>, _) = scheduled
                .into_iter()
                .partition(|snapshot| snapshot.schedule == Some(schedule));
            let times = Vec::from_iter(group.iter().map(|snapshot| snapshot.point.created_at));
            let positions = schedule.keep.expired_of(schedule.every, &times, now);
            // The snapshots of earlier schedules are deleted first. `credible_time` derives `now` from the newer
            // snapshots, so those must still exist then.
            let oldest_first = positions.into_iter().rev();
            expired.splice(0..0, oldest_first.map(|position| group[position].point.id));
            scheduled = others;
        }
        expired
    }

    /// Returns the time of the newest snapshot that this schedule has made in the present period.
    fn snapshot_of_period(&self, policy: SnapshotPolicy, now: UnixMs) -> Option<UnixMs> {
        let period = policy.every.period(now);
        let newest_first = self.snapshots.iter().rev();
        let mut times = newest_first
            .filter(|snapshot| snapshot.schedule == Some(policy))
            .map(|snapshot| snapshot.point.created_at);
        times.find(|at| policy.every.period(*at) == period)
    }
}

impl State {
    /// Returns the job with this id that a VM's schedule of snapshots asks for at this time, if there is one.
    ///
    /// `has_copy` returns true if the replica on a node is known to have a snapshot.
    pub fn plan_snapshot(
        &self,
        vm: &Vm,
        id: PointId,
        now: UnixMs,
        has_copy: &dyn Fn(NodeId, PointId) -> bool,
    ) -> Option<Job> {
        let policy = self.snapshot_policy(vm)?;
        let points = self.points_of(vm.id);
        let retry_ms = policy.every.interval_ms().min(RETRY_MS_MAX);
        let has_just_failed = points
            .snapshot_failure
            .as_ref()
            .is_some_and(|failure| failure.at.0.abs_diff(now.0) < retry_ms);
        let is_busy = points.is_restoring() || points.jobs.iter().any(|job| job.schedule.is_some());
        if has_just_failed || is_busy {
            return None;
        }

        let kind = match points.snapshot_of_period(policy, now) {
            // This period has its snapshot, so an expired snapshot may go, but only once each whole replica has a newer
            // one. A failover might otherwise find neither of the two.
            Some(made_at) => {
                let copied_at = newest_copied_snapshot(self, vm, has_copy)?;
                JobKind::DeleteSnapshot(first_deletable(self, vm.id, made_at.min(copied_at))?)
            }
            // The list is full, perhaps with snapshots of an earlier schedule. No new snapshot fits, so the arm above
            // would never delete any. Delete an expired snapshot, but never the newest.
            None if points.snapshots.len() >= SNAPSHOTS_PER_VM_MAX => {
                let newest = points.snapshots.last()?.point.id;
                let deletable = first_deletable(self, vm.id, now)?;
                if deletable == newest {
                    return None;
                }
                JobKind::DeleteSnapshot(deletable)
            }
            // Each snapshot interrupts a backup, which might then never end.
            None if points.jobs.iter().any(|job| job.task.is_background()) => return None,
            None => JobKind::Snapshot(name_at(now)),
        };

        let mut job = Job::new(id, kind);
        job.schedule = Some(policy);
        self.check_job(vm, &job, false).ok()?;
        Some(job)
    }

    /// Returns the reason why the schedule of a VM makes no snapshots, or why its last one has failed.
    pub fn snapshot_obstacle(&self, vm: &Vm) -> Option<String> {
        self.snapshot_policy(vm)?;
        let points = self.points_of(vm.id);
        if let Some(failure) = &points.snapshot_failure {
            return Some(failure.reason.clone());
        }
        if points.jobs.iter().any(|job| job.schedule.is_some()) {
            return None;
        }
        // A disk that the first start is going to make is no obstacle.
        let checked = if self.definition(vm).disks.is_empty() {
            self.check_has_disk(vm)
        } else {
            self.check_room_for_snapshot(vm)
        };
        checked.err().map(|rejection| rejection.to_string())
    }
}

/// Returns the time of the newest scheduled snapshot that each whole replica of a VM has.
fn newest_copied_snapshot(
    state: &State,
    vm: &Vm,
    has_copy: &dyn Fn(NodeId, PointId) -> bool,
) -> Option<UnixMs> {
    let replicas = state.whole_replicas(vm);
    let snapshots = state.points_of(vm.id).scheduled_snapshots();
    snapshots
        .filter(|snapshot| {
            replicas
                .iter()
                .all(|node| has_copy(*node, snapshot.point.id))
        })
        .map(|snapshot| snapshot.point.created_at)
        .max()
}

/// Returns the first snapshot that has expired at this time, whose content may go, and that no VM reads.
fn first_deletable(state: &State, vm: VmId, time: UnixMs) -> Option<PointId> {
    let points = state.points_of(vm);
    let expired = points.expired_snapshots(time);
    let all = points.snapshots.iter().map(|snapshot| &snapshot.point);
    let (due, kept): (Vec<_>, Vec<_>) = all.partition(|point| expired.contains(&point.id));

    expired.into_iter().find(|id| {
        let point = due.iter().find(|point| point.id == *id);
        point.is_some_and(|point| state.may_expire_point(vm, point, &kept))
            && state.vms_reading(*id).next().is_none()
    })
}
