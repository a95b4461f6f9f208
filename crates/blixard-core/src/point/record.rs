//! Snapshots, backups, and the jobs with which a VM's node makes and restores them, from feature level 3 on.
//!
//! A point is the content of a VM's disk, volumes and UEFI variables at one instant. The state lists the snapshots. It knows only
//! the last backup of each VM, because a target lists its own.
//!
//! ```text
//!            AddJob, DefineVmFrom            EndJob
//! (nothing) ----------------------> queued ---------> ended, with or without a failure
//! ```
//!
//! A node works on one job of a VM at a time. It begins a job again after a crash, so each can be repeated.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::attachment::{Attachment, AttachmentSource, GuestAttachments};
use super::target::{BackupTarget, TargetLimit};
use crate::login::LoginGeneration;
use crate::names::name_type;
use crate::stamp::{PointStamp, Stamp, Uptime};
use crate::vm::{BackupPolicy, Mebibytes, SnapshotPolicy, VmName};
use crate::{
    BlobHash, ImageId, ImageName, NodeId, PointId, PointMark, PoolName, TargetName, UnixMs, VmId,
    VolumeName,
};

name_type!(
    /// Name of a snapshot: lower-case letters, digits, `.`, `_` and `-`, at most 63.
    SnapshotName,
    "a snapshot name",
    63,
    |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '.' | '_' | '-')
);

/// Targets for backups, and the points of all VMs.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Points {
    /// Targets, by name.
    pub targets: BTreeMap<TargetName, BackupTarget>,
    /// VMs that have had a job.
    pub vms: BTreeMap<VmId, VmPoints>,
    /// Points that guests read. Those of a guest that has ended with its host remain until the next report of its VM.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) attachments: BTreeMap<VmId, GuestAttachments>,
    /// Rate limits of targets. From feature level 5 on.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) limits: BTreeMap<TargetName, TargetLimit>,
}

/// Points and jobs of one VM.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct VmPoints {
    /// Complete snapshots, oldest first.
    pub snapshots: Vec<Snapshot>,
    /// Jobs that have not ended, oldest first.
    pub jobs: Vec<Job>,
    /// The last jobs that have ended, oldest first.
    pub ended: VecDeque<EndedJob>,
    /// The newest backup.
    pub last_backup: Option<LastBackup>,
    /// Failure of the last backup job, unless that has succeeded.
    pub backup_failure: Option<BackupFailure>,
    /// Reason why the last scheduled backup has not deleted the expired ones. From feature level 4 on, like the next two.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention_failure: Option<BackupFailure>,
    /// The last scheduled verification.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_verification: Option<Verification>,
    /// The last retention that an admin has set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) admin_retention: Option<AdminRetention>,
    /// Failure of the last scheduled snapshot, unless that has succeeded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) snapshot_failure: Option<BackupFailure>,
}

/// Retention that an admin has set. It applies to all backups that were made before `at`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AdminRetention {
    pub(crate) at: UnixMs,
    pub(crate) policy: BackupPolicy,
}

/// Result of a scheduled verification of a VM's backups.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Verification {
    /// Time of its end.
    pub at: UnixMs,
    /// Damage that it has found, or the reason why it has not read all backups; `null` if they are intact.
    pub failure: Option<String>,
}

/// Result of the deletion of expired backups.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Pruning {
    /// Number of deleted backups.
    pub deleted: u32,
    /// Reason why others remain, or why their space is not free.
    pub failure: Option<String>,
}

/// State of the guest's data in a point.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Consistency {
    /// The guest did not run.
    Stopped,
    /// The guest's agent had flushed and frozen its file systems.
    Frozen,
    /// The guest ran. The point is like its disk after a power loss.
    Crash,
    /// A state that only a newer release knows.
    #[serde(other)]
    Unknown,
}

/// Summary of a complete point.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Point {
    /// Id of the point, and of the job that has made it.
    pub id: PointId,
    /// Instant of the point, by the clock of the VM's node.
    pub created_at: UnixMs,
    /// State of the guest's data.
    pub consistency: Consistency,
    /// Size of the VM's own disk.
    pub disk_bytes: u64,
    /// Bytes of all disks that differ from the image and are not zeros, in whole MiB.
    pub data_bytes: u64,
    /// Space that the point has added to its repository.
    pub added_bytes: u64,
    /// Volumes that the VM had.
    pub volumes: Vec<PointVolume>,
    /// Place of each disk in its history. The points of release 0.4.0 and earlier have none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stamps: Vec<PointStamp>,
}

