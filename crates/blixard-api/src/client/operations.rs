//! Requests about operations, from feature level 4 on. [`ClientError`] describes the errors of all of them.

use blixard_core::OperationId;
use http::Method;

use super::{Client, ClientError};
use crate::views::{BeginOperation, OperationFilter, OperationView};

impl Client {
    /// Begins an operation. The cluster carries it out, also if this client goes away.
    pub async fn begin_operation(
        &self,
        request: &BeginOperation,
    ) -> Result<OperationView, ClientError> {
        self.call(Method::POST, "/v1/operations", Some(request))
            .await
    }

    /// Lists operations, oldest first.
    pub async fn operations(
        &self,
        filter: &OperationFilter,
    ) -> Result<Vec<OperationView>, ClientError> {
        let mut path = format!("/v1/operations?running={}", filter.running);
        if let Some(vm) = &filter.vm {
            path += &format!("&vm={vm}");
        }
        if let Some(last) = filter.last {
            path += &format!("&last={last}");
        }
        self.get(&path).await
    }

    /// Returns an operation with its progress.
    pub async fn operation(&self, id: OperationId) -> Result<OperationView, ClientError> {
        self.get(&format!("/v1/operations/{id}")).await
    }

    /// Cancels an operation.
    pub async fn cancel_operation(&self, id: OperationId) -> Result<OperationView, ClientError> {
        let path = format!("/v1/operations/{id}/cancel");
        self.call(Method::POST, &path, None::<&()>).await
    }
}
