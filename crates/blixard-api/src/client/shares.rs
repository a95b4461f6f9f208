//! Requests about the shares of nodes.

use blixard_core::{NodeId, ShareId};
use http::Method;

use super::{Client, ClientError, optional_query};
use crate::views::{CreateShare, CreatedShare, NodeSharesView};

impl Client {
    /// Shares files that were uploaded to the node before: see [`CreateShare`].
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn create_share(&self, request: &CreateShare) -> Result<CreatedShare, ClientError> {
        self.call(Method::POST, "/v1/shares", Some(request)).await
    }

    /// Lists the shares of each node. Nodes that did not respond are marked.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn shares(&self) -> Result<Vec<NodeSharesView>, ClientError> {
        self.get("/v1/shares").await
    }

    /// Stops a share of a node, and returns the node. Without `node`, it is the queried one.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn stop_share(
        &self,
        share: ShareId,
        node: Option<NodeId>,
    ) -> Result<NodeId, ClientError> {
        let query = optional_query("?node", node);
        self.call_unlogged(Method::DELETE, &format!("/v1/shares/{share}{query}"))
            .await
    }
}
