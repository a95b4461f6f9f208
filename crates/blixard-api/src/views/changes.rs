//! Notices of changes, with which a client keeps its data current without polling.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Data whose changes a client can follow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Followed {
    /// The replicated state, the leader, and the nodes that answer it.
    Cluster,
    /// The documents of the queried node.
    Documents,
    /// Transfers and their progress.
    Transfers,
    /// Limits of transfers.
    Limits,
    /// Paths between nodes, with their round trips, losses and rates.
    Paths,
    /// Stored figures of nodes and vms.
    Figures,
}

impl Followed {
    /// Returns the name in a query.
    pub fn word(self) -> &'static str {
        match self {
            Self::Cluster => "cluster",
            Self::Documents => "documents",
            Self::Transfers => "transfers",
            Self::Limits => "limits",
            Self::Paths => "paths",
            Self::Figures => "figures",
        }
    }
}

/// Notice that data may have changed since the previous notice. The first one comes at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct ChangeView {
    /// The data to read again.
    pub of: Followed,
}
