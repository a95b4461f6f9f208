//! The copies of a VM, and the request that brings the VM back from one of them.

use blixard_core::{ImageName, NodeId, TargetName, UnixMs, VmName, VolumeName};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::OperationView;

/// Request to bring back a VM whose disks are lost, out of reach or outdated.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RecoverVm {
    /// Id of the copy to continue from. Without a value, the best copy. Only `empty` gives the VM an empty disk.
    #[serde(default)]
    #[schemars(length(max = 128))]
    pub from: Option<String>,
    /// True to leave the VM stopped.
    #[serde(default)]
    pub stays_off: bool,
    /// True to carry the recovery out. Without it, the request changes nothing, and returns what it would do.
    #[serde(default)]
    pub is_confirmed: bool,
}

/// The ways to bring a VM back.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VmRecoveryView {
    /// The VM.
    pub vm: VmName,
    /// Reason why the VM cannot run on its present disks; `null` if it can.
    pub problem: Option<String>,
    /// All copies, the best first. Those that could not be read come last.
    pub copies: Vec<DiskCopyView>,
    /// The copy that the request uses; `null` if it has named none, and none can be used.
    pub chosen: Option<DiskCopyView>,
    /// Node that does not answer, and on which the guest may still run.
    pub silent_node: Option<NodeId>,
    /// The recovery, once it has begun.
    pub operation: Option<OperationView>,
}

/// One copy of a VM's disks.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DiskCopyView {
    /// Its id, for a request.
    pub id: String,
    /// Its kind.
    pub kind: DiskCopyKind,
    /// Node that has the copy.
    pub node: Option<NodeId>,
    /// Target that has the backup.
    pub target: Option<TargetName>,
    /// Name of a snapshot.
    pub name: Option<String>,
    /// Time of day up to which the copy has all writes; `null` if that is unknown.
    pub at: Option<UnixMs>,
    /// True if the copy has every write.
    pub is_complete: bool,
    /// Estimate of the time whose writes the copy lacks; `null` if that is unknown.
    pub loss_ms: Option<u64>,
    /// True if the copy could not be read. It may be better than all others.
    pub is_unknown: bool,
    /// Reason why the VM cannot continue from the copy now.
    pub obstacle: Option<String>,
    /// Node on which the VM would continue.
    pub continues_on: Option<NodeId>,
    /// Volumes that the copy lacks, and that would continue from replicas of their own.
    pub volumes_from_replicas: Vec<VolumeName>,
    /// Volumes that no copy has. The VM would continue without them.
    pub detached_volumes: Vec<VolumeName>,
    /// Image to which a container would change, because the copy is from before or after an update.
    pub image: Option<ImageName>,
}

/// Kind of a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DiskCopyKind {
    /// The disk on the VM's own node.
    Disk,
    /// A replica.
    Replica,
    /// An entry of the trash, or a disk that was found in a pool.
    Trash,
    /// A snapshot.
    Snapshot,
    /// A backup.
    Backup,
    /// The VM's image, without any write.
    Empty,
    /// A kind that only a newer release knows.
    #[serde(other)]
    Unknown,
}

impl VmRecoveryView {
    /// Describes a VM without a problem, and without copies.
    pub fn new(vm: VmName) -> Self {
        Self {
            vm,
            problem: None,
            copies: Vec::new(),
            chosen: None,
            silent_node: None,
            operation: None,
        }
    }
}

impl DiskCopyView {
    /// Describes a copy of which nothing else is known.
    pub fn new(id: String, kind: DiskCopyKind) -> Self {
        Self {
            id,
            kind,
            node: None,
            target: None,
            name: None,
            at: None,
            is_complete: false,
            loss_ms: None,
            is_unknown: false,
            obstacle: None,
            continues_on: None,
            volumes_from_replicas: Vec::new(),
            detached_volumes: Vec::new(),
            image: None,
        }
    }
}

impl std::fmt::Display for DiskCopyKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(match self {
            Self::Disk => "disk",
            Self::Replica => "replica",
            Self::Trash => "trash",
            Self::Snapshot => "snapshot",
            Self::Backup => "backup",
            Self::Empty => "empty",
            Self::Unknown => "unknown",
        })
    }
}
