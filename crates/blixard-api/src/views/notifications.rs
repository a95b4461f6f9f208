//! Recipients of notifications.

use std::collections::BTreeSet;

use blixard_core::{RecipientKind, RecipientName, Topic};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Recipient of notifications, as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct RecipientView {
    /// Name of the recipient.
    pub name: RecipientName,
    /// Protocol of the recipient.
    pub kind: RecipientKind,
    /// Form of the body that a webhook gets, such as `json` or `slack`; `null` for other kinds.
    #[serde(default)]
    pub format: Option<String>,
    /// Host of its URL, or its email addresses. The rest of the URL may be secret.
    pub address: String,
    /// Topics that the recipient wants.
    pub topics: BTreeSet<Topic>,
    /// Number of notifications that it has not got yet.
    pub waiting: usize,
    /// Reason why the last attempt failed; `null` if it succeeded.
    pub failure: Option<String>,
}
