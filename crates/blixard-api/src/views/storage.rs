//! Volumes, replicas and failovers.

use blixard_core::{
    DiskId, Mebibytes, NodeId, Replica, SnapshotName, UnixMs, VmName, VolumeDefinition, VolumeName,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A volume.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VolumeView {
    /// Its name.
    pub name: VolumeName,
    /// Its id.
    pub id: DiskId,
    /// Serial number that guests read. It is the name, except in a copy of another volume.
    pub serial: VolumeName,
    /// Its size.
    pub size_mib: u64,
    /// Number of replicas that it has at least.
    pub replicas: u8,
    /// Its state.
    pub state: VolumeState,
    /// VM that has it.
    pub vm: Option<VmName>,
    /// Node that has its file.
    pub node: Option<NodeId>,
    /// Other nodes that have a copy, or make one.
    pub copies: Vec<CopyView>,
    /// Time of its creation.
    pub created_at: UnixMs,
    /// Its pool.
    #[serde(default)]
    pub pool: super::DiskPoolView,
}

/// State of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum VolumeState {
    /// No VM has it.
    Detached,
    /// The node of its VM does not have its file yet.
    Attaching,
    /// It is being copied to the node of its VM.
    Moving,
    /// Its VM has it.
    Attached,
    /// Its VM no longer lists it, and the guest may have it mounted.
    Detaching,
    /// Its node was removed.
    Lost,
    /// A state that only a newer release knows.
    #[serde(other)]
    Unknown,
}

/// A replica, as the replicated state knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CopyView {
    /// Its node.
    pub node: NodeId,
    /// Its state.
    pub state: Replica,
}

/// Request that creates or changes a volume.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct PutVolume {
    /// Its size. Without a value, the volume must exist, and keeps its size.
    pub size: Option<Mebibytes>,
    /// Number of its replicas. Without a value, a new volume has none, and an existing one keeps its number.
    #[schemars(range(max = blixard_core::limits::REPLICAS_MAX))]
    pub replicas: Option<u8>,
    /// Image whose disk a new volume begins as a copy of.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<blixard_core::ImageName>,
    /// Its pool. Without a value, a new volume is in the pool `default`, and an existing one keeps its pool.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pool: Option<blixard_core::PoolName>,
    /// True to refuse the request if the volume exists.
    pub only_new: bool,
    /// True to check the request, and change nothing.
    pub dry_run: bool,
}

/// Use of a volume in a guest.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MountsView {
    /// Paths at which it is mounted; `null` if the guest has the volume, and no agent that tells.
    pub mounts: Option<Vec<String>>,
}

/// A replica, as nodes know it now.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ReplicaView {
    /// Its node.
    pub node: NodeId,
    /// Its state.
    pub state: Replica,
    /// Time for which it has lacked writes, at most; `null` without a complete point, or if no node that knows answers.
    pub age_ms: Option<u64>,
    /// Bytes that it lacks, at most; `null` if that is unknown.
    pub bytes_at_risk: Option<u64>,
    /// Bytes of the point in progress that are done.
    pub bytes_done: u64,
    /// Bytes of that point that are known to be needed; 0 without one.
    pub bytes_total: u64,
    /// Reason why it makes no progress.
    pub delay: Option<String>,
    /// Number of the VM's snapshots that it is known to lack.
    #[serde(default)]
    pub lacking_snapshots: usize,
    /// State of the replica of a VM with an RPO of zero. While one replica is in sync, the others have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sync: Option<SyncView>,
}

/// State of the replica of a VM with an RPO of zero.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SyncView {
    /// The state.
    pub state: SyncState,
    /// Microseconds that a flush waits for a replica that is in sync; `null` if that is unknown.
    pub wait_us: Option<u64>,
    /// Time for which no replica has been in sync; `null` if this one is.
    pub degraded_ms: Option<u64>,
    /// Reason why the VM is degraded, if that is known.
    pub reason: Option<String>,
}

/// Relation of a replica to the flushes of its VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SyncState {
    /// It has every flushed write, and flushes wait for it.
    InSync,
    /// It gets each write, but still lacks earlier ones.
    CatchingUp,
    /// The VM goes on without it.
    Degraded,
    /// A state that only a newer release knows.
    #[serde(other)]
    Unknown,
}

/// Request to continue a VM or volume from one of its replicas.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct FailOver {
    /// Node of the replica. Without a value, that of the newest one with room.
    pub to: Option<NodeId>,
    /// True to confirm that no guest runs on the present host. Without it, the request changes nothing, and returns what
    /// it would do.
    pub is_confirmed: bool,
}

