//! Requests about transfers of image content between nodes.

use std::time::Duration;

use blixard_core::{ImageName, NodeId};
use http::Method;

use super::{Client, ClientError};
use crate::views::{LimitsView, NodeTransfersView, SetLimits, TransferOrder};

/// Formats the query that selects a node. Without one, the request acts on the queried node.
pub(super) fn node_query(node: Option<NodeId>) -> String {
    super::optional_query("?node", node)
}

impl Client {
    /// Lists the transfers to each node. Nodes that did not respond are marked.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn transfers(&self) -> Result<Vec<NodeTransfersView>, ClientError> {
        self.get("/v1/transfers").await
    }

    /// Has a node fetch an image, by a deadline if there is one, and returns the node. A repeated request replaces the
    /// deadline.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn fetch_image(
        &self,
        image: &ImageName,
        node: Option<NodeId>,
        deadline: Option<Duration>,
    ) -> Result<NodeId, ClientError> {
        let deadline = deadline.map(|deadline| format!("deadline_ms={}", deadline.as_millis()));
        let node = node.map(|node| format!("node={node}"));
        let query: Vec<String> = [node, deadline].into_iter().flatten().collect();
        let path = format!("/v1/images/{image}/fetch?{}", query.join("&"));
        self.call(Method::POST, &path, None::<&()>).await
    }

    /// Starts, pauses, resumes or cancels the transfer of an image to a node, and returns the node.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn order_transfer(
        &self,
        image: &ImageName,
        node: Option<NodeId>,
        change: TransferOrder,
    ) -> Result<NodeId, ClientError> {
        let path = match change {
            TransferOrder::Fetch => return self.fetch_image(image, node, None).await,
            TransferOrder::Pause | TransferOrder::Resume | TransferOrder::Cancel => {
                format!(
                    "/v1/transfers/{image}/{}{}",
                    change.word(),
                    node_query(node)
                )
            }
        };
        self.call_unlogged(Method::POST, &path).await
    }

    /// Returns the rate limits of a node for image content.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn limits(&self, node: Option<NodeId>) -> Result<LimitsView, ClientError> {
        self.get(&format!("/v1/transfers/limits{}", node_query(node)))
            .await
    }

    /// Sets the rate limits of a node for image content. They apply at once, and the node keeps them across restarts.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn set_limits(
        &self,
        node: Option<NodeId>,
        limits: &SetLimits,
    ) -> Result<LimitsView, ClientError> {
        self.call(
            Method::PUT,
            &format!("/v1/transfers/limits{}", node_query(node)),
            Some(limits),
        )
        .await
    }
}
