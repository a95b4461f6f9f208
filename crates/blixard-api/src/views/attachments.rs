//! Snapshots and backups that a running guest has as read-only disks.

use blixard_core::{
    Attachment, AttachmentSource, PointId, SnapshotName, State, TargetName, UnixMs, VmName,
    VolumeName,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Request to give a running guest the disks of a point of its project.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[non_exhaustive]
pub enum AttachPoint {
    /// A snapshot.
    Snapshot {
        /// VM that has the snapshot.
        vm: VmName,
        /// Its name.
        name: SnapshotName,
    },
    /// A backup.
    Backup {
        /// Target that has the backup.
        target: TargetName,
        /// Its id.
        id: PointId,
    },
}

/// Progress of an attachment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum AttachmentState {
    /// The node of the guest does not serve the disks yet.
    Attaching,
    /// The guest can read the disks.
    Attached,
    /// The guest is about to lose the disks.
    Detaching,
    /// A state that only a newer release knows.
    #[serde(other)]
    Unknown,
}

/// A snapshot or backup that a guest reads.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AttachmentView {
    /// Id of the snapshot or backup.
    pub id: PointId,
    /// VM that it is of.
    pub vm: VmName,
    /// Name of the snapshot; `null` for a backup, and after the snapshot was lost.
    pub snapshot: Option<SnapshotName>,
    /// Target of the backup; `null` for a snapshot.
    pub target: Option<TargetName>,
    /// Instant of its content.
    pub created_at: UnixMs,
    /// Its disks, the VM's own first.
    pub disks: Vec<AttachedDiskView>,
    /// Its progress.
    pub state: AttachmentState,
    /// Bytes that the guest's node has fetched for it, since that node started.
    pub fetched_bytes: u64,
    /// Reason why the last attempt to attach it has failed, or else the last read.
    pub failure: Option<String>,
}

/// A disk of an attachment.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AttachedDiskView {
    /// Volume that it was; `null` for the VM's own disk.
    pub volume: Option<VolumeName>,
    /// Serial number that the guest reads.
    pub serial: String,
    /// Its path in a Linux guest.
    pub path: String,
}

impl AttachmentView {
    /// Describes an attachment that its node does not serve yet.
    pub fn new(state: &State, attachment: &Attachment) -> Self {
        let mut disks = Vec::new();
        for (serial, volume) in attachment.disks() {
            disks.push(AttachedDiskView {
                volume: volume.cloned(),
                path: format!("/dev/disk/by-id/scsi-0QEMU_QEMU_HARDDISK_{serial}"),
                serial,
            });
        }

        let (snapshot, target) = match &attachment.source {
            AttachmentSource::Snapshot(vm) => {
                let mut snapshots = state.points_of(*vm).snapshots.iter();
                let found = snapshots.find(|snapshot| snapshot.point.id == attachment.id);
                (found.map(|snapshot| snapshot.name.clone()), None)
            }
            AttachmentSource::Backup(target) => (None, Some(target.clone())),
            _ => (None, None),
        };
        Self {
            id: attachment.id,
            vm: attachment.vm.clone(),
            snapshot,
            target,
            created_at: attachment.created_at,
            disks,
            state: AttachmentState::Attaching,
            fetched_bytes: 0,
            failure: None,
        }
    }
}

impl std::fmt::Display for AttachmentState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(match self {
            Self::Attaching => "attaching",
            Self::Attached => "attached",
            Self::Detaching => "detaching",
            Self::Unknown => "unknown",
        })
    }
}
