//! Change of the leader, removal of nodes, and zones.

use blixard_core::NodeId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Request to transfer leadership.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct TransferLeader {
    /// Voter that is to lead. Without a value, it is the responding voter with the most up-to-date log.
    pub to: Option<NodeId>,
}

/// Request to remove a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct RemoveNode {
    /// Removes the node even if vms are placed on it, or if it holds the last copy of an image.
    #[serde(default)]
    pub force: bool,
}

/// Nodes that may fail together: those with the same label `zone`, or all without the label.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct ZoneView {
    /// Name of the zone; `null` for the nodes without the label.
    pub name: Option<String>,
    /// Number of nodes in the zone.
    pub nodes: usize,
    /// Number of voters in the zone.
    pub voters: usize,
    /// True if the cluster can still write after the loss of the whole zone; `null` without a leader.
    pub is_spare: Option<bool>,
}
