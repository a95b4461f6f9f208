//! Logins to the dashboard that a node serves.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Link that logs one browser in to a node's dashboard, with the rights of the client that asked for it.
#[derive(Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct DashboardLinkView {
    /// The link. It contains a secret.
    pub link: String,
    /// Seconds for which the link can be used.
    pub valid_s: u64,
    /// SHA-256 of the node's own certificate, which browsers do not know; `null` with a certificate from the settings.
    pub fingerprint: Option<String>,
}
