//! Operations: work of the cluster that takes time.

use blixard_core::{
    BackupRestore, ErrorCode, ImageName, NodeId, OperationId, SnapshotName, UnixMs, VmId, VmName,
    VolumeName,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Request to begin an operation. Snapshots, backups, clones, moves and drains have routes of their own.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[non_exhaustive]
pub enum BeginOperation {
    /// Replaces the disks of a VM by one of its snapshots.
    RestoreSnapshot(SnapshotRestore),
    /// Restores a backup. Imports its image first, if the cluster lacks that.
    RestoreBackup(BackupRestore),
    /// Moves VMs one after the other, to restore placement rules and to even out the load.
    Rebalance(BeginRebalance),
    /// Takes a volume from its VM.
    Detach(BeginDetach),
    /// Downloads a disk or CD, and adds it as an image.
    Download(BeginDownload),
}

/// Request to download an image.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BeginDownload {
    /// Name of the new image.
    pub name: ImageName,
    /// A URL, a name of the built-in library, or a public image in a registry, such as `docker.io/library/nginx`.
    #[schemars(length(max = blixard_core::limits::URL_BYTES_MAX))]
    pub source: String,
    /// A SHA-256 or SHA-512 hash, or the URL of a list of them. A name of the library has its own, and an image in
    /// a registry takes none.
    #[serde(default)]
    #[schemars(length(max = blixard_core::limits::URL_BYTES_MAX))]
    pub checksum: Option<String>,
    /// True for a CD or disk that need not boot.
    #[serde(default)]
    pub data: bool,
    /// Architecture of the image. Without a value, that of its entry in the library, or of its boot loader. For a
    /// container: `arm64` if all hosts have that, otherwise `amd64`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub architecture: Option<blixard_core::Architecture>,
}

impl BeginDownload {
    /// Creates the request for a disk that boots.
    pub fn new(name: ImageName, source: impl ToString) -> Self {
        Self {
            name,
            source: source.to_string(),
            checksum: None,
            data: false,
            architecture: None,
        }
    }
}

/// Request to restore a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SnapshotRestore {
    /// The VM.
    pub vm: VmName,
    /// Its snapshot.
    pub snapshot: SnapshotName,
    /// True to shut a running guest down first, and to start it again afterwards.
    #[serde(default)]
    pub restart: bool,
}

/// Request to rebalance the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct BeginRebalance {
    /// Wait between two moves, in milliseconds. Without a value, 5 s.
    #[schemars(range(max = blixard_core::limits::PACE_MS_MAX))]
    pub pace_ms: Option<u64>,
    /// VMs that the user has agreed to move. The request is refused if the plan moves another one by now.
    pub vms: Option<Vec<VmName>>,
}

/// Request to detach a volume.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BeginDetach {
    /// The volume.
    pub volume: VolumeName,
    /// True to detach it even if the guest may have it mounted. Data that the guest has not written is lost.
    #[serde(default)]
    pub force: bool,
}

/// Conditions for a list of operations.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct OperationFilter {
    /// Only those of the VM that has this name, or of deleted ones that had it.
    pub vm: Option<VmName>,
    /// True for only those that have not ended.
    pub running: bool,
    /// Most operations in the list: those that run, and then the newest. Without a value, 50.
    pub last: Option<usize>,
}

/// Kind of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum OperationKind {
    /// Makes a snapshot.
    Snapshot,
    /// Makes a backup.
    Backup,
    /// Writes a snapshot or backup to the disks of a VM.
    Restore,
    /// Copies a VM.
    Clone,
    /// Deletes a snapshot or backup.
    Deletion,
    /// Reads the backups of a VM, and compares their hashes.
    Verification,
    /// Moves a VM.
    Migration,
    /// Empties a node.
    Drain,
    /// Moves several VMs.
    Rebalance,
    /// Takes a volume from its VM.
    Detach,
    /// The download of an image.
    Download,
    /// Imports a VM from another hypervisor.
    VmImport,
    /// A kind that only a newer release knows.
    #[serde(other)]
    Unknown,
}

/// State of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum OperationState {
    /// It has not ended.
    Running,
    /// It has ended with success.
    Succeeded,
    /// It has ended with a failure.
    Failed,
    /// A user has ended it.
    Cancelled,
    /// A state that only a newer release knows.
    #[serde(other)]
    Unknown,
}

/// An operation that runs or has ended.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OperationView {
    /// Its id. A job or move has the same id, and so does the snapshot or backup that it makes.
    pub id: OperationId,
    /// Its kind.
    pub kind: OperationKind,
    /// What it does, for people.
    pub description: String,
    /// Name of its VM.
    pub vm: Option<VmName>,
    /// Id of its VM. A restore has none while it imports an image.
    pub vm_id: Option<VmId>,
    /// Drain or rebalancing of which it is a part.
    pub parent: Option<OperationId>,
    /// Client that has asked for it, or the node that has decided it.
    pub by: String,
    /// Time of its request.
    pub begun_at: UnixMs,
    /// Time of its end.
    pub ended_at: Option<UnixMs>,
    /// Its state.
    pub state: OperationState,
    /// True if it can be cancelled now.
    pub can_cancel: bool,
    /// Its progress; `null` once it has ended. A list has only the step.
    pub progress: Option<OperationProgress>,
    /// Descriptions of its parts that have succeeded, oldest first. A list has none.
    pub finished_parts: Vec<String>,
    /// Reason why it has failed, or was cancelled.
    pub failure: Option<OperationFailureView>,
    /// Sentences on the pools and devices that a restored VM has to do without. Only the first answer has them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// Progress of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct OperationProgress {
    /// Its present step, or what it waits for, for people.
    pub step: String,
    /// Bytes of the step that are done.
    pub bytes_done: u64,
    /// Bytes of the step; 0 if they are not known. This can rise.
    pub bytes_total: u64,
    /// Reason why it may fail, or is late.
    pub warning: Option<String>,
    /// Reason why it does not go on until a user acts.
    pub obstacle: Option<String>,
    /// Node that has to carry out the step, and does not answer.
    pub silent_node: Option<NodeId>,
}

