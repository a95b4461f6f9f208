//! Image caches of nodes, and verification of the copies in them.

use blixard_core::{BlobHash, ImageId, ImageName, NodeId, UnixMs};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Image cache of a node.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct NodeCacheView {
    /// The node.
    pub node: NodeId,
    /// Reason why the node could not be queried; `null` if it responded. If there is a reason, the other fields are
    /// empty.
    pub silent: Option<String>,
    /// Disk space that images use on the node, in bytes, including running transfers.
    pub used_bytes: u64,
    /// Limit of that space in bytes (`cache.max`); `null` if only the disk limits it.
    pub max_bytes: Option<u64>,
    /// Complete images on the node. The first ones are evicted first.
    pub images: Vec<CachedView>,
}

/// Complete image on a node.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct CachedView {
    /// Name of the image.
    pub image: ImageName,
    /// Id of the image.
    pub image_id: ImageId,
    /// Length of all parts in bytes.
    pub bytes: u64,
    /// Time at which a vm on the node last needed the image, or at which the image arrived there.
    pub used_at: UnixMs,
    /// True if the image is pinned, so that it is never evicted.
    pub pinned: bool,
    /// Position in the order of eviction, counted from 1; `null` if the image may not be evicted.
    pub goes: Option<usize>,
    /// Reason why the image may not be evicted.
    pub stays: Option<String>,
}

/// Copy of an image that a node is to make before a vm needs it.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct PrefetchView {
    /// Node that is to fetch the image.
    pub node: NodeId,
    /// Reason for the copy.
    pub reason: String,
    /// True if the node has no space for the copy. The cluster waits for an hour before it asks the node again.
    pub refused: bool,
}

/// Result of removing image data that nothing references.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct CollectedView {
    /// The node.
    pub node: NodeId,
    /// Space that was freed, in bytes.
    pub freed_bytes: u64,
    /// Space that images still use, in bytes.
    pub used_bytes: u64,
}

/// State of a verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum VerifiedState {
    /// The copy is being read.
    Running,
    /// All bytes match their checksums.
    Sound,
    /// Some bytes do not match their checksums. The node no longer counts as a holder of the image.
    Damaged,
    /// The copy could not be read.
    Failed,
}

/// Progress of the verification of an image copy, or result of the last one.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct VerificationView {
    /// Name of the image.
    pub image: ImageName,
    /// The node.
    pub node: NodeId,
    /// State of the verification.
    pub state: VerifiedState,
    /// Number of bytes that were read.
    pub bytes_done: u64,
    /// Length of the image in bytes.
    pub bytes_total: u64,
    /// Hashes of the damaged parts.
    pub damaged: Vec<BlobHash>,
    /// True if the damaged parts are fetched again from another node. If a damaged copy is not fetched again, no other
    /// node has the image.
    pub refetched: bool,
    /// Reason why the copy could not be read.
    pub failure: Option<String>,
}
