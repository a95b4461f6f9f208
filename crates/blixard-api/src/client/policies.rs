//! Requests about policies.

use blixard_core::{PolicyName, Proposal};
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

    /// Returns a sentence for each protection that some changes would end, such as HA or scheduled backups.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn ended_protections(&self, proposal: &Proposal) -> Result<Vec<String>, ClientError> {
        self.call(Method::POST, "/v1/ended-protections", Some(proposal))
            .await
    }
}
