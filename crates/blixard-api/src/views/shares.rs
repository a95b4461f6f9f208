//! Files that nodes share with the holders of tickets.

use blixard_core::{BlobHash, NodeId, ShareId, UnixMs};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Request to share files. Before it, the client uploads two blobs to the same node: the content of all files, and then
/// the listing that names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CreateShare {
    /// Hash of the listing, which is an uploaded blob.
    pub listing: BlobHash,
    /// Lifetime in milliseconds. Without a value, the share lasts until it is stopped.
    #[serde(default)]
    #[schemars(range(min = 1))]
    pub ttl_ms: Option<u64>,
}

/// A new share. Only this response contains the ticket, because the node keeps only its hash.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct CreatedShare {
    /// Ticket for `blixard fetch`.
    pub ticket: String,
    /// Properties of the share.
    pub share: ShareView,
}

/// State of a share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShareState {
    /// Holders of the ticket can fetch the files.
    Ready,
    /// The share has expired.
    Expired,
    /// The node no longer has the content.
    Lost,
}

/// Files that a node shares under one ticket.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct ShareView {
    /// Id of the share.
    pub id: ShareId,
    /// State of the share.
    pub state: ShareState,
    /// Name of the file or folder.
    pub name: String,
    /// True if it is a folder.
    pub is_folder: bool,
    /// Number of files.
    pub files: usize,
    /// Length of all files in bytes.
    pub bytes: u64,
    /// Time of creation.
    pub created_at: UnixMs,
    /// Time at which the share expires; `null` if it lasts until it is stopped.
    pub expires_at: Option<UnixMs>,
}

/// Shares of a node.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct NodeSharesView {
    /// The node.
    pub node: NodeId,
    /// Reason why the node could not be queried; `null` if it responded.
    pub silent: Option<String>,
    /// Shares of the node, oldest first.
    pub shares: Vec<ShareView>,
}
