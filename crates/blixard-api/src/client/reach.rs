//! Requests about the network paths between nodes, and for health checks of a node.

use blixard_core::NodeId;

use super::transfers::node_query;
use super::{Client, ClientError};
use crate::views::Checkup;
use crate::views::{PathsView, PingView};

impl Client {
    /// Pings `peer` from the node `from`. Without `from`, from the queried node.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn ping(&self, peer: NodeId, from: Option<NodeId>) -> Result<PingView, ClientError> {
        self.get(&format!("/v1/peers/{peer}/ping{}", node_query(from))).await
    }

    /// Lists all network paths to `peer` from the node `from`. Without `from`, from the queried node.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn paths(&self, peer: NodeId, from: Option<NodeId>) -> Result<PathsView, ClientError> {
        self.get(&format!("/v1/peers/{peer}/paths{}", node_query(from))).await
    }

    /// Checks the network of a node. Without a number, of the queried node.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn check_net(&self, node: Option<NodeId>) -> Result<Checkup, ClientError> {
        self.get(&format!("/v1/net{}", node_query(node))).await
    }

    /// Runs all health checks of a node. Without a number, of the queried node.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn doctor(&self, node: Option<NodeId>) -> Result<Checkup, ClientError> {
        self.get(&format!("/v1/doctor{}", node_query(node))).await
    }
}
