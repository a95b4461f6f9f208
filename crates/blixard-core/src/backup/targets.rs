//! Adds, limits and removes the targets of backups.

use super::refusal::BackupRefusal;
use crate::cluster::FeatureLevel;
use crate::limits::{BYTES_PER_S_MIN, Checked, TARGETS_MAX, check_limit, listed};
use crate::point::{BackupTarget, TargetLimit};
use crate::vm::Vm;
use crate::{Answer, Outcome, State, TargetName};

impl State {
    /// Checks that a target can be added. An existing one can get other credentials.
    ///
    /// # Errors
    /// The reason why apply would reject it.
    pub fn check_new_target(&self, name: &TargetName, target: &BackupTarget) -> Checked {
        target.check()?;
        if self.points.targets.contains_key(name) {
            return check_known_target(self, name, target);
        }
        check_limit(
            self.points.targets.len(),
            TARGETS_MAX,
            "targets for backups",
        )
    }

    /// Returns the VMs whose policy names a target.
    pub fn vms_backed_up_to<'a>(&'a self, name: &'a TargetName) -> impl Iterator<Item = &'a Vm> {
        self.vms.values().filter(move |vm| {
            self.backup_policy(vm)
                .is_some_and(|backup| backup.target == *name)
        })
    }
}

pub(crate) fn add_target(state: &mut State, name: &TargetName, target: &BackupTarget) -> Outcome {
    // Below level 4, nodes of earlier releases apply this command too, and all nodes must give the same refusal. Users
    // still get the more exact one, because a node calls `check_new_target` before it proposes.
    if state.level < FeatureLevel::FOURTH
        && target.check().is_ok()
        && check_known_target(state, name, target).is_err()
    {
        return Err(BackupRefusal::NameTaken {
            target: name.clone(),
        }
        .into());
    }
    state.check_new_target(name, target)?;
    state.points.targets.insert(name.clone(), target.clone());
    Ok(Answer::Done)
}

fn check_known_target(state: &State, name: &TargetName, target: &BackupTarget) -> Checked {
    let Some(known) = state.points.targets.get(name) else {
        return Ok(());
    };
    if known.location != target.location {
        return Err(BackupRefusal::NameTakenByLocation {
            target: name.clone(),
        }
        .into());
    }
    if known.key == target.key {
        return Ok(());
    }
    if known.key.is_none() {
        return Err(BackupRefusal::TargetIsNotEncrypted {
            target: name.clone(),
        }
        .into());
    }
    Err(BackupRefusal::TargetHasAnotherKey {
        target: name.clone(),
    }
    .into())
}

pub(crate) fn limit_target(
    state: &mut State,
    name: &TargetName,
    limit: Option<TargetLimit>,
) -> Outcome {
    state.target(name)?;
    match limit {
        Some(limit) if limit.bytes_per_s < BYTES_PER_S_MIN => {
            return Err(BackupRefusal::RateTooLow.into());
        }
        Some(limit) => state.points.limits.insert(name.clone(), limit),
        None => state.points.limits.remove(name),
    };
    Ok(Answer::Done)
}

pub(crate) fn remove_target(state: &mut State, name: &TargetName) -> Outcome {
    state.target(name)?;
    for policy in state.policies.all() {
        if let Some(backup) = &policy.backup
            && backup.target == *name
        {
            return Err(BackupRefusal::InUseByPolicy {
                target: name.clone(),
                policy: policy.name.clone(),
            }
            .into());
        }
    }
    let vms = listed(state.vms_backed_up_to(name).map(|vm| &vm.name));
    if !vms.is_empty() {
        return Err(BackupRefusal::InUse {
            target: name.clone(),
            vms,
        }
        .into());
    }

    // A restore cannot be cancelled here like the other jobs: only the VM's node knows whether it has already replaced
    // the disk.
    let mut jobs = state.points.vms.values().flat_map(|points| &points.jobs);
    if jobs.any(|job| job.task.target() == Some(name) && !job.task.is_background()) {
        return Err(BackupRefusal::InUseByRestore {
            target: name.clone(),
        }
        .into());
    }

    state.points.targets.remove(name);
    state.points.limits.remove(name);
    for project in state.teams.projects.values_mut() {
        project.targets.remove(name);
    }
    for points in state.points.vms.values_mut() {
        points.cancel(
            |job| job.task.target() == Some(name),
            "its target was removed",
        );
        points.last_backup.take_if(|last| last.target == *name);
    }
    Ok(Answer::Done)
}