/// A volume in a point.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PointVolume {
    /// Its serial number. A restore writes to the volume that has the same.
    pub serial: VolumeName,
    /// Its size.
    pub size: Mebibytes,
    /// Pool in which a new VM gets the volume; without a value, that of the VM. Only a command has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    #[doc(hidden)]
    pub pool: Option<PoolName>,
}

impl PointVolume {
    /// Describes a volume.
    pub fn new(serial: VolumeName, size: Mebibytes) -> Self {
        Self {
            serial,
            size,
            pool: None,
        }
    }
}

/// A point that the VM's own node stores.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Snapshot {
    /// Name, unique among the snapshots of the VM.
    pub name: SnapshotName,
    /// The point.
    pub point: Point,
    /// Schedule that has made the snapshot, and by which it expires; absent if it stays until a user deletes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<SnapshotPolicy>,
    /// Image of a container's snapshot, if the VM has another one now. Only a list of snapshots has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageName>,
}

/// A point on a target.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Backup {
    /// Id of the backup.
    pub id: PointId,
    /// Id of its VM.
    pub vm_id: VmId,
    /// Name that the VM had; `null` if the manifest is damaged.
    pub vm: Option<VmName>,
    /// The point; `null` if the manifest is damaged.
    pub point: Option<Point>,
    /// True if a schedule has made the backup, so that a retention may delete it.
    pub is_scheduled: bool,
    /// Damage that was found. Only a verification reads more than the manifest.
    pub damage: Option<String>,
    /// First ten digits of the id of the cluster that has made it; `null` from a node of release 0.3.0.
    #[serde(default)]
    pub cluster: Option<String>,
}

/// The newest backup of a VM.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LastBackup {
    /// Target that has the backup.
    pub target: TargetName,
    /// The point.
    pub point: Point,
}

/// Failure of a backup.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BackupFailure {
    /// Time of the failure.
    pub at: UnixMs,
    /// Its cause.
    pub reason: String,
}

/// Work for the node of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Job {
    /// Id of the job, and of the point if it makes one.
    pub id: PointId,
    /// The work.
    pub task: JobKind,
    /// Schedule that asks for this snapshot, or for its deletion. From feature level 4 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) schedule: Option<SnapshotPolicy>,
    /// Image below the root disk that a restore writes, if that is not the VM's own. From feature level 5 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) image: Option<ImageId>,
}

/// Kind of a job, with its arguments.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum JobKind {
    /// Make a snapshot.
    Snapshot(SnapshotName),
    /// Free the space of a snapshot. The state stops listing it when it accepts the job.
    DeleteSnapshot(PointId),
    /// Make a backup that stays until a user deletes it.
    Backup(TargetName),
    /// Make a backup, then delete the scheduled ones that the VM's policy no longer keeps.
    ScheduledBackup(TargetName),
    /// Delete a backup.
    DeleteBackup(TargetName, PointId),
    /// Replace the disks and the UEFI variables. The VM cannot start meanwhile.
    Restore(RestoreSource),
    /// Read all backups that this cluster has made of the VM. Damage is a failure. From feature level 4 on.
    VerifyBackups(TargetName),
}

/// Origin of the content that a restore writes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RestoreSource {
    /// A new point of another VM on the same node.
    Vm(VmId),
    /// A snapshot of a VM on the same node.
    Snapshot(VmId, PointId),
    /// A backup.
    Backup(TargetName, PointId),
    /// The VM's image, without any write. From feature level 5 on, like the next two.
    Empty,
    /// A copy that this node has already. No job writes it.
    CopyOn(NodeId),
    /// The new image of a container, without any write. The volumes stay as they are.
    Update,
}

/// Authority for logins that the guest of a point trusts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PointLogin {
    /// The authority.
    pub trusted: LoginGeneration,
    /// True if the guest trusts no earlier one.
    pub is_exclusive: bool,
}

