//! Documents, their keys and their tickets.

use blixard_core::{
    BlobHash, ConfigSource, DocumentKey, DocumentName, EndpointId, NodeId, ShareId, UnixMs,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A document of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct DocumentView {
    /// Name of the document.
    pub name: DocumentName,
    /// Number of keys, as the queried node knows it.
    pub keys: usize,
    /// Length of all values in bytes.
    pub bytes: u64,
    /// Connection to the cluster that the document comes from; `null` for a document of this cluster.
    #[serde(default)]
    pub origin: Option<OriginView>,
}

/// Connection to the cluster that a document comes from, as the queried node sees it.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct OriginView {
    /// True if this cluster may write the document as well.
    pub write: bool,
    /// Time at which a node of that cluster last responded; `null` if none has since the queried node started.
    pub met_at: Option<UnixMs>,
    /// Reason why no node of that cluster is reachable, or why a part of the document is missing here.
    pub failure: Option<String>,
}

/// Request to create a ticket for a document.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CreateDocumentShare {
    /// True if the ticket allows writing as well as reading.
    pub write: bool,
    /// Lifetime in milliseconds. Without a value, the ticket is valid until it is revoked.
    #[serde(default)]
    #[schemars(range(min = 1))]
    pub ttl_ms: Option<u64>,
}

/// A new ticket for a document. Only this response contains the ticket, because the nodes keep only the hash of its
/// secret.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct CreatedDocumentShare {
    /// Ticket for `blixard doc join`.
    pub ticket: String,
    /// Properties of the ticket, which the nodes keep.
    pub share: DocumentShareView,
}

/// Ticket with which other clusters can follow a document.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct DocumentShareView {
    /// Id of the ticket.
    pub id: ShareId,
    /// True if the ticket allows writing.
    pub write: bool,
    /// True if the ticket has expired.
    pub expired: bool,
    /// Time of creation.
    pub created_at: UnixMs,
    /// Time at which the ticket expires; `null` if it is valid until it is revoked.
    pub expires_at: Option<UnixMs>,
}

/// Request to follow a document of another cluster.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoinDocument {
    /// Ticket that `blixard doc share` printed in the other cluster.
    pub ticket: String,
}

/// Last write of a node to a key of a document.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct EntryView {
    /// Key that was written.
    pub key: DocumentKey,
    /// Length of the value in bytes; 0 for a deleted key.
    pub bytes: u64,
    /// BLAKE3 hash of the value.
    pub hash: BlobHash,
    /// Time of the write, by the clock of the node that wrote.
    pub written_at: UnixMs,
    /// Public key of the node that wrote and signed the entry.
    pub written_by: EndpointId,
    /// Number of that node; `null` if it is no longer a member.
    pub node: Option<NodeId>,
    /// True if this write deleted the key.
    pub deleted: bool,
    /// True if this is the current value, because no node wrote the key later.
    pub latest: bool,
    /// True if the queried node has the value.
    pub here: bool,
}

/// File of a vm with the value of a document's key.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct ConfigFileView {
    /// Path of the file in the guest, and the document and key of its value.
    pub source: ConfigSource,
    /// True if the value has changed since the vm was created, or the key was deleted; `null` if this was not checked.
    pub changed: Option<bool>,
}
