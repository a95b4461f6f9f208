//! Requests about the recipients of notifications.

use blixard_core::{Recipient, RecipientName};
use http::Method;

use super::{Client, ClientError};
use crate::views::RecipientView;

impl Client {
    /// Lists the recipients of notifications.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn recipients(&self) -> Result<Vec<RecipientView>, ClientError> {
        self.get("/v1/recipients").await
    }

    /// Adds a recipient of notifications.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn add_recipient(
        &self,
        name: &RecipientName,
        recipient: &Recipient,
    ) -> Result<(), ClientError> {
        self.call(
            Method::PUT,
            &format!("/v1/recipients/{name}"),
            Some(recipient),
        )
        .await
    }

    /// Removes a recipient of notifications.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn remove_recipient(&self, name: &RecipientName) -> Result<(), ClientError> {
        self.call(
            Method::DELETE,
            &format!("/v1/recipients/{name}"),
            None::<&()>,
        )
        .await
    }

    /// Has the leader send a test message to a recipient.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn test_recipient(&self, name: &RecipientName) -> Result<(), ClientError> {
        self.call(
            Method::POST,
            &format!("/v1/recipients/{name}/test"),
            None::<&()>,
        )
        .await
    }
}
