//! Moves of VMs, cordons and drains.

use blixard_core::{EndedMigration, MigrationMode, NodeId, PlannedMigration, PointId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Request to move a VM to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Migrate {
    /// The new node. Without a value, the best one that has to copy the least.
    pub to: Option<NodeId>,
    /// True to shut a running guest down, and to boot it on the new node.
    pub is_cold: bool,
    /// True to check the request, and change nothing.
    pub dry_run: bool,
}

/// A move that has begun, or would.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
#[schemars(rename = "MovePlan")]
pub struct MigrationPlan {
    /// Its id; `null` in a dry run.
    pub id: Option<PointId>,
    /// The old node.
    pub from: NodeId,
    /// The new node.
    pub to: NodeId,
    /// Way in which the VM moves.
    pub mode: MigrationMode,
    /// Size of the disks of which the new node has no replica. Only what the guest has written is copied.
    pub disk_mib: u64,
    /// Expected pause of a live move, for a guest that is not busy.
    pub expected_pause_ms: Option<u64>,
    /// Consequences for connections and ports, for people.
    pub notes: Vec<String>,
}

/// Moves of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
#[schemars(rename = "MoveView")]
pub struct MigrationView {
    /// Id of the move in progress.
    pub active: Option<PointId>,
    /// Its progress; `null` also if its new node does not answer.
    pub progress: Option<MigrationProgress>,
    /// The last move that has ended.
    pub ended: Option<EndedMigration>,
    /// True while the old node of that move still has the VM's folder.
    pub is_vacating: bool,
}

/// Progress of a move.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
#[schemars(rename = "MoveProgress")]
pub struct MigrationProgress {
    /// What the new node does.
    pub activity: MigrationActivity,
    /// Bytes of that work that are done.
    pub bytes_done: u64,
    /// Bytes of that work; 0 if they are not known.
    pub bytes_total: u64,
    /// Reason why the move may fail, or is late.
    pub warning: Option<String>,
}

/// Work of the new node of a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
#[schemars(rename = "MoveActivity")]
pub enum MigrationActivity {
    /// It fetches the image.
    Image,
    /// It copies disks and snapshots.
    #[default]
    Disks,
    /// It copies the memory.
    Memory,
    /// It waits for the guest to shut down.
    Shutdown,
    /// It takes the VM over.
    Switchover,
    /// Work that only a newer release knows.
    #[serde(other)]
    Unknown,
}

/// Request to cordon a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct PutCordon {
    /// True to also move everything away. False ends an earlier drain.
    pub drains: bool,
    /// True to let the drain shut down the guests that cannot move live.
    pub allows_cold: bool,
}

/// What is left on a node for a drain to move.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DrainView {
    /// True if the node is being drained.
    pub is_draining: bool,
    /// The moves, and what cannot move.
    pub moves: Vec<PlannedMigration>,
    /// The operation of the node's last drain; `null` below feature level 4.
    #[serde(default)]
    pub operation: Option<blixard_core::OperationId>,
}

/// A node that gets no more VMs and replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CordonView {
    /// The node.
    pub node: NodeId,
    /// True if the leader also moves everything away from it.
    pub is_draining: bool,
}

impl CordonView {
    /// Describes a cordon.
    pub fn new(node: NodeId, is_draining: bool) -> Self {
        Self { node, is_draining }
    }
}

impl MigrationPlan {
    /// Describes a move that has not begun.
    pub fn new(from: NodeId, to: NodeId, mode: MigrationMode) -> Self {
        Self {
            id: None,
            from,
            to,
            mode,
            disk_mib: 0,
            expected_pause_ms: None,
            notes: Vec::new(),
        }
    }
}
