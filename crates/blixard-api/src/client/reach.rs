//! Requests about the network paths between nodes and between guests, and for health checks of a node.

use blixard_core::{NodeId, Ports, Reachability, VmName};
use http::Method;

use super::transfers::node_query;
use super::{Client, ClientError, optional_query};
use crate::views::Checkup;
use crate::views::{PathsView, PingView, RouterView};

impl Client {
    /// Pings `peer` from the node `from`. Without `from`, from the queried node.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn ping(&self, peer: NodeId, from: Option<NodeId>) -> Result<PingView, ClientError> {
        self.get(&format!("/v1/peers/{peer}/ping{}", node_query(from)))
            .await
    }

    /// Lists all network paths to `peer` from the node `from`. Without `from`, from the queried node.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn paths(
        &self,
        peer: NodeId,
        from: Option<NodeId>,
    ) -> Result<PathsView, ClientError> {
        self.get(&format!("/v1/peers/{peer}/paths{}", node_query(from)))
            .await
    }

    /// Checks the network of a node. Without a number, of the queried node.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn check_net(&self, node: Option<NodeId>) -> Result<Checkup, ClientError> {
        self.get(&format!("/v1/net{}", node_query(node))).await
    }

    /// Says whether one VM may connect to ports of another. Without ports, the answer is about `ping`.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn reach(
        &self,
        from: &VmName,
        to: &VmName,
        ports: Option<Ports>,
    ) -> Result<Reachability, ClientError> {
        let ports = optional_query("&ports", ports);
        self.get(&format!("/v1/vms/{from}/reach?to={to}{ports}"))
            .await
    }

    /// Shows the guests' router on a node. Without a number, on the queried node.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn router(&self, node: Option<NodeId>) -> Result<RouterView, ClientError> {
        self.get(&format!("/v1/net/router{}", node_query(node)))
            .await
    }

    /// Replaces the guests' router on a node, and returns that node. Without a number, on the queried node.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn restart_router(&self, node: Option<NodeId>) -> Result<NodeId, ClientError> {
        self.call(
            Method::POST,
            &format!("/v1/net/restart{}", node_query(node)),
            None::<&()>,
        )
        .await
    }

    /// Runs all health checks of a node. Without a number, of the queried node.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn doctor(&self, node: Option<NodeId>) -> Result<Checkup, ClientError> {
        self.get(&format!("/v1/doctor{}", node_query(node))).await
    }
}
