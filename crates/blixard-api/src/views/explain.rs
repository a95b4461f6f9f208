//! Explanation of the placement of a vm.

use blixard_core::{NodeId, VmName};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Placement of a vm, explained for each node.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct ExplainView {
    /// Name of the vm.
    pub vm: VmName,
    /// Node on which the vm is placed; `null` until it is placed.
    pub node: Option<NodeId>,
    /// Verdict of the scheduler for each node.
    pub verdicts: Vec<VerdictView>,
    /// Reason why it cannot leave its lost node.
    #[serde(default)]
    pub obstacle: Option<String>,
}

/// Verdict of the scheduler for one node.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct VerdictView {
    /// The node.
    pub node: NodeId,
    /// True if the vm is on the node or could be placed there.
    pub fits: bool,
    /// Rank among the nodes that could run the vm, counted from 1. It is 0 for the vm's own node, and `null` for a node
    /// that refuses.
    pub rank: Option<u32>,
    /// Category of the refusal, with the same text for all nodes that refuse for this reason.
    pub sort: Option<String>,
    /// Explanation of the verdict.
    pub text: String,
    /// True if the node's host cannot give the VM its virtual hardware.
    #[serde(default)]
    pub lacks_hardware: bool,
    /// True if only a change of the VM or of the node ends the refusal.
    #[serde(default)]
    pub is_lasting: bool,
}
