//! Requests about the image caches of nodes.

use blixard_core::{ImageName, NodeId};
use http::Method;

use super::transfers::node_query;
use super::{Client, ClientError};
use crate::views::{CollectedView, NodeCacheView, VerificationView};

impl Client {
    /// Lists the image cache of each node. Nodes that did not respond are marked.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn caches(&self) -> Result<Vec<NodeCacheView>, ClientError> {
        self.get("/v1/cache").await
    }

    /// Removes the image data of a node that nothing references.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn collect(&self, node: Option<NodeId>) -> Result<CollectedView, ClientError> {
        self.call(
            Method::POST,
            &format!("/v1/cache/gc{}", node_query(node)),
            None::<&()>,
        )
        .await
    }

    /// Pins an image on a node, or unpins it, and returns the node. A pinned image is never evicted.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn pin(
        &self,
        image: &ImageName,
        node: Option<NodeId>,
        is_pinned: bool,
    ) -> Result<NodeId, ClientError> {
        let word = if is_pinned { "pin" } else { "unpin" };
        self.call(
            Method::POST,
            &format!("/v1/images/{image}/{word}{}", node_query(node)),
            None::<&()>,
        )
        .await
    }

    /// Starts a verification of a node's copy of an image, which reads all of it again.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn verify(
        &self,
        image: &ImageName,
        node: Option<NodeId>,
    ) -> Result<VerificationView, ClientError> {
        self.call(
            Method::POST,
            &format!("/v1/images/{image}/verify{}", node_query(node)),
            None::<&()>,
        )
        .await
    }

    /// Returns the progress of the verification, or the result of the last one.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn verification(
        &self,
        image: &ImageName,
        node: Option<NodeId>,
    ) -> Result<VerificationView, ClientError> {
        self.get(&format!("/v1/images/{image}/verify{}", node_query(node)))
            .await
    }
}
