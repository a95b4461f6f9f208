//! Notices of changes, with which a client keeps its data current without polling.

use blixard_core::VmId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::VmView;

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

/// Changes of the list of VMs since one of its versions.
#[derive(Debug, Clone, Default, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VmChangesView {
    /// Version of the list with these changes, for the next request.
    pub version: String,
    /// True if `vms` has all VMs, because the node does not know the earlier version.
    pub is_whole: bool,
    /// VMs that are new or have changed.
    pub vms: Vec<VmView>,
    /// VMs that no longer exist.
    pub deleted: Vec<VmId>,
}
