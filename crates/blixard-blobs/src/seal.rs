//! State of the blobs on this node: present in part, complete, or sealed.

use blixard_core::{BlobHash, Part};

use super::store::{Held, is_sealed};
use super::{BlobError, Images};
use blixard_runtime::tasks::blocking;

impl Images {
    pub(super) async fn is_sealed(&self, part: Part) -> bool {
        let path = self.inner.store.data_path(part.hash);
        tokio::fs::metadata(path)
            .await
            .is_ok_and(|meta| is_sealed(&meta, part.bytes))
    }

    /// Content of a blob that is present and verified.
    pub(super) fn present(&self, hash: BlobHash) -> Held {
        self.inner.store.held(hash)
    }

    /// Length of a blob, if it is completely on this node.
    pub(super) fn complete_bytes(&self, hash: BlobHash) -> Option<u64> {
        let held = self.present(hash);
        if held.is_whole() {
            Some(held.bytes)
        } else {
            None
        }
    }

    /// Seals a complete blob: flushes its content to disk, and then makes its file read-only, which marks it as sealed.
    pub(super) async fn seal(&self, hash: BlobHash) -> Result<(), BlobError> {
        let store = self.inner.store.clone();
        let sealed = blocking(move || store.seal(hash))
            .await
            .and_then(|sealed| sealed);
        sealed.map_err(|error| BlobError::Storage(format!("seal blob {}: {error}", hash.short())))
    }
}
