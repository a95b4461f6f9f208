//! Requests about catalogs.

use blixard_core::{DocumentName, ImageName};
use http::Method;

use super::{Client, ClientError};
use crate::views::{CatalogView, PublishImage, PullImage, PullView};

impl Client {
    /// Lists the catalog of this cluster and those that it follows.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn catalogs(&self) -> Result<Vec<CatalogView>, ClientError> {
        self.get("/v1/catalogs").await
    }

    /// Publishes an image.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn publish_image(
        &self,
        name: &ImageName,
        request: &PublishImage,
    ) -> Result<(), ClientError> {
        self.call(
            Method::PUT,
            &format!("/v1/catalogs/catalog/images/{name}"),
            Some(request),
        )
        .await
    }

    /// Withdraws a published image.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn withdraw_image(&self, name: &ImageName) -> Result<(), ClientError> {
        self.call_unlogged(
            Method::DELETE,
            &format!("/v1/catalogs/catalog/images/{name}"),
        )
        .await
    }

    /// Has the queried node pull an image from a catalog. If the pull has already begun, returns its progress.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn pull_image(
        &self,
        catalog: &DocumentName,
        image: &ImageName,
        request: &PullImage,
    ) -> Result<PullView, ClientError> {
        self.call(
            Method::POST,
            &format!("/v1/catalogs/{catalog}/images/{image}/pull"),
            Some(request),
        )
        .await
    }
}