/// Result of a job, as its node reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum JobResult {
    /// The snapshot or backup is complete.
    Made(Point),
    /// The snapshot or backup is gone.
    Deleted,
    /// The VM has the content of the point. A guest that keeps its identity trusts this authority.
    Restored(Option<PointLogin>),
    /// The job has failed, for this reason.
    Failed(String),
    /// The scheduled backup is complete, and the expired ones were looked for. From feature level 4 on, like the next.
    MadeAndPruned(Point, Pruning),
    /// All backups are intact.
    Verified,
}

/// A job that has ended.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EndedJob {
    /// Id of the job.
    pub id: PointId,
    /// Cause of its failure; `null` if it has succeeded.
    pub failure: Option<String>,
}

impl Point {
    /// Creates the summary of an empty point.
    pub fn new(id: PointId, created_at: UnixMs, consistency: Consistency) -> Self {
        Self {
            id,
            created_at,
            consistency,
            disk_bytes: 0,
            data_bytes: 0,
            added_bytes: 0,
            volumes: Vec::new(),
            stamps: Vec::new(),
        }
    }

    /// Describes the point of a VM for a guest that gets it.
    pub fn attachment(&self, source: AttachmentSource, vm: VmName) -> Attachment {
        Attachment {
            id: self.id,
            source,
            vm,
            created_at: self.created_at,
            volumes: Vec::from_iter(self.volumes.iter().map(|volume| volume.serial.clone())),
        }
    }

    /// Returns the stamp of the VM's own disk.
    #[doc(hidden)]
    pub fn own_stamp(&self) -> Option<&Stamp> {
        let own = self.stamps.iter().find(|disk| disk.volume.is_none());
        own.map(|disk| &disk.stamp)
    }
}

impl Backup {
    /// Describes a backup whose manifest has not been read.
    pub fn new(id: PointId, vm_id: VmId) -> Self {
        Self {
            id,
            vm_id,
            vm: None,
            point: None,
            is_scheduled: false,
            damage: None,
            cluster: None,
        }
    }
}

impl PointLogin {
    /// Describes the authority of a guest.
    pub fn new(trusted: LoginGeneration, is_exclusive: bool) -> Self {
        Self {
            trusted,
            is_exclusive,
        }
    }
}

impl Job {
    /// Creates a job.
    pub fn new(id: PointId, task: JobKind) -> Self {
        Self {
            id,
            task,
            schedule: None,
            image: None,
        }
    }

    pub(crate) fn is_scheduled_snapshot(&self) -> bool {
        self.schedule.is_some() && matches!(self.task, JobKind::Snapshot(_))
    }
}

impl JobKind {
    /// Returns the target that the job uses.
    pub fn target(&self) -> Option<&TargetName> {
        match self {
            Self::Backup(target)
            | Self::ScheduledBackup(target)
            | Self::DeleteBackup(target, _)
            | Self::VerifyBackups(target)
            | Self::Restore(RestoreSource::Backup(target, _)) => Some(target),
            Self::Snapshot(_) | Self::DeleteSnapshot(_) | Self::Restore(_) => None,
        }
    }

    /// Returns true for a job that writes to a target, or verifies it. It may take hours, so other jobs come first.
    pub fn is_background(&self) -> bool {
        matches!(
            self,
            Self::Backup(_)
                | Self::ScheduledBackup(_)
                | Self::DeleteBackup(..)
                | Self::VerifyBackups(_)
        )
    }

    /// Returns the names of the events for its success and for its failure.
    pub(crate) fn event_names(&self) -> [&'static str; 2] {
        match self {
            Self::Snapshot(_) => ["snapshot made", "snapshot failed"],
            Self::DeleteSnapshot(_) => ["snapshot deleted", "deletion failed"],
            Self::Backup(_) | Self::ScheduledBackup(_) => ["backup made", "backup failed"],
            Self::DeleteBackup(..) => ["backup deleted", "deletion failed"],
            Self::Restore(RestoreSource::Update) => ["image updated", "update failed"],
            Self::Restore(_) => ["disk restored", "restore failed"],
            Self::VerifyBackups(_) => ["backups verified", "verification failed"],
        }
    }