/// A failover.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FailoverView {
    /// Node that had the VM or volume; `null` if it was removed.
    pub from: Option<NodeId>,
    /// True if that node answers.
    pub from_answers: bool,
    /// Node of the replica.
    pub to: NodeId,
    /// Instant of the replica's point. Later writes are lost.
    pub point_at: UnixMs,
    /// True if nothing was written after that instant.
    pub is_current: bool,
    /// True if the guest certainly does not execute on that node, because its lease has ended.
    #[serde(default)]
    pub is_fenced: bool,
    /// Snapshots that the replica lacks. They come back if the old node does.
    #[serde(default)]
    pub lacking_snapshots: Vec<SnapshotName>,
    /// True if the saved memory of a suspended guest is lost.
    #[serde(default)]
    pub loses_memory: bool,
    /// True if the replica has every write that the guest has flushed, also after `point_at`.
    #[serde(default)]
    pub is_in_sync: bool,
}

impl VolumeView {
    /// Describes a volume that has no VM, node or copy.
    pub fn new(id: DiskId, definition: &VolumeDefinition, created_at: UnixMs) -> Self {
        let name = definition.name.clone();
        let serial = definition.name.clone();
        let size_mib = definition.size.0;
        let replicas = definition.replicas;
        let state = VolumeState::Detached;
        let pool = super::DiskPoolView {
            name: definition.pool.clone(),
            ..Default::default()
        };
        Self {
            name,
            id,
            serial,
            size_mib,
            replicas,
            state,
            vm: None,
            node: None,
            copies: Vec::new(),
            created_at,
            pool,
        }
    }

    /// Returns its definition.
    pub fn definition(&self) -> VolumeDefinition {
        let mut definition = VolumeDefinition::new(self.name.clone(), Mebibytes(self.size_mib));
        definition.replicas = self.replicas;
        definition.pool = self.pool.name.clone();
        definition
    }
}

impl std::fmt::Display for VolumeState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(match self {
            Self::Detached => "detached",
            Self::Attaching => "attaching",
            Self::Moving => "moving",
            Self::Attached => "attached",
            Self::Detaching => "detaching",
            Self::Lost => "lost",
            Self::Unknown => "unknown",
        })
    }
}

impl From<(NodeId, Replica)> for CopyView {
    fn from((node, state): (NodeId, Replica)) -> Self {
        Self { node, state }
    }
}

impl SyncView {
    /// Describes a state without details.
    pub fn new(state: SyncState) -> Self {
        Self {
            state,
            wait_us: None,
            degraded_ms: None,
            reason: None,
        }
    }
}

impl ReplicaView {
    /// Records that the replica has every flushed write.
    #[doc(hidden)]
    pub fn set_in_sync(&mut self, sync: SyncView) {
        self.age_ms = Some(0);
        self.bytes_at_risk = Some(0);
        self.sync = Some(sync);
    }

    /// Describes a replica of which only the state is known.
    pub fn new(node: NodeId, state: Replica) -> Self {
        Self {
            node,
            state,
            age_ms: None,
            bytes_at_risk: None,
            bytes_done: 0,
            bytes_total: 0,
            delay: None,
            lacking_snapshots: 0,
            sync: None,
        }
    }
}

impl FailoverView {
    /// Describes a failover from a node that does not answer, to a replica that may lack writes.
    pub fn new(from: Option<NodeId>, to: NodeId, point_at: UnixMs) -> Self {
        Self {
            from,
            from_answers: false,
            to,
            point_at,
            is_current: false,
            is_fenced: false,
            lacking_snapshots: Vec::new(),
            loses_memory: false,
            is_in_sync: false,
        }
    }
}

impl MountsView {
    /// Checks that the guest of a VM is known not to have a volume mounted.
    ///
    /// # Errors
    /// When it has, or may have.
    pub fn check_unmounted(&self, vm: &VmName, volume: &VolumeName) -> Result<(), crate::Fault> {
        let problem = match &self.mounts {
            Some(paths) if paths.is_empty() => return Ok(()),
            Some(paths) => format!("has volume {volume} mounted at {}", paths.join(", ")),
            None => format!("may have volume {volume} mounted: no guest agent answers"),
        };
        let kind = crate::FaultKind::Conflict;
        let message = format!("the guest of VM {vm} {problem}");
        let mut fault = crate::Fault::with_code(kind, crate::ErrorCode::InUse, message);
        let next_step = "unmount it or stop the VM; --force detaches it in any case";
        fault.next_step = Some(next_step.to_owned());
        Err(fault)
    }
}
