//! Events of the cluster.

use blixard_core::{ImageName, NodeId, UnixMs, VmName};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// An event in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct EventView {
    /// Sequence number. It rises by one with each event, and is the same on all nodes.
    pub number: u64,
    /// Time of the event.
    pub at: UnixMs,
    /// Kind of the event in two words, such as `vm started` or `node lost`.
    pub kind: String,
    /// Vm that the event is about, by its name at that time.
    pub vm: Option<VmName>,
    /// Image that the event is about.
    pub image: Option<ImageName>,
    /// Node that the event is about, or on which it happened.
    pub node: Option<NodeId>,
    /// Name of the client that caused the event, or the node that decided or noticed it, such as `node 2`.
    pub by: String,
    /// Description of the event in a sentence.
    pub text: String,
}

/// Selects events.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EventFilter {
    /// Only events about this vm.
    pub vm: Option<VmName>,
    /// Only events about this node.
    pub node: Option<NodeId>,
}