    /// Returns true for a job that a user can end. A restore or deletion may already have changed data.
    pub fn can_be_cancelled(&self) -> bool {
        self.is_backup() || self.is_verification() || matches!(self, Self::Snapshot(_))
    }

    pub(crate) fn is_verification(&self) -> bool {
        matches!(self, Self::VerifyBackups(_))
    }

    pub(crate) fn is_backup(&self) -> bool {
        matches!(self, Self::Backup(_) | Self::ScheduledBackup(_))
    }
}

impl fmt::Display for JobKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Snapshot(name) => write!(f, "snapshot {name}"),
            Self::DeleteSnapshot(id) => write!(f, "deletion of snapshot {id}"),
            Self::Backup(target) | Self::ScheduledBackup(target) => write!(f, "backup to {target}"),
            Self::DeleteBackup(target, id) => write!(f, "deletion of backup {id} on {target}"),
            Self::VerifyBackups(target) => write!(f, "verification of the backups on {target}"),
            Self::Restore(RestoreSource::Empty) => f.write_str("start with an empty disk"),
            Self::Restore(RestoreSource::Update) => f.write_str("update to another image"),
            Self::Restore(RestoreSource::CopyOn(node)) => {
                write!(f, "recovery from the copy on node {node}")
            }
            Self::Restore(RestoreSource::Vm(_)) => f.write_str("copy of another VM's disk"),
            Self::Restore(RestoreSource::Snapshot(_, id)) => write!(f, "restore of snapshot {id}"),
            Self::Restore(RestoreSource::Backup(target, id)) => {
                write!(f, "restore of backup {id} from {target}")
            }
        }
    }
}

impl fmt::Display for Consistency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Stopped => "stopped",
            Self::Frozen => "frozen",
            Self::Crash => "crash",
            Self::Unknown => "unknown",
        })
    }
}

impl VmPoints {
    /// Returns the snapshot with this name.
    pub fn snapshot(&self, name: &SnapshotName) -> Option<&Snapshot> {
        self.snapshots
            .iter()
            .find(|snapshot| snapshot.name == *name)
    }

    /// Returns the job on which the VM's node has to work now. A verification comes after all others.
    pub fn next_job(&self) -> Option<&Job> {
        self.jobs
            .iter()
            .min_by_key(|job| (job.task.is_background(), job.task.is_verification()))
    }

    /// Returns true until all restores of the VM have ended.
    pub fn is_restoring(&self) -> bool {
        self.jobs
            .iter()
            .any(|job| matches!(job.task, JobKind::Restore(_)))
    }
}

/// Facts about a point, which a replica stores with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PointInfo {
    /// Name of the point in the hypervisor's tracking of changed blocks.
    pub mark: PointMark,
    /// Time just before its instant, by the clock of its node.
    pub at: UnixMs,
    /// Version of its disks, if nothing wrote to them.
    pub version: Option<BlobHash>,
    /// Authority that its guest trusted.
    pub login: Option<PointLogin>,
    /// Time at which the replica has asked for it, by its own clock.
    #[serde(default)]
    pub asked_at: Option<UnixMs>,
    /// The same instant as `asked_at`, as uptime of the host, which a change of the wall clock does not affect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub asked_uptime: Option<Uptime>,
    /// Stream of a VM with an RPO of zero. The replica has all writes of that stream that it has confirmed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stream: Option<crate::StreamId>,
    /// Number of the last segment of that stream in the replica. A point that was sent as a whole has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub segment: Option<u64>,
}

impl PointInfo {
    /// Describes a point of disks that may have changed since.
    pub fn new(mark: PointMark, at: UnixMs) -> Self {
        Self {
            mark,
            at,
            version: None,
            login: None,
            asked_at: None,
            asked_uptime: None,
            stream: None,
            segment: None,
        }
    }

    /// Returns true if disks of this version have not changed since the point.
    pub fn is_current(&self, version: Option<BlobHash>) -> bool {
        version.is_some() && self.version == version
    }

    /// Given the point of each disk, returns that point if all disks have the same, and `None` otherwise.
    pub fn common(points: &[Option<Self>]) -> Option<Self> {
        let first = *points.first()?;
        if points.iter().any(|point| *point != first) {
            return None;
        }
        first
    }
}
