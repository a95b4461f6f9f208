//! Requests that rotate the secret for logins to guests.

use http::Method;

use super::{Client, ClientError};
use crate::views::{ReportLogin, RotationView};

impl Client {
    /// Lists the guests that may still trust an earlier login secret.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn login_rotation(&self) -> Result<RotationView, ClientError> {
        self.get("/v1/logins").await
    }

    /// Replaces the login secret. Guests that have been started keep theirs until [`Client::report_login`].
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn rotate_logins(&self) -> Result<RotationView, ClientError> {
        self.call(Method::POST, "/v1/logins/rotate", None::<&()>)
            .await
    }

    /// Reports that a guest trusts the current login secret. From then on, only that secret signs its logins.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn report_login(&self, report: &ReportLogin) -> Result<(), ClientError> {
        self.call(Method::POST, "/v1/logins/report", Some(report))
            .await
    }
}
