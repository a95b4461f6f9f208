//! Reasons to refuse a command about failovers.

use serde::{Deserialize, Serialize};

use crate::disk::GroupName;
use crate::explanation::Explanation;
use crate::vm::VmName;
use crate::{ErrorCode, NodeId, text};

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum FailoverRefusal {
    GroupHasLease { group: GroupName },
    VmHasLease { vm: VmName },
    NodeHasLease { node: NodeId, vms: String },
    NodeChanged { group: GroupName },
    LeaseIsTooLong { length_ms: u64 },
}

impl FailoverRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::GroupHasLease { group } => Explanation::new(
                ErrorCode::Conflict,
                format!("{group} is protected, and its host still has a lease"),
            )
            .then("wait"),
            Self::VmHasLease { vm } => Explanation::new(
                ErrorCode::Conflict,
                format!("VM {vm} is protected, and its host still has a lease"),
            )
            .then("wait"),
            Self::NodeHasLease { node, vms } => Explanation::new(
                ErrorCode::InUse,
                text!("{node} still has a lease for the protected VMs {vms}", node),
            )
            .then("turn its host off and wait for their failover, or stop them"),
            Self::NodeChanged { group } => Explanation::new(
                ErrorCode::Conflict,
                format!("{group} has moved to another host in the meantime"),
            )
            .with_hint("repeat the command"),
            Self::LeaseIsTooLong { length_ms } => {
                Explanation::malformed(format!("a lease of {length_ms} ms is too long"))
            }
        }
    }
}
