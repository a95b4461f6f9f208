//! Records of migrations, cordons and suspended guests, from feature level 3 on. `migration/plan/` has the decisions.
//!
//! ```text
//!                       live: Commit
//!          +-------------------------------------------------------+
//!   Begin  |       ShutDown            Stopped           Commit    v       Arrived
//! -------> copying --------> stopping ---------> stopped --------> committed --------> (nothing)
//! ```
//!
//! The new node drives a migration. `Cancel` ends a migration that is not committed. If `Cancel` and `Commit` race, the
//! first in the Raft log wins. So a guest that has been paused for a migration continues only when its node has applied
//! one of the two.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::host::Hypervisor;
use crate::vm::{Placement, VmName};
use crate::{DiskId, NodeId, PointId, State, UnixMs, VmId};

/// Migrations, and what they depend on.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Migrations {
    /// Migrations in progress.
    pub active: BTreeMap<VmId, Migration>,
    /// Last migration of each VM that has ended.
    pub ended: BTreeMap<VmId, EndedMigration>,
    /// Files that migrations have left on old nodes, by the id of the migration.
    pub departures: BTreeMap<PointId, Departure>,
    /// VMs whose next start continues a saved guest, each with the run of that guest.
    pub suspended: BTreeMap<VmId, u64>,
    /// Nodes that get no more VMs and replicas.
    pub cordons: BTreeMap<NodeId, Cordon>,
    /// Hypervisors of the nodes that have reported one.
    pub hypervisors: BTreeMap<NodeId, Hypervisor>,
}

/// Migration of a VM to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Migration {
    /// Random id, which is also that of the promotion of its disks.
    pub id: PointId,
    /// Placement that it ends.
    pub from: Placement,
    /// The new node.
    pub to: NodeId,
    /// True if the guest continues with its memory.
    pub is_live: bool,
    /// Its stage.
    pub stage: MigrationStage,
}

/// Stage of a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum MigrationStage {
    /// The new node copies the disks, and then the memory of a live migration.
    Copying,
    /// The old node shuts the guest down.
    Stopping,
    /// No guest runs, and the old node starts none.
    Stopped,
    /// The VM is placed on the new node, which takes it over.
    Committed,
}

/// Result of a move.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
#[schemars(rename = "EndedMove")]
pub struct EndedMigration {
    /// Id of the move.
    pub id: PointId,
    /// The old node.
    pub from: NodeId,
    /// The new node.
    pub to: NodeId,
    /// Time for which a live move has paused the guest, if it was measured.
    pub pause_ms: Option<u64>,
    /// Reason why it was cancelled.
    pub failure: Option<String>,
}

/// Files of a VM on the node that it has left. That node turns them into a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Departure {
    /// The VM, which may have been deleted since.
    pub vm: VmId,
    /// Its old placement.
    pub at: Placement,
    /// The disks that have moved.
    pub disks: Vec<DiskId>,
    /// Mark and time of the last point of these disks, which both nodes have. `None` for a VM without disks.
    pub point: Option<(PointId, UnixMs)>,
}

/// Node that gets no more VMs and replicas.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Cordon {
    /// Present if the leader also moves everything away.
    pub drain: Option<Drain>,
}

/// Request to empty a node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Drain {
    /// True if guests that cannot move live are shut down for their migration.
    pub allows_cold: bool,
    /// Number of cancelled migrations of each VM, and the last reason.
    pub failures: BTreeMap<VmId, (u8, String)>,
    /// New nodes of the volumes that no VM has.
    pub volumes: BTreeMap<DiskId, NodeId>,
}

