//! Images that this node keeps, and other blobs that are kept under a name.

use std::collections::BTreeSet;

use anyhow::Context;
use blixard_core::{BlobHash, ImageId, Manifest};

use super::Images;
use blixard_runtime::tasks::blocking;

impl Images {
    /// Keeps the parts of an image, present or not, until [`Self::drop_image`]. Must be called before a fetch begins,
    /// because arriving content would otherwise be removed as unused.
    ///
    /// # Errors
    /// When the change cannot be written to disk.
    pub async fn keep(&self, image: ImageId, manifest: &Manifest) -> anyhow::Result<()> {
        self.inner
            .store
            .keep(image, manifest)
            .await
            .with_context(|| format!("keep image {image}"))
    }

    /// Keeps complete blobs under a name until [`Self::release`], regardless of the images that contain them.
    ///
    /// # Errors
    /// When the change cannot be written to disk.
    pub async fn hold(&self, name: &str, blobs: &[BlobHash]) -> anyhow::Result<()> {
        self.inner
            .store
            .hold(name, blobs)
            .await
            .with_context(|| format!("keep the blobs named {name}"))
    }

    /// Stops keeping the blobs under a name. Their space is freed soon after. Does nothing if the name is unknown.
    ///
    /// # Errors
    /// When the change cannot be written to disk.
    pub async fn release(&self, name: &str) -> anyhow::Result<()> {
        self.inner
            .store
            .release(name)
            .await
            .with_context(|| format!("release the blobs named {name}"))
    }

    /// Names under which blobs are kept.
    pub fn held(&self) -> BTreeSet<String> {
        self.inner.store.names()
    }

    /// Stops keeping an image. The space of parts that no other image keeps is freed soon after. Does nothing if the
    /// image is not kept.
    ///
    /// # Errors
    /// When the change cannot be written to disk.
    pub async fn drop_image(&self, image: ImageId) -> anyhow::Result<()> {
        self.inner
            .store
            .drop_image(image)
            .await
            .with_context(|| format!("drop image {image}"))
    }

    /// Images that are kept, complete or not.
    pub fn kept(&self) -> BTreeSet<ImageId> {
        self.inner.store.images()
    }

    /// Removes all unused blobs now, and returns when that is done.
    pub async fn collect(&self) {
        let store = self.inner.store.clone();
        // Collecting fails only while the node is being stopped. The next start does it then.
        let _ = blocking(move || store.collect()).await;
    }
}
