//! Records of operations: work of the cluster that takes time. From feature level 4 on.
//!
//! A client begins an operation and may then go away. Apply takes the steps that follow from the state, the leader
//! those that depend on time or on the nodes that answer, and nodes move the data. An ended record stays for a while.
//!
//! ```text
//!                 cluster lacks the image        VM runs             VM is off
//! restore:  ----> importing ---------------> stopping ---------> restoring ----> ended
//! ```

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::vm_import::{VmImport, VmImportStep};
use crate::cluster::{Actor, Architecture};
use crate::copies::Recovery;
use crate::migration::Migration;
use crate::point::{JobKind, PointVolume, RestoreSource, SnapshotName};
use crate::vm::{DefineVm, Placement, VmName};
use crate::{
    DiskId, ErrorCode, ImageName, NodeId, OperationId, PointId, ProjectName, TargetName, UnixMs,
    VmId, VolumeName, limits,
};

/// Operations that run, and the last ones that have ended.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Operations {
    /// Number of all operations that were begun.
    pub(crate) count: u64,
    pub(crate) running: BTreeMap<OperationId, Operation>,
    /// History of each VM, oldest first. Operations on other VMs do not shorten it.
    pub(crate) ended_of_vms: BTreeMap<VmId, VecDeque<Operation>>,
    /// History of the operations that concern no VM, or one that was being deleted.
    pub(crate) ended_others: VecDeque<Operation>,
}

/// Record of one operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Operation {
    /// Its id. A job or move has the id of its operation.
    pub id: OperationId,
    /// Position among all operations, from 1.
    pub number: u64,
    /// Client that has asked for it, or the node that has decided it.
    pub by: Actor,
    /// Time of its request.
    pub begun_at: UnixMs,
    /// VM that it concerns.
    pub vm: Option<OperationVm>,
    /// Drain or rebalancing of which it is a part.
    pub parent: Option<OperationId>,
    /// Its kind, with the state of its steps.
    pub task: OperationSteps,
    /// Its result, once it has ended.
    pub end: Option<OperationEnd>,
}

/// VM of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OperationVm {
    /// Its id.
    pub id: VmId,
    /// Name that it had at the start of the operation.
    pub name: VmName,
}

/// Kind of an operation, with the state of its steps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OperationSteps {
    /// One job of the VM's node. The name is that of the snapshot which the job reads or deletes.
    Job(JobKind, Option<SnapshotName>),
    /// A restore that may have steps before and after its job.
    Restore(Restore),
    /// The move of a VM, as it was begun.
    Migration(Migration),
    /// The drain of a node.
    Drain(NodeId),
    /// Moves of several VMs, one after the other.
    Rebalance(Rebalance),
    /// The detachment of a volume.
    Detach(Detach),
    /// The download of an image.
    Download(ImageDownload),
    /// The import of a VM from another hypervisor.
    #[doc(hidden)]
    VmImport(VmImport),
}

/// State of the download of an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ImageDownload {
    /// Name of the new image.
    pub image: ImageName,
    /// A URL without its secrets, or a name of the built-in library.
    pub source: String,
    /// A hash, or the URL of a list of hashes, without its secrets.
    pub checksum: Option<String>,
    /// True for a CD or disk that need not boot.
    pub is_data: bool,
    /// Node that downloads it.
    pub node: NodeId,
    /// True if a URL has secrets. They do not belong in the log, so only the memory of that node has them.
    pub has_secret: bool,
    /// Architecture of the image, if its request has named one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub architecture: Option<Architecture>,
    /// Project that gets the image. Without a value, all projects share it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<ProjectName>,
}

impl ImageDownload {
    /// Describes the download of a disk that boots, without a checksum.
    pub fn new(image: ImageName, source: String, node: NodeId) -> Self {
        Self {
            image,
            source,
            checksum: None,
            is_data: false,
            node,
            has_secret: false,
            architecture: None,
            project: None,
        }
    }
}

/// State of a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Restore {
    /// Origin of the content.
    pub source: RestoreSource,
    /// Name of the source, if that is a snapshot.
    pub snapshot: Option<SnapshotName>,
    /// The present step.
    pub step: RestoreStep,
    /// True if the restore has to start the VM: it has shut the guest down, or the VM takes over from another.
    pub restarts: bool,
    /// VM that is stopped when the restored one starts, if this is a takeover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original: Option<VmId>,
    /// Time after which the restore expires instead of taking its next step. A late restore could overwrite data that
    /// the guest has written meanwhile, and that its user wants.
    pub deadline: UnixMs,
}

/// Step of a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestoreStep {
    /// This node imports the image of the backup, and then carries out the request.
    Importing(NodeId, BackupRestore),
    /// The guest of this run and placement shuts down.
    Stopping(u64, Option<Placement>),
    /// The node of the VM carries out the job.
    Restoring,
}

