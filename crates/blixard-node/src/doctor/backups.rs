//! Findings about the backups of a VM.

use blixard_core::{State, Vm};

use super::Finding;

/// Returns the reasons why a VM lacks backups, or has too many.
pub(crate) fn backup_findings(state: &State, vm: &Vm) -> Vec<Finding> {
    let name = &vm.name;
    let points = state.points_of(vm.id);
    let mut findings = Vec::new();
    let mut warn = |problem: String, advice: String| {
        findings.push(Finding::warning("backups", problem, advice));
    };

    if let Some(obstacle) = state.backup_obstacle(vm) {
        warn(
            format!("the schedule of VM {name} makes no backups"),
            obstacle,
        );
    }
    if let Some(obstacle) = state.snapshot_obstacle(vm) {
        warn(
            format!("the schedule of VM {name} makes no snapshots"),
            obstacle,
        );
    }
    if let Some(failure) = &points.backup_failure {
        warn(
            format!(
                "the last backup of VM {name} has failed: {}",
                failure.reason
            ),
            format!("remove the cause; `blixard backup create {name}` then tries again at once"),
        );
    }
    if let Some(failure) = &points.retention_failure {
        warn(
            format!(
                "the retention of VM {name} frees no space: {}",
                failure.reason
            ),
            "remove the cause, or use --keep all; the next scheduled backup tries again".to_owned(),
        );
    }
    let verification = points.last_verification.as_ref();
    if let Some(failure) = verification.and_then(|last| last.failure.as_ref()) {
        warn(
            format!("the last verification of the backups of VM {name} has failed: {failure}"),
            format!("`blixard backup verify {name}` shows their present state"),
        );
    }
    findings
}
