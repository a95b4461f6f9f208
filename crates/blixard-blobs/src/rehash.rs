//! Verification of content on this node: every byte is read and checked against the hash.

use std::io;

use blixard_core::{BlobHash, Part};
use futures::StreamExt;
use nix::libc;

use super::{BlobError, Images};
use blixard_runtime::tasks::blocking;

impl Images {
    /// Reads a complete part and checks it against its hash. Calls `report` with the number of bytes of each step. A
    /// part that does not match counts as incomplete from then on, also after a restart, so that it is neither booted
    /// nor reported as held. Its intact content stays, and the next fetch of the image brings the rest.
    ///
    /// # Errors
    /// [`BlobError::Damaged`] when the part does not match, and other errors when it could not be read at all.
    pub(super) async fn rehash(&self, part: Part, report: impl Fn(u64)) -> Result<(), BlobError> {
        let hash = part.hash;
        let failed =
            |error: io::Error| BlobError::Storage(format!("read blob {}: {error}", hash.short()));
        let store = self.inner.store.clone();
        // Drop the blob from the page cache, so that the check reads the disk.
        blocking(move || store.forget_read(hash))
            .await
            .map_err(failed)?;

        let mut content = std::pin::pin!(self.export(hash)?);
        while let Some(bytes) = content.next().await {
            let error = match bytes {
                Ok(bytes) => {
                    report(bytes.len() as u64);
                    continue;
                }
                Err(error) if is_damage(&error) => error,
                Err(error) => return Err(failed(error)),
            };
            tracing::error!(blob = %hash, %error, "a blob on this disk is damaged");
            let store = self.inner.store.clone();
            blocking(move || store.doubt(part))
                .await
                .flatten()
                .map_err(failed)?;
            return Err(BlobError::Damaged {
                hash,
                path: self.inner.store.data_path(hash).display().to_string(),
            });
        }
        Ok(())
    }

    /// [Reads](Self::rehash) a part. Seals it again if it was thought damaged and is intact.
    ///
    /// # Errors
    /// As for [`Self::rehash`].
    pub async fn verify(&self, part: Part, report: impl Fn(u64)) -> Result<(), BlobError> {
        self.prove(part.hash).await?;
        self.rehash(part, report).await?;
        if self.is_sealed(part).await {
            Ok(())
        } else {
            self.seal(part.hash).await
        }
    }

    /// Reads content that was verified before the blob was found damaged, or before the host restarted. The intact
    /// ranges count as present again.
    ///
    /// # Errors
    /// When the disk fails.
    pub(super) async fn prove(&self, hash: BlobHash) -> Result<(), BlobError> {
        let store = self.inner.store.clone();
        let proven = blocking(move || store.prove(hash))
            .await
            .and_then(|proven| proven);
        proven.map_err(|error| {
            BlobError::Storage(format!(
                "check the present content of blob {}: {error}",
                hash.short()
            ))
        })
    }
}

/// Returns true if the error means that the content on the disk is wrong or missing. Other errors say nothing about the
/// content: this process may have run out of file descriptors, for example.
pub(super) fn is_damage(error: &io::Error) -> bool {
    let kinds = [
        io::ErrorKind::InvalidData,
        io::ErrorKind::UnexpectedEof,
        io::ErrorKind::NotFound,
    ];
    kinds.contains(&error.kind()) || error.raw_os_error() == Some(libc::EIO)
}