/// Request to restore a backup.
#[derive(Debug, Clone, PartialEq, Eq, schemars::JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BackupRestore {
    /// Target that has the backup.
    pub target: TargetName,
    /// The backup.
    pub backup: PointId,
    /// Name of a new VM. Without a value, the backup replaces the disk of its VM, or creates that VM if it is missing.
    #[serde(default)]
    pub name: Option<VmName>,
    /// True to shut a running guest down first, and to start it again afterwards.
    #[serde(default)]
    pub restart: bool,
    /// True to start the new VM, and to stop the VM of the backup, which keeps its disks. Needs a name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub take_over: bool,
    /// Project that gets the image of the backup. The node sets it from the name in the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    pub project: Option<ProjectName>,
    /// True if a user has chosen the backup for a recovery, so that the VM may leave a node that does not answer.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schemars(skip)]
    #[doc(hidden)]
    pub recovers: bool,
}

/// Restore of a backup as a new VM that runs in place of the original.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Takeover {
    /// The VM of the backup, which the cluster may no longer have.
    pub original: VmId,
    /// The new VM.
    pub vm: DefineVm,
    /// The backup.
    pub source: RestoreSource,
    /// Volumes of the backup. The VM gets a new one for each.
    pub volumes: Vec<PointVolume>,
}

/// State of a rebalancing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Rebalance {
    /// Moves that have not begun, each with its new node.
    pub remaining: VecDeque<(VmId, NodeId)>,
    /// Number of all its moves.
    pub total: usize,
    /// The move in progress.
    pub current: Option<OperationId>,
    /// Wait between two moves, in milliseconds.
    pub pace_ms: u64,
    /// Time from which the next move may begin.
    pub due_at: UnixMs,
    /// Names of the VMs that break a placement rule and cannot move, for people.
    pub staying: Option<String>,
}

/// State of a detachment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Detach {
    /// The volume.
    pub volume: DiskId,
    /// Its name.
    pub name: VolumeName,
    /// True if the guest loses the volume even while it has it mounted.
    pub is_forced: bool,
}

/// End of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OperationEnd {
    /// Time of the end.
    pub at: UnixMs,
    /// Reason why the operation has not succeeded.
    pub failure: Option<OperationFailure>,
}

/// Reason why an operation has not succeeded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OperationFailure {
    /// The cause, for programs.
    pub code: ErrorCode,
    /// The cause, for people.
    pub reason: String,
}

/// Request or decision about an operation. Jobs, moves and drains begin by their own commands.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum OperationChange {
    /// Begins to replace the disks of a VM. True shuts a running guest down first, and starts it again afterwards.
    Restore(VmId, RestoreSource, bool),
    /// Begins the restore of a backup with the import of its image on a node.
    Import(NodeId, BackupRestore),
    /// Begins a rebalancing.
    Rebalance(Rebalance),
    /// Begins to take a volume from its VM. True does so even if the guest has it mounted.
    Detach(DiskId, bool),
    /// Ends the operation at a user's request.
    Cancel,
    /// Gives the import or download to another node.
    Assign(NodeId),
    /// Begins the next move of a rebalancing.
    Move(VmId, Migration),
    /// Ends an operation whose deadline has passed.
    Expire,
    /// Ends an import, a download, a drain or a rebalancing with its result.
    End(Option<OperationFailure>),
    /// Begins the download of an image.
    Download(ImageDownload),
    /// Begins to restore the backup of a VM as a new VM, which then runs in its place.
    TakeOver(Box<Takeover>),
    /// Begins to bring a VM back from one of its copies.
    #[doc(hidden)]
    Recover(Box<Recovery>),
    /// Begins the import of a VM, or takes its next step.
    #[doc(hidden)]
    ImportVm(Box<VmImportStep>),
}

impl OperationChange {
    /// Returns true for the requests of clients, and false for the decisions of nodes.
    pub(crate) fn is_request(&self) -> bool {
        match self {
            Self::Restore(..)
            | Self::Import(..)
            | Self::Rebalance(_)
            | Self::Detach(..)
            | Self::Download(_)
            | Self::TakeOver(_)
            | Self::Recover(_)
            | Self::ImportVm(_)
            | Self::Cancel => true,
            Self::Assign(_) | Self::Move(..) | Self::Expire | Self::End(_) => false,
        }
    }
}

impl Operations {
    /// Returns the operation with this id, whether it runs or has ended.
    pub fn get(&self, id: OperationId) -> Option<&Operation> {
        let ended = || self.ended().filter(|operation| operation.id == id).last();
        self.running.get(&id).or_else(ended)
    }

    /// Returns the operations that have not ended, in no particular order.
    pub fn running(&self) -> impl Iterator<Item = &Operation> {
        self.running.values()
    }

