//! Catalogs of published images.

use blixard_core::{DocumentName, ImageId, ImageKind, ImageName, Manifest, UnixMs};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::OriginView;

/// Images that a cluster publishes.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct CatalogView {
    /// Name of the catalog in this cluster. The cluster's own catalog is `catalog`.
    pub name: DocumentName,
    /// Connection to the cluster that publishes the catalog; `null` for this cluster's own catalog.
    pub origin: Option<OriginView>,
    /// Images of the catalog, ordered by name.
    pub images: Vec<PublishedView>,
}

/// A published image.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct PublishedView {
    /// Name of the image in the catalog.
    pub name: ImageName,
    /// Hash of the image's manifest.
    pub id: ImageId,
    /// Kind of the image.
    pub kind: ImageKind,
    /// Length of all parts in bytes.
    pub bytes: u64,
    /// Parts of the image.
    pub manifest: Manifest,
    /// Note by the publisher.
    pub note: Option<String>,
    /// Time of publication, by the clock of the node that published the image.
    pub published_at: UnixMs,
    /// Name of the image in this cluster; `null` if this cluster does not have it.
    pub here_as: Option<ImageName>,
    /// True while the queried node pulls the image.
    pub coming: bool,
}

/// Request to publish an image.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PublishImage {
    /// Note about the image.
    #[serde(default)]
    #[schemars(length(max = 1000))]
    pub note: Option<String>,
}

/// Request to the queried node to pull an image of a catalog, or to report the progress of the pull.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PullImage {
    /// Name of the image in this cluster. Without a value, it keeps its name in the catalog.
    #[serde(default)]
    pub name: Option<ImageName>,
    /// True if this is a repeated request. If the pull has failed since the first one, the response has the reason, and
    /// no new pull begins.
    #[serde(default)]
    pub again: bool,
}

/// Progress of a pull.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct PullView {
    /// Id of the image.
    pub image: ImageId,
    /// True if the image is part of this cluster.
    pub here: bool,
    /// Bytes of the image that are on the queried node and verified.
    pub bytes_done: u64,
    /// Length of the image in bytes; 0 until its transfer begins.
    pub bytes_total: u64,
    /// Number of nodes of the other cluster that send content.
    pub sources: usize,
    /// Reason why the last try failed. The node tries again.
    pub failure: Option<String>,
}
