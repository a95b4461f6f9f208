//! Recovery of a cluster that lost its majority.

use blixard_core::{ImageName, NodeId, UnixMs, VmName};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Plan and consequences of a recovery.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct RecoveryView {
    /// Node that continues as the only voter until others have caught up with it. Of the nodes that respond, it has the
    /// most up-to-date log.
    pub node: NodeId,
    /// Nodes that respond.
    pub survivors: Vec<NodeId>,
    /// Nodes that are given up.
    pub lost: Vec<LostNodeView>,
    /// Members that do not respond but are not given up. They return when they run again.
    pub away: Vec<NodeId>,
    /// Images whose only copies are on the nodes that are given up.
    pub lost_images: Vec<ImageName>,
    /// Last log index that remains.
    pub last_index: u64,
    /// Time of the last change that remains; `null` if unknown.
    pub last_change: Option<UnixMs>,
    /// True if acknowledged changes after that one may be lost.
    pub may_lose_changes: bool,
}

/// Node that is given up.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct LostNodeView {
    /// Number of the node.
    pub id: NodeId,
    /// Vms on the node, whose disks are lost.
    pub vms: Vec<VmName>,
}

/// Request to recover the cluster without the lost nodes.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct RecoverCluster {
    /// Nodes that are destroyed or switched off for good.
    pub lost: Vec<NodeId>,
}