    /// Returns the recorded operations that have ended, in no particular order.
    pub fn ended(&self) -> impl Iterator<Item = &Operation> {
        let of_vms = self.ended_of_vms.values().flatten();
        of_vms.chain(&self.ended_others)
    }

    /// Returns the newest drain of a node.
    pub fn last_drain(&self, node: NodeId) -> Option<&Operation> {
        let all = self.running().chain(&self.ended_others);
        let drains = all.filter(|operation| operation.task == OperationSteps::Drain(node));
        drains.max_by_key(|drain| drain.number)
    }

    /// Returns true if a volume is to be detached even while the guest has it mounted.
    pub fn is_detach_forced(&self, volume: DiskId) -> bool {
        self.running().any(|operation| {
            matches!(&operation.task, OperationSteps::Detach(it) if it.volume == volume && it.is_forced)
        })
    }

    /// Returns true if a restore waits for the guest of a VM to shut down.
    pub(crate) fn is_stopping_for_restore(&self, vm: VmId) -> bool {
        self.running().any(|operation| {
            operation.vm_id() == Some(vm)
                && matches!(operation.restore_step(), Some(RestoreStep::Stopping(..)))
        })
    }
}

impl Operation {
    /// Returns the id of its VM.
    pub fn vm_id(&self) -> Option<VmId> {
        self.vm.as_ref().map(|vm| vm.id)
    }

    /// Returns the step of a restore.
    pub fn restore_step(&self) -> Option<&RestoreStep> {
        match &self.task {
            OperationSteps::Restore(restore) => Some(&restore.step),
            _ => None,
        }
    }

    /// Returns the node that has to import an image for it now.
    pub fn importing_node(&self) -> Option<NodeId> {
        match (&self.task, self.restore_step()) {
            (OperationSteps::Download(download), _) => Some(download.node),
            (_, Some(RestoreStep::Importing(node, _))) => Some(*node),
            _ => None,
        }
    }

    /// Returns the time at which it ends if it has not taken its next step.
    pub(crate) fn deadline(&self) -> Option<UnixMs> {
        /// Time for which a forced detachment waits for the VM's node.
        const FORCED_DETACH_MS: u64 = 10 * 60 * 1000;
        /// Time for a download: a day.
        const DOWNLOAD_MS: u64 = 24 * 60 * 60 * 1000;
        /// Time in which a client has to upload the disks of a VM. Terabytes can take days.
        const VM_IMPORT_MS: u64 = 7 * DOWNLOAD_MS;

        match &self.task {
            OperationSteps::Restore(it) if it.step != RestoreStep::Restoring => Some(it.deadline),
            OperationSteps::Detach(it) if it.is_forced => {
                Some(self.begun_at.plus_ms(FORCED_DETACH_MS))
            }
            OperationSteps::Download(_) => Some(self.begun_at.plus_ms(DOWNLOAD_MS)),
            OperationSteps::VmImport(import) if !import.is_created => {
                Some(self.begun_at.plus_ms(VM_IMPORT_MS))
            }
            _ => None,
        }
    }

    pub(crate) fn is_overdue(&self, now: UnixMs) -> bool {
        self.deadline().is_some_and(|deadline| now > deadline)
    }

    /// Returns its project, or `None` if it concerns the whole cluster.
    pub fn project(&self) -> Option<&str> {
        let project = match (&self.vm, &self.task, self.restore_step()) {
            (Some(vm), ..) => return Some(vm.name.project()),
            (_, OperationSteps::VmImport(import), _) if !import.shares_images => {
                return Some(import.vm.project());
            }
            (_, OperationSteps::Download(download), _) => download.project.as_ref(),
            (_, _, Some(RestoreStep::Importing(_, request))) => request.project.as_ref(),
            _ => None,
        };
        project.map(ProjectName::as_str)
    }
}

impl BackupRestore {
    /// Creates the request for the backup's own VM.
    pub fn new(target: TargetName, backup: PointId) -> Self {
        Self {
            target,
            backup,
            name: None,
            restart: false,
            take_over: false,
            project: None,
            recovers: false,
        }
    }

    /// Returns the backup as the source of a job.
    pub fn source(&self) -> RestoreSource {
        RestoreSource::Backup(self.target.clone(), self.backup)
    }
}

impl Takeover {
    /// Creates the request.
    pub fn new(
        original: VmId,
        vm: DefineVm,
        source: RestoreSource,
        volumes: Vec<PointVolume>,
    ) -> Self {
        Self {
            original,
            vm,
            source,
            volumes,
        }
    }
}

impl OperationFailure {
    /// Creates a failure. A long reason is cut.
    pub fn new(code: ErrorCode, reason: impl ToString) -> Self {
        let mut reason = reason.to_string();
        reason.truncate(reason.floor_char_boundary(limits::REASON_BYTES_MAX));
        Self { code, reason }
    }
}
