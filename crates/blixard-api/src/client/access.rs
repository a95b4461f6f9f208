//! Requests about join tokens, clients, the audit trail and the connections between nodes.

use blixard_core::{EndpointId, NodeId, TokenId};
use futures::Stream;
use http::Method;

use super::transfers::node_query;
use super::{Client, ClientError, lines_of};
use crate::views::{
    AuditView, ClientView, CreateToken, CreatedToken, GrantClient, PeerView, TokenView,
};

impl Client {
    /// Creates a join token.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn create_token(&self, request: &CreateToken) -> Result<CreatedToken, ClientError> {
        self.call(Method::POST, "/v1/tokens", Some(request)).await
    }

    /// Lists the join tokens.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn tokens(&self) -> Result<Vec<TokenView>, ClientError> {
        self.get("/v1/tokens").await
    }

    /// Revokes a join token.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn revoke_token(&self, token: TokenId) -> Result<(), ClientError> {
        self.call(Method::DELETE, &format!("/v1/tokens/{token}"), None::<&()>)
            .await
    }

    /// Lists the clients that may use the control API.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn clients(&self) -> Result<Vec<ClientView>, ClientError> {
        self.get("/v1/clients").await
    }

    /// Gives a client a role. The client may be new, or have another role.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn grant_client(
        &self,
        client: EndpointId,
        request: &GrantClient,
    ) -> Result<ClientView, ClientError> {
        self.call(Method::PUT, &format!("/v1/clients/{client}"), Some(request))
            .await
    }

    /// Revokes the access of a client, and closes its connections.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn revoke_client(&self, client: EndpointId) -> Result<(), ClientError> {
        self.call(
            Method::DELETE,
            &format!("/v1/clients/{client}"),
            None::<&()>,
        )
        .await
    }

    /// Lists the other nodes as `node` sees them. Without `node`, as the queried node does.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn peers(&self, node: Option<NodeId>) -> Result<Vec<PeerView>, ClientError> {
        self.get(&format!("/v1/peers{}", node_query(node))).await
    }

    /// Returns the latest entries of the audit trail, oldest first.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn audit(&self, last: usize) -> Result<Vec<AuditView>, ClientError> {
        self.get(&format!("/v1/audit?last={last}")).await
    }

    /// Streams the latest entries of the audit trail, and then new ones, until the stream is dropped.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn watch_audit(
        &self,
        last: usize,
    ) -> Result<impl Stream<Item = anyhow::Result<AuditView>> + use<>, ClientError> {
        let bytes = self.stream(&format!("/v1/audit/watch?last={last}")).await?;
        Ok(lines_of(bytes, "the audit trail"))
    }
}
