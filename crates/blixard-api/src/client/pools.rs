//! Requests about pools.

use blixard_core::{NodeId, PoolName};
use http::Method;

use super::{Client, ClientError};
use crate::views::{PoolView, PutPool};

impl Client {
    /// Lists the pools of all hosts.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn pools(&self) -> Result<Vec<PoolView>, ClientError> {
        self.get("/v1/pools").await
    }

    /// Adds a pool to a host. A dry run for a new pool returns `None`.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn put_pool(
        &self,
        node: NodeId,
        name: &PoolName,
        request: &PutPool,
    ) -> Result<Option<PoolView>, ClientError> {
        self.call(
            Method::PUT,
            &format!("/v1/pools/{name}?node={node}"),
            Some(request),
        )
        .await
    }

    /// Removes a pool from a host. Its files stay. With `force`, it may still have disks.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn delete_pool(
        &self,
        node: NodeId,
        name: &PoolName,
        force: bool,
    ) -> Result<(), ClientError> {
        let path = format!("/v1/pools/{name}?node={node}&force={force}");
        self.call(Method::DELETE, &path, None::<&()>).await
    }
}
