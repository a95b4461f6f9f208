//! Requests about the trash, and about what the forced removal of a node would lose. [`ClientError`] describes the
//! errors of all these requests.

use blixard_core::{GroupName, NodeId};
use http::Method;

use super::storage::path_of;
use super::{Client, ClientError};
use crate::views::{EmptyTrash, RestoreFromTrash, RestoredView, TrashView};

impl Client {
    /// Lists the trash of all nodes.
    pub async fn trash(&self) -> Result<TrashView, ClientError> {
        self.get("/v1/trash").await
    }

    /// Restores a VM or volume from the trash.
    pub async fn restore_from_trash(
        &self,
        request: &RestoreFromTrash,
    ) -> Result<RestoredView, ClientError> {
        self.call(Method::POST, "/v1/trash/restore", Some(request))
            .await
    }

    /// Deletes entries of the trash, and returns them.
    pub async fn empty_trash(&self, request: &EmptyTrash) -> Result<TrashView, ClientError> {
        self.call(Method::POST, "/v1/trash/empty", Some(request))
            .await
    }

    /// Deletes a VM or volume for good, bypassing the trash. Also deletes its earlier entries in the trash.
    pub async fn purge(&self, of: &GroupName) -> Result<(), ClientError> {
        let path = format!("{}/purge", path_of(of));
        self.call(Method::POST, &path, None::<&()>).await
    }

    /// Returns a sentence for each thing that the forced removal of a node would give up.
    pub async fn losses_of_removal(&self, node: NodeId) -> Result<Vec<String>, ClientError> {
        self.get(&format!("/v1/nodes/{node}/losses")).await
    }
}