/// Request, decision or report about migrations.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum MigrationChange {
    /// Begins a migration, and reserves room on its new node.
    Begin(VmId, Migration),
    /// Takes the migration with this id one step further.
    Step(VmId, PointId, MigrationStep),
    /// Reports that the old node of this migration has turned its files into a replica.
    Vacated(PointId),
    /// Saves the memory of a running guest, and ends it.
    Suspend(VmId),
    /// Reports why the guest of this run could not be saved. The VM should run again.
    NotSuspended(VmId, u64, String),
    /// Keeps new VMs and replicas off a node, and ends its drain.
    Cordon(NodeId),
    /// Cordons a node, and has the leader empty it. True allows cold migrations.
    Drain(NodeId, bool),
    /// Ends the cordon of a node.
    Uncordon(NodeId),
    /// Chooses the new node for a volume of a node that is being drained.
    SendVolume(DiskId, NodeId),
    /// Reports the hypervisor of a node.
    ReportHypervisor(NodeId, Hypervisor),
}

/// Step of a migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum MigrationStep {
    /// Ends a migration that is not committed, for this reason.
    Cancel(String),
    /// The new node of a cold migration lacks only the last writes.
    ShutDown,
    /// The guest on the old node has ended.
    Stopped,
    /// Places the VM on the new node, which has all that the guest has written.
    Commit {
        /// The disks that it has.
        disks: Vec<DiskId>,
        /// Mark and instant of their point.
        point: Option<(PointId, UnixMs)>,
    },
    /// The new node has taken the VM over, after a pause of this many milliseconds.
    Arrived(Option<u64>),
}

/// Event about a migration, a cordon or a suspended guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MigrationEvent {
    /// Node on which it happened.
    pub node: NodeId,
    /// VM that it is about.
    pub vm: Option<VmName>,
    /// Its kind.
    pub what: MigrationEventKind,
}

/// Kind of a [`MigrationEvent`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum MigrationEventKind {
    /// A migration to this node has begun. True for a live one.
    Began(NodeId, bool),
    /// A VM has come from this node, after a pause of this many milliseconds.
    Moved(NodeId, Option<u64>),
    /// A migration was cancelled, for this reason.
    Cancelled(String),
    /// A guest is to be saved.
    Suspending,
    /// A guest could not be saved, for this reason.
    NotSuspended(String),
    /// A node gets no more VMs.
    Cordoned,
    /// A node is being emptied.
    Draining,
    /// A node gets VMs again.
    Uncordoned,
}

impl Migration {
    /// Describes a new migration.
    pub fn new(id: PointId, from: Placement, to: NodeId, is_live: bool) -> Self {
        Self {
            id,
            from,
            to,
            is_live,
            stage: MigrationStage::Copying,
        }
    }

    /// Returns true once the VM is placed on the new node.
    pub fn is_committed(&self) -> bool {
        self.stage == MigrationStage::Committed
    }
}

impl Migrations {
    /// Returns the migrations that are not committed. The new node of each has reserved resources for the VM.
    pub(crate) fn arrivals(&self) -> impl Iterator<Item = (VmId, &Migration)> {
        self.active
            .iter()
            .filter(|(_, migration)| !migration.is_committed())
            .map(|(vm, migration)| (*vm, migration))
    }

    /// Returns the drain of a node.
    pub fn drain_of(&self, node: NodeId) -> Option<&Drain> {
        self.cordons.get(&node)?.drain.as_ref()
    }

    pub(super) fn drain_mut(&mut self, node: NodeId) -> Option<&mut Drain> {
        self.cordons.get_mut(&node)?.drain.as_mut()
    }
}

impl MigrationEvent {
    pub(crate) fn name(&self) -> &'static str {
        match self.what {
            MigrationEventKind::Began(..) => "move begun",
            MigrationEventKind::Moved(..) => "vm moved",
            MigrationEventKind::Cancelled(_) => "move cancelled",
            MigrationEventKind::Suspending => "suspend ordered",
            MigrationEventKind::NotSuspended(_) => "suspend failed",
            MigrationEventKind::Cordoned => "node cordoned",
            MigrationEventKind::Draining => "drain begun",
            MigrationEventKind::Uncordoned => "node uncordoned",
        }
    }
}

impl State {
    /// Returns the migration of a VM, if it has this id.
    pub fn migration(&self, vm: VmId, id: PointId) -> Option<Migration> {
        self.moves
            .active
            .get(&vm)
            .copied()
            .filter(|migration| migration.id == id)
    }
}
