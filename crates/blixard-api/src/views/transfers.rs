//! Transfers of images between nodes, and their rate limits.

use std::collections::BTreeMap;

use blixard_core::{EndpointId, ImageId, ImageName, NodeId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use blixard_core::limits::BYTES_PER_S_MIN;

/// Transfer of an image to a node.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct TransferView {
    /// Bytes that are on the node and verified.
    pub bytes_done: u64,
    /// Total number of bytes.
    pub bytes_total: u64,
    /// Number of nodes that are sending content.
    pub sources: usize,
    /// Reason why the last try failed, while the transfer waits for the next one.
    pub failure: Option<String>,
}

/// Rate limits of a node for image content.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct LimitsView {
    /// The node.
    pub node: NodeId,
    /// Limit for everything that the node sends, in bytes per second; `null` without a limit.
    pub up_bytes_per_s: Option<u64>,
    /// Limit for everything that the node receives, in bytes per second; `null` without a limit.
    pub down_bytes_per_s: Option<u64>,
    /// Limits for single peers, which apply in addition.
    pub peers: Vec<PeerLimitsView>,
}

/// Rate limits of a node for image content that it exchanges with one peer.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct PeerLimitsView {
    /// Number of the peer; `null` if it is no longer a member.
    pub peer: Option<NodeId>,
    /// Public key of the peer.
    pub endpoint_id: EndpointId,
    /// Limit for sending to the peer, in bytes per second; `null` without a limit.
    pub up_bytes_per_s: Option<u64>,
    /// Limit for receiving from the peer, in bytes per second; `null` without a limit.
    pub down_bytes_per_s: Option<u64>,
}

/// Request to set rate limits of a node for image content. A direction without a value is no longer limited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetLimits {
    /// Peer that the limits apply to. Without a value, they apply to all peers together.
    #[serde(default)]
    pub peer: Option<NodeId>,
    /// Limit for sending, in bytes per second.
    #[serde(default)]
    #[schemars(range(min = BYTES_PER_S_MIN))]
    pub up_bytes_per_s: Option<u64>,
    /// Limit for receiving, in bytes per second.
    #[serde(default)]
    #[schemars(range(min = BYTES_PER_S_MIN))]
    pub down_bytes_per_s: Option<u64>,
}

/// Transfers to one node.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct NodeTransfersView {
    /// The node.
    pub node: NodeId,
    /// Reason why the node could not be queried; `null` if it responded. If there is a reason, the other fields are
    /// empty.
    pub silent: Option<String>,
    /// Transfers to the node, in the order in which they run.
    pub transfers: Vec<QueuedView>,
    /// Statistics of the node since its process started.
    pub stats: TransferStatsView,
}

/// State of a transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum QueuedState {
    /// The transfer waits for its turn.
    Queued,
    /// The transfer is running.
    Running,
    /// The transfer waits until it is resumed.
    Paused,
    /// The transfer failed.
    Failed,
}

/// Transfer in the queue of a node.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct QueuedView {
    /// Name of the image.
    pub image: ImageName,
    /// Id of the image.
    pub image_id: ImageId,
    /// Reason for the transfer, which is also its priority. From the highest to the lowest: `guest` if a running guest
    /// reads the image while it is fetched, `vm` if a vm waits for it, `operator` if a user requested it, `copy` if it
    /// is a redundant copy, `prefetch` if it is a copy ahead of need.
    pub priority: String,
    /// State of the transfer.
    pub state: QueuedState,
    /// Bytes that are on the node and verified.
    pub bytes_done: u64,
    /// Total number of bytes.
    pub bytes_total: u64,
    /// Bytes that this try found in other images on the node.
    pub bytes_reused: u64,
    /// Bytes that this try did not request because they are zeros.
    pub bytes_zero: u64,
    /// Rate in bytes per second; 0 if the transfer is not running.
    pub bytes_per_s: u64,
    /// Estimated remaining time in milliseconds at this rate; `null` if the transfer is not running.
    pub eta_ms: Option<u64>,
    /// Number of nodes that are sending content.
    pub sources: usize,
    /// Nodes that the image can be fetched from.
    pub holders: Vec<NodeId>,
    /// Number of failures in a row.
    pub failures: u32,
    /// Reason for the last failure; `null` if content has arrived since.
    pub failure: Option<String>,
    /// Class of that failure: `no_source`, `peer_gone`, `refused`, `hash_wrong`, `damaged`, `no_space`, `manifest`,
    /// `storage` or `deadline`.
    pub failure_class: Option<String>,
    /// Time in milliseconds until a failed transfer is tried again; `null` if no retry is planned.
    pub retry_in_ms: Option<u64>,
    /// Time in milliseconds until the transfer is given up if it is not complete by then; `null` without a deadline.
    pub deadline_in_ms: Option<u64>,
}

impl QueuedView {
    /// Returns the reason for the last failure in one line, which begins with the class of the failure.
    #[must_use]
    pub fn failed(&self) -> Option<String> {
        let reason = self.failure.clone()?;
        Some(match &self.failure_class {
            Some(class) => format!("{}: {reason}", class.replace('_', " ")),
            None => reason,
        })
    }
}

/// Statistics of a node's transfers since its process started.
#[derive(Debug, Clone, Default, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct TransferStatsView {
    /// Bytes of images received, by the priority of the transfer.
    pub fetched_bytes: BTreeMap<String, u64>,
    /// Bytes of images that did not have to be received, by source: `image` if another image on the node has them,
    /// `zeros` if they are zeros.
    pub reused_bytes: BTreeMap<String, u64>,
    /// Number of successful tries.
    pub done: u64,
    /// Number of failed tries, by class of the failure.
    pub failed: BTreeMap<String, u64>,
    /// Bytes exchanged with each other node.
    pub peers: Vec<PeerBytesView>,
}

/// Bytes of image content that a node exchanged with one peer.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct PeerBytesView {
    /// Number of the peer; `null` if it is no longer a member.
    pub peer: Option<NodeId>,
    /// Public key of the peer.
    pub endpoint_id: EndpointId,
    /// Bytes sent to the peer: content, and the hashes that prove it.
    pub sent_bytes: u64,
    /// Bytes of content received from the peer.
    pub received_bytes: u64,
}

/// Action on the transfer of an image to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TransferOrder {
    /// Fetch the image, even if neither a vm nor a copy needs it on the node.
    Fetch,
    /// Pause the transfer until it is resumed.
    Pause,
    /// Continue a paused transfer, or retry a failed one at once.
    Resume,
    /// Withdraw the user's request to fetch the image.
    Cancel,
}

impl TransferOrder {
    /// Returns the name of the action in URLs.
    pub fn word(self) -> &'static str {
        match self {
            Self::Fetch => "fetch",
            Self::Pause => "pause",
            Self::Resume => "resume",
            Self::Cancel => "cancel",
        }
    }
}
