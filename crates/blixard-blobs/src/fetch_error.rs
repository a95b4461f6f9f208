//! Reasons why an image cannot be fetched.

use blixard_core::{BlobHash, EndpointId, Part};

use super::holders::SourceFailure;
use super::{BlobError, NoRoom, NoSpace};

/// Maximum length of an image part in bytes: the longest file that ext4 supports. Free disk space alone is no limit,
/// because zeros take no space and a manifest could promise any number of them.
pub(super) const PART_BYTES_MAX: u64 = 16 << 40;

/// Reason why an image could not be fetched. Verified content stays, and the next fetch continues from there.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// No node is known that has the image.
    #[error("no node is known that has the image")]
    NoSource,
    /// No source delivered the missing content.
    #[error("no source delivers the image: {}", reasons(.0))]
    AllSourcesFailed(Vec<(EndpointId, SourceFailure)>),
    /// The blob has another length than the manifest says.
    #[error(
        "the manifest says that blob {hash} has {expected_bytes} bytes, but it has {bytes}: import the image again"
    )]
    WrongSize {
        /// Hash of the blob.
        hash: BlobHash,
        /// Length according to the manifest.
        expected_bytes: u64,
        /// Actual length.
        bytes: u64,
    },
    /// The manifest names a part without content.
    #[error(
        "the manifest says that blob {0} is empty, which is not allowed: import the image again"
    )]
    EmptyPart(BlobHash),
    /// The manifest names a part longer than `PART_BYTES_MAX`.
    #[error("the manifest says that blob {} has {} bytes, more than the limit of {PART_BYTES_MAX}", .0.hash, .0.bytes)]
    LongPart(Part),
    /// The disk has too little free space.
    #[error(transparent)]
    NoSpace(#[from] NoSpace),
    /// Images would exceed their limit of disk space.
    #[error(transparent)]
    NoRoom(#[from] NoRoom),
    /// A part that was fetched earlier is damaged.
    #[error("{0}")]
    Damaged(BlobError),
    /// The store failed, or a task of the fetch panicked.
    #[error("{0}")]
    Storage(String),
}

fn reasons(failed: &[(EndpointId, SourceFailure)]) -> String {
    failed
        .iter()
        .map(|(source, failure)| format!("{}: {}", source.short(), failure.reason))
        .collect::<Vec<_>>()
        .join("; ")
}

impl From<BlobError> for FetchError {
    fn from(error: BlobError) -> Self {
        match error {
            BlobError::Damaged { .. } => Self::Damaged(error),
            BlobError::NotWhole(_) | BlobError::Storage(_) => Self::Storage(error.to_string()),
        }
    }
}
