//! The rows of `vm show` about backups, scheduled snapshots and policies.

use blixard_api::{InheritedView, VmOptionsView, VmView};
use blixard_core::{BackupFailure, UnixMs};

use crate::support::output;

/// Returns the name and the value of each row that has a value.
pub(super) fn rows(options: &VmOptionsView) -> Vec<(&'static str, String)> {
    let mut rows = Vec::new();
    if let Some(last) = &options.last_backup {
        let age = output::age(last.point.created_at);
        let text = format!("{age} ago, {} on {}", last.point.id, last.target);
        rows.push(("last backup", text));
    }
    if let Some(failure) = &options.backup_failure {
        rows.push(("backup failed", failure_text(failure)));
    }
    if let Some(obstacle) = &options.backup_obstacle {
        rows.push((
            "next backup",
            format!("none: {}", output::sentence(obstacle)),
        ));
    }
    if let Some(at) = options.next_backup_at {
        rows.push(("next backup", time_or_due(at)));
    }
    if let Some(failure) = &options.retention_failure {
        rows.push(("retention failed", failure_text(failure)));
    }
    if let Some(last) = &options.last_verification {
        let result = last.failure.as_deref().unwrap_or("all backups are intact");
        let text = format!("{} ago: {result}", output::age(last.at));
        rows.push(("last verification", text));
    }
    if let Some(obstacle) = &options.snapshot_obstacle {
        rows.push(("snapshots fail", output::sentence(obstacle)));
    }
    if !options.attachments.is_empty() {
        rows.push(("attached", output::list(&options.attachments)));
    }
    rows
}

fn failure_text(failure: &BackupFailure) -> String {
    format!(
        "{} ago: {}",
        output::age(failure.at),
        output::sentence(&failure.reason)
    )
}

/// Returns a row for each setting that a VM has inherited from a policy.
pub(super) fn policy_rows(vm: &VmView) -> Vec<(String, String)> {
    let mut rows = Vec::new();
    for inherited in &vm.options.inherited {
        let InheritedView { setting, value, .. } = inherited;
        rows.push(match &inherited.policy {
            Some(policy) => (
                format!("from policy {policy}"),
                format!("{setting} {value}"),
            ),
            None => (
                "from a former policy".to_owned(),
                format!(
                    "{setting} {value}, until `blixard vm set {} --replicas 0`",
                    vm.name
                ),
            ),
        });
    }
    rows
}

fn time_or_due(at: UnixMs) -> String {
    let time = blixard_runtime::clock::system_time(at);
    if time <= std::time::SystemTime::now() {
        return "due now".to_owned();
    }
    humantime::format_rfc3339_seconds(time).to_string()
}
