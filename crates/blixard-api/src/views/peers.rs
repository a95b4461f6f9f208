//! Connections of a node to the others, and their quality as sources of images.

use blixard_core::{EndpointId, NodeId, UnixMs};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use blixard_transport::PathKind;

/// Another node, as the queried node sees it. Failures and received content are counted since the queried node's
/// process started.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct PeerView {
    /// Number of the node.
    pub node: NodeId,
    /// Public key of the node.
    pub endpoint_id: EndpointId,
    /// Site of the node, from its label `site`.
    pub site: Option<String>,
    /// Score as a source of images, from 0 to 100. A failure lowers it a little, and content that does not match its
    /// hash lowers it by most of the range. It recovers with time. Below 50, the node is used only for content that no
    /// other node has.
    #[schemars(range(max = 100))]
    pub score: u32,
    /// Reason for the last failure as a source.
    pub reason: Option<String>,
    /// Number of failures as a source.
    pub failures: u64,
    /// Number of times that the content it sent did not match its hash.
    pub lies: u64,
    /// Verified content of images that was received from the node, in bytes.
    pub content_bytes: u64,
    /// Kind of the network path to the node.
    pub path: PathKind,
    /// Nodes that forward the packets, in order, if the path leads through other nodes.
    pub via: Vec<NodeId>,
    /// Time at which the path became of this kind, accurate to a few seconds.
    pub path_since: Option<UnixMs>,
    /// Reason why there is no better path; `null` if the path is direct.
    pub path_reason: Option<String>,
    /// Number of lost packets per thousand sent to the node in the last one to two minutes; `null` if too few were
    /// sent.
    #[schemars(range(max = 1000))]
    pub lost_permille: Option<u32>,
    /// Bytes sent to the node per second, over the last one to two minutes.
    pub sent_bytes_per_s: u64,
    /// Bytes received from the node per second, over the last one to two minutes.
    pub received_bytes_per_s: u64,
    /// Shortest round trip of the open connections, in microseconds.
    pub round_trip_us: Option<u64>,
    /// Bytes sent to the node over the open connections, for all purposes.
    pub sent_bytes: u64,
    /// Bytes received from the node over the open connections.
    pub received_bytes: u64,
}
