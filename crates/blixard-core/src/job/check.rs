//! Checks that a VM can take a job.

use super::refusal::JobRefusal;
use crate::limits::{Checked, JOBS_PER_VM_MAX, SNAPSHOTS_MAX, SNAPSHOTS_PER_VM_MAX, check_limit};
use crate::point::{Job, JobKind, RestoreSource, VmPoints};
use crate::vm::{Vm, VmRefusal};
use crate::{DiskId, Rejection, State};

impl State {
    /// Checks that a VM can get a job of any kind.
    pub(crate) fn check_takes_job(&self, vm: &Vm) -> Checked {
        let name = &vm.name;
        if vm.desired.deleting {
            return Err(Rejection::VmDeleting(name.clone()));
        }
        self.check_not_moving(vm.id)?;
        if self.awaits_failover(vm) || self.storage.promotions.contains_key(&DiskId::of_vm(vm.id)) {
            return Err(JobRefusal::AwaitsFailover { vm: name.clone() }.into());
        }
        if self.points_of(vm.id).jobs.len() >= JOBS_PER_VM_MAX {
            return Err(JobRefusal::LimitReached {
                limit: JOBS_PER_VM_MAX,
                vm: name.clone(),
            }
            .into());
        }
        Ok(())
    }

    /// Checks that a VM can get a job. With `will_stop`, a restore is possible although the VM runs.
    pub(crate) fn check_job(&self, vm: &Vm, job: &Job, will_stop: bool) -> Checked {
        let name = &vm.name;
        let points = self.points_of(vm.id);
        self.check_takes_job(vm)?;
        if job.image.is_some() {
            return Err(JobRefusal::NamesImage.into());
        }
        if points.jobs.iter().any(|known| known.id == job.id) || points.has_snapshot(job.id) {
            return Err(JobRefusal::IdTaken {
                vm: name.clone(),
                id: job.id,
            }
            .into());
        }
        if let Some(target) = job.task.target() {
            // Only an admin deletes a backup, also on a target that the project has lost.
            if !matches!(job.task, JobKind::DeleteBackup(..)) {
                self.check_target_in(name.project(), target)?;
            }
            self.target(target)?;
        }

        match &job.task {
            JobKind::Snapshot(snapshot) => {
                self.check_has_disk(vm)?;
                if points.snapshot(snapshot).is_some()
                    || points.jobs.iter().any(|known| known.task == job.task)
                {
                    return Err(JobRefusal::NameTaken {
                        vm: name.clone(),
                        snapshot: snapshot.clone(),
                    }
                    .into());
                }
                self.check_room_for_snapshot(vm)?;
                // No user would see the rejection of a scheduled snapshot. So `check_accepted_snapshot` checks the
                // cluster's limit later, and fails the job, which the cluster reports.
                if job.schedule.is_some() {
                    return Ok(());
                }
                check_limit(count_all_snapshots(self), SNAPSHOTS_MAX, "snapshots")
            }
            JobKind::DeleteSnapshot(point) => {
                self.snapshot(vm, *point)?;
                self.check_not_attached(*point)?;
                let reading = JobKind::Restore(RestoreSource::Snapshot(vm.id, *point));
                if self
                    .points
                    .vms
                    .values()
                    .flat_map(|points| &points.jobs)
                    .any(|known| known.task == reading)
                {
                    return Err(JobRefusal::InUse.into());
                }
                Ok(())
            }
            JobKind::Backup(_) | JobKind::ScheduledBackup(_) => {
                if points.jobs.iter().any(|known| known.task == job.task) {
                    return Err(JobRefusal::BackupInProgress { vm: name.clone() }.into());
                }
                self.check_can_back_up(vm)
            }
            JobKind::DeleteBackup(_, point) => self.check_not_attached(*point),
            JobKind::VerifyBackups(_) => Ok(()),
            JobKind::Restore(source) => {
                self.check_not_restoring(vm.id)
                    .and(self.check_not_suspended(vm.id))?;
                if !vm.is_off() && !will_stop {
                    return Err(VmRefusal::NotStopped { vm: name.clone() }.into());
                }
                match source {
                    RestoreSource::Backup(..) => Ok(()),
                    RestoreSource::Snapshot(of, point) if *of == vm.id => {
                        self.check_volumes_of_point(vm, &self.snapshot(vm, *point)?.point.volumes)
                    }
                    _ => Err(JobRefusal::CloneIntoExistingVm.into()),
                }
            }
        }
    }

    /// Checks that the node of a VM may make the snapshot of a job that the cluster has accepted.
    ///
    /// # Errors
    /// When a schedule asks for it, and the cluster has no room for more snapshots.
    pub fn check_accepted_snapshot(&self, job: &Job) -> Checked {
        if job.schedule.is_none() {
            return Ok(());
        }
        // The count includes the job itself.
        let others = count_all_snapshots(self).saturating_sub(1);
        check_limit(others, SNAPSHOTS_MAX, "snapshots")
    }

    pub(crate) fn check_room_for_snapshot(&self, vm: &Vm) -> Checked {
        if self.points_of(vm.id).count_snapshots() < SNAPSHOTS_PER_VM_MAX {
            return Ok(());
        }
        Err(JobRefusal::SnapshotLimitReached {
            vm: vm.name.clone(),
            limit: SNAPSHOTS_PER_VM_MAX,
        }
        .into())
    }
}

fn count_all_snapshots(state: &State) -> usize {
    let counts = state.points.vms.values().map(VmPoints::count_snapshots);
    counts.sum()
}