/// Reason why an operation has not succeeded.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OperationFailureView {
    /// The cause, for programs.
    pub code: ErrorCode,
    /// The cause, for people.
    pub message: String,
    /// Action that resolves it, for people.
    pub next_step: Option<String>,
}

impl SnapshotRestore {
    /// Creates the request for a stopped VM.
    pub fn new(vm: VmName, snapshot: SnapshotName) -> Self {
        Self {
            vm,
            snapshot,
            restart: false,
        }
    }
}

impl BeginDetach {
    /// Creates the request.
    pub fn new(volume: VolumeName, force: bool) -> Self {
        Self { volume, force }
    }
}

impl OperationView {
    /// Describes an operation that runs, and concerns no VM.
    pub fn new(id: OperationId, kind: OperationKind, description: String) -> Self {
        Self {
            id,
            kind,
            description,
            vm: None,
            vm_id: None,
            parent: None,
            by: String::new(),
            begun_at: UnixMs(0),
            ended_at: None,
            state: OperationState::Running,
            can_cancel: false,
            progress: None,
            finished_parts: Vec::new(),
            failure: None,
            notes: Vec::new(),
        }
    }

    /// Marks the operation as ended, with the code and the reason of its failure.
    pub fn end(&mut self, at: UnixMs, failure: Option<(ErrorCode, &str)>) {
        self.ended_at = Some(at);
        self.state = match failure {
            None => OperationState::Succeeded,
            Some((ErrorCode::Cancelled, _)) => OperationState::Cancelled,
            Some(_) => OperationState::Failed,
        };
        self.failure = failure.map(|(code, reason)| {
            let fault = crate::Fault::with_code(crate::FaultKind::Conflict, code, reason);
            OperationFailureView {
                code,
                message: fault.message,
                next_step: fault.next_step,
            }
        });
    }
}

impl OperationProgress {
    /// Describes a step without bytes.
    pub fn new(step: impl ToString) -> Self {
        Self {
            step: step.to_string(),
            ..Self::default()
        }
    }

    /// Describes a job from the answer of its node. `step` says what the job does.
    pub fn of_job(id: OperationId, step: &str, answer: super::ProgressView) -> Self {
        // The node works on another job, or on no job.
        if answer.job != Some(id.into()) {
            return Self::new("waiting for its turn");
        }
        Self {
            step: answer.delay.unwrap_or_else(|| step.to_owned()),
            bytes_done: answer.bytes_done,
            bytes_total: answer.bytes_total,
            ..Self::default()
        }
    }

    /// Describes a move from the answer of its new node.
    pub fn of_move(to: NodeId, answer: Option<super::MigrationProgress>) -> Self {
        use super::MigrationActivity;

        let Some(answer) = answer else {
            return Self::new(format!("node {to} does not answer"));
        };
        let step = match answer.activity {
            MigrationActivity::Image => "the new node fetches its image",
            MigrationActivity::Shutdown => "the guest shuts down",
            MigrationActivity::Disks => "copying its disks",
            MigrationActivity::Memory => "copying its memory",
            MigrationActivity::Switchover | MigrationActivity::Unknown => {
                "the new node takes it over"
            }
        };
        Self {
            bytes_done: answer.bytes_done,
            bytes_total: answer.bytes_total,
            warning: answer.warning,
            ..Self::new(step)
        }
    }

    /// Describes a drain from what is left on its node.
    pub fn of_drain(node: NodeId, left: &[blixard_core::PlannedMigration]) -> Self {
        /// Lists the names of the first few migrations.
        fn names(migrations: Vec<&blixard_core::PlannedMigration>) -> String {
            const NAMES_MAX: usize = 5;
            let shown = migrations.iter().take(NAMES_MAX);
            let shown: Vec<&str> = shown.map(|migration| migration.name.as_str()).collect();
            let more = if migrations.len() > NAMES_MAX {
                ", ..."
            } else {
                ""
            };
            shown.join(", ") + more
        }

        let mut progress = Self::new(format!("{} left", left.len()));
        let active = names(
            left.iter()
                .filter(|migration| migration.is_active)
                .collect(),
        );
        if !active.is_empty() {
            progress.step += &format!("; moving: {active}");
        }
        if !left.is_empty() && left.iter().all(blixard_core::PlannedMigration::is_blocked) {
            let staying = names(left.iter().collect());
            progress.obstacle = Some(format!(
                "node {node} still has {staying}: see `blixard host drain {node} --dry-run`"
            ));
        }
        progress
    }
}

impl std::fmt::Display for OperationState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(match self {
            Self::Running => "running",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
            Self::Unknown => "unknown",
        })
    }
}
