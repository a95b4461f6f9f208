//! Requests about operations, from feature level 4 on. [`ClientError`] describes the errors of all of them.

use blixard_core::OperationId;
use http::Method;

use super::{Client, ClientError};
use crate::views::{
    AddImage, BeginOperation, BeginVmImport, CreateImportedVm, DefinedView, ImageView,
    OperationFilter, OperationView,
};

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

    /// Begins the import of a VM, from feature level 5 on. The cluster removes the images of the import at its end,
    /// also if this client goes away.
    #[doc(hidden)]
    pub async fn begin_vm_import(
        &self,
        request: &BeginVmImport,
    ) -> Result<OperationView, ClientError> {
        self.call(Method::POST, "/v1/vm-imports", Some(request))
            .await
    }

    /// Adds an uploaded disk as an image of the import of a VM. A disk with data need not boot.
    #[doc(hidden)]
    pub async fn add_imported_disk(
        &self,
        id: OperationId,
        request: &AddImage,
        is_data: bool,
    ) -> Result<ImageView, ClientError> {
        let path = format!("/v1/images?data={is_data}&operation={id}");
        self.call(Method::POST, &path, Some(request)).await
    }

    /// Creates the VM of an import and its volumes: all of them, or none.
    #[doc(hidden)]
    pub async fn create_imported_vm(
        &self,
        id: OperationId,
        request: &CreateImportedVm,
    ) -> Result<DefinedView, ClientError> {
        let path = format!("/v1/vm-imports/{id}/vm");
        self.call(Method::POST, &path, Some(request)).await
    }
}
