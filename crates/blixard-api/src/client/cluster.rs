//! Requests about the cluster and its nodes.

use blixard_core::{FeatureLevel, LabelChange, NodeId, Settings};
use http::Method;

use super::{Client, ClientError};
use crate::fault::FaultKind;
use crate::views::{ClusterView, LevelView, NodeNameView, RemoveNode, TransferLeader};

impl Client {
    /// Returns the cluster: current as of this call, or with `stale` as the queried node last knew it.
    ///
    /// # Errors
    /// See [`ClientError`], as for all requests.
    pub async fn cluster(&self, stale: bool) -> Result<ClusterView, ClientError> {
        self.get(&format!("/v1/cluster?stale={stale}")).await
    }

    /// Returns the cluster like [`Self::cluster`], but `state_digest` may be zeros. With many VMs that is much faster.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn cluster_without_digest(&self, stale: bool) -> Result<ClusterView, ClientError> {
        self.get(&format!("/v1/cluster?stale={stale}&digest=false"))
            .await
    }

    /// Changes the settings of the cluster.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn change_settings(&self, settings: &Settings) -> Result<ClusterView, ClientError> {
        self.call(Method::PUT, "/v1/cluster/settings", Some(settings))
            .await
    }

    /// Transfers leadership to another voter, and returns the new leader.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn transfer_leader(&self, to: Option<NodeId>) -> Result<NodeId, ClientError> {
        self.call(
            Method::POST,
            "/v1/cluster/leader",
            Some(&TransferLeader { to }),
        )
        .await
    }

    /// Removes the node that receives the request from the cluster, and returns it. The node then stops.
    ///
    /// # Errors
    /// See [`ClientError`]. [`Ambiguous`](ClientError::Ambiguous) when the client knows more than one node: if the
    /// intended one is unreachable, another one would leave in its place.
    pub async fn leave(&self, force: bool) -> Result<NodeId, ClientError> {
        self.check_one_node()?;
        self.call(
            Method::POST,
            "/v1/cluster/leave",
            Some(&RemoveNode { force }),
        )
        .await
    }

    /// Returns the node that [`leave`](Self::leave) would remove.
    ///
    /// # Errors
    /// Those of that request.
    pub async fn own_node(&self) -> Result<NodeId, ClientError> {
        self.check_one_node()?;
        Ok(self.limits(None).await?.node)
    }

    fn check_one_node(&self) -> Result<(), ClientError> {
        if self.peers.len() > 1 {
            Err(ClientError::Ambiguous(self.peers.len()))
        } else {
            Ok(())
        }
    }

    /// Returns the names of all nodes, as the queried node knows them. This needs no leader.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn node_names(&self) -> Result<Vec<NodeNameView>, ClientError> {
        match self.get("/v1/cluster/names").await {
            Err(error) if error.needs_upgrade() => {
                let nodes = self.cluster_without_digest(true).await?.nodes.into_iter();
                Ok(nodes
                    .map(|node| NodeNameView::new(node.id, node.name))
                    .collect())
            }
            names => names,
        }
    }

    /// Assigns labels to a node, or removes some.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn label_node(&self, node: NodeId, change: &LabelChange) -> Result<(), ClientError> {
        let path = format!("/v1/nodes/{node}/labels");
        self.call(Method::POST, &path, Some(change)).await
    }

    /// Removes a node from the cluster.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn remove_node(&self, node: NodeId, force: bool) -> Result<(), ClientError> {
        self.call(
            Method::POST,
            &format!("/v1/nodes/{node}/remove"),
            Some(&RemoveNode { force }),
        )
        .await
    }

    /// Returns the feature level: current as of this call, or with `stale` as the queried node last knew it.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn feature_level(&self, stale: bool) -> Result<LevelView, ClientError> {
        match self.get(&format!("/v1/cluster/level?stale={stale}")).await {
            // Release 0.1.0 lacks the request, and runs only at the first level.
            Err(ClientError::Fault(fault)) if fault.kind == FaultKind::NotFound => Ok(LevelView {
                level: FeatureLevel::FIRST.number(),
            }),
            answer => answer,
        }
    }
}
