//! Requests about policies.

use blixard_core::PolicyName;
use http::Method;

use super::{Client, ClientError};
use crate::views::{PolicyView, PutPolicy};

impl Client {
    /// Lists the policies.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn policies(&self) -> Result<Vec<PolicyView>, ClientError> {
        self.get("/v1/policies").await
    }

    /// Returns a policy.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn policy(&self, name: &PolicyName) -> Result<PolicyView, ClientError> {
        self.get(&format!("/v1/policies/{name}")).await
    }

    /// Creates or replaces a policy.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn put_policy(&self, request: &PutPolicy) -> Result<PolicyView, ClientError> {
        let path = format!("/v1/policies/{}", request.definition.name);
        self.call(Method::PUT, &path, Some(request)).await
    }

    /// Deletes a policy. Its VMs keep their replicas, backups and snapshots.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn delete_policy(&self, name: &PolicyName) -> Result<(), ClientError> {
        self.call(Method::DELETE, &format!("/v1/policies/{name}"), None::<&()>)
            .await
    }
}
