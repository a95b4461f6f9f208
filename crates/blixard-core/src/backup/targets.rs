//! Adds and removes the targets of backups.

use crate::cluster::FeatureLevel;
use crate::limits::{Checked, TARGETS_MAX, check_limit, impossible, listed};
use crate::point::{BackupTarget, Job};
use crate::vm::{Policy, Vm};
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
        let has_target =
            move |vm: &&Vm| self.backup_policy(vm).is_some_and(|it| it.target == *name);
        self.vms.values().filter(has_target)
    }
}

pub(crate) fn add_target(state: &mut State, name: &TargetName, target: &BackupTarget) -> Outcome {
    // All releases of a cluster must give the same answer. A node gives the better one before it proposes.
    if state.level < FeatureLevel::FOURTH
        && target.check().is_ok()
        && check_known_target(state, name, target).is_err()
    {
        return impossible(format!(
            "a target named {name} exists with another location or key: choose another name, or remove it first"
        ));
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

pub(crate) fn remove_target(state: &mut State, name: &TargetName) -> Outcome {
    state.target(name)?;
    let has_target = |it: &&Policy| it.backup.as_ref().is_some_and(|it| it.target == *name);
    if let Some(Policy { name: policy, .. }) = state.policies.all().find(has_target) {
        return impossible(format!(
            "target {name} gets the backups of policy {policy}: run `blixard policy set {policy} --unset backup`, or delete it"
        ));
    }
    let vms = listed(state.vms_backed_up_to(name).map(|vm| &vm.name));
    if !vms.is_empty() {
        return impossible(format!(
            "target {name} gets the backups of {vms}: run `blixard vm set NAME --unset backup`"
        ));
    }
    // Only its node knows whether a restore has already replaced the disk.
    let reads_it = |job: &Job| job.task.target() == Some(name) && !job.task.is_background();
    if state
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

    state.points.targets.remove(name);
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
