//! Snapshots, clones, backups, and the jobs that make and restore them.

use blixard_core::{
    Backup, BackupTarget, EndedJob, LastBackup, PointId, Snapshot, SnapshotName, TargetLimit,
    TargetName, VmId, VmName, VmPoints,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Fault;

/// Snapshots and jobs of a VM.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PointsView {
    /// Id of the VM.
    pub vm_id: VmId,
    /// Complete snapshots, oldest first.
    pub snapshots: Vec<Snapshot>,
    /// The newest backup.
    pub last_backup: Option<LastBackup>,
    /// Jobs that have not ended, oldest first.
    pub jobs: Vec<PointId>,
    /// The last jobs that have ended.
    pub ended: Vec<EndedJob>,
}

impl PointsView {
    /// Converts the points of the replicated state.
    pub fn new(vm_id: VmId, points: &VmPoints) -> Self {
        Self {
            vm_id,
            snapshots: points.snapshots.clone(),
            last_backup: points.last_backup.clone(),
            jobs: points.jobs.iter().map(|job| job.id).collect(),
            ended: points.ended.iter().cloned().collect(),
        }
    }
}

/// A job that the cluster has accepted. The points of its VM show its end.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobView {
    /// Id of the job, and of the snapshot or backup if it makes one.
    pub job: PointId,
    /// Name of the VM.
    pub vm: VmName,
    /// Id of the VM.
    pub vm_id: VmId,
}

impl JobView {
    /// Creates the view.
    pub fn new(job: PointId, vm: VmName, vm_id: VmId) -> Self {
        Self { job, vm, vm_id }
    }
}

/// Progress of long work.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ProgressView {
    /// Job on which the node works; `null` without one.
    pub job: Option<PointId>,
    /// Reason why the work has not begun, or has to be repeated.
    pub delay: Option<String>,
    /// Bytes that are done.
    pub bytes_done: u64,
    /// Bytes that are known to be needed. This can rise.
    pub bytes_total: u64,
}

/// Request for a copy of a VM.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct CloneVm {
    /// Name of the new VM.
    pub name: VmName,
    /// Snapshot to copy. Without a value, the present disk is copied.
    #[serde(default)]
    pub snapshot: Option<SnapshotName>,
}

impl CloneVm {
    /// Creates the request.
    pub fn new(name: VmName, snapshot: Option<SnapshotName>) -> Self {
        Self { name, snapshot }
    }
}

/// Request for a backup that stays until it is deleted.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct CreateBackup {
    /// The target. Without a value, that of the VM's policy, or else the cluster's only one.
    pub target: Option<TargetName>,
}

/// Request to restore a backup.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct RestoreBackup {
    /// Name of a new VM. Without a value, the backup replaces the disk of its VM, or creates that VM if it is missing.
    pub name: Option<VmName>,
}

/// Target for backups, without its secrets.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TargetView {
    /// Its name.
    pub name: TargetName,
    /// Its bucket or folder.
    pub location: String,
    /// URL of its S3 server.
    pub endpoint: Option<String>,
    /// True if its backups are encrypted.
    pub is_encrypted: bool,
    /// VMs whose policy names it.
    pub vms: Vec<VmName>,
    /// Its rate limit, if it has one.
    #[serde(default)]
    pub limit: Option<TargetLimit>,
}

impl TargetView {
    /// Converts a target of the replicated state.
    pub fn new(name: TargetName, target: &BackupTarget, vms: Vec<VmName>) -> Self {
        let location = target.location.clone();
        let endpoint = target.endpoint.clone();
        Self {
            name,
            location,
            endpoint,
            is_encrypted: target.key.is_some(),
            vms,
            limit: None,
        }
    }
}

/// Result of a test of a target.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ProbeView {
    /// Reasons why retention would free no space, each with the next step.
    pub warnings: Vec<String>,
}

/// The key of a target.
#[derive(Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TargetKeyView {
    /// Identity of `age` that encrypts the backups.
    pub key: String,
}

impl TargetKeyView {
    /// Creates the view.
    pub fn new(key: String) -> Self {
        Self { key }
    }
}

impl std::fmt::Debug for TargetKeyView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TargetKeyView").finish_non_exhaustive()
    }
}

/// Conditions for the backups of a target.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BackupFilter {
    /// Only the backups of VMs that have or had this name.
    pub vm: Option<VmName>,
    /// Only this backup.
    pub backup: Option<PointId>,
}

/// Line in the response to long work on a target. A response without the last line is incomplete.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct BackupLine {
    /// A result.
    pub backup: Option<Backup>,
    /// Progress of the work.
    pub progress: Option<ProgressView>,
    /// True in the last line.
    pub is_last: bool,
    /// In the last line, the reason why the work has failed.
    pub failure: Option<Fault>,
}
