//! Export of a blob's content, which is verified while it is read.

use std::io;

use blixard_core::{BlobHash, Part};
use bytes::Bytes;
use futures::Stream;
use iroh_blobs::protocol::ChunkRanges;

use super::store::Reading;
use super::{BlobError, Images};

/// Reason why a blob cannot be exported.
pub(crate) type ExportError = BlobError;

/// Bytes read at once: large compared with the cost of a step, small compared with memory.
const STEP_BYTES: usize = 256 << 10;

impl Images {
    /// Returns the content of a complete blob, in order. Each item is checked against the hash before it is returned.
    /// An error ends the stream, and the items before it are only the beginning of the blob.
    ///
    /// # Errors
    /// When the blob is not completely on this node.
    pub fn export(
        &self,
        hash: BlobHash,
    ) -> Result<impl Stream<Item = io::Result<Bytes>> + Send + 'static, ExportError> {
        let Some(bytes) = self.complete_bytes(hash) else {
            return Err(BlobError::NotWhole(hash));
        };
        let reading = Reading::new(
            &self.inner.store,
            Part { hash, bytes },
            ChunkRanges::all(),
            false,
        );
        Ok(futures::stream::try_unfold(
            reading,
            |mut reading| async move {
                let step = reading.next(STEP_BYTES).await?;
                Ok(step.map(|step| (Bytes::from(step.bytes), reading)))
            },
        ))
    }
}
