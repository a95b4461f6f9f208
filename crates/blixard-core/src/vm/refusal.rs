//! Reasons to refuse a command about a VM in its present state.

use serde::{Deserialize, Serialize};

use super::record::VmName;
use crate::explanation::Explanation;
use crate::{ErrorCode, NodeId};

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum VmRefusal {
    NodeChanged { vm: VmName },
    Diskless { vm: VmName },
    AwaitsFailover { vm: VmName },
    NotStopped { vm: VmName },
    IsMoving { vm: VmName, node: NodeId },
    IsSuspended { vm: VmName },
}

impl VmRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::NodeChanged { vm } => Explanation::new(
                ErrorCode::Conflict,
                format!("VM {vm} has changed its node meanwhile"),
            )
            .with_hint("repeat the command"),
            Self::Diskless { vm } => {
                Explanation::new(ErrorCode::Conflict, format!("VM {vm} has no disk"))
                    .with_hint(format!("`blixard vm set {vm} --disk SIZE` adds a disk"))
            }
            Self::AwaitsFailover { vm } => Explanation::new(
                ErrorCode::Conflict,
                format!("VM {vm} waits for a failover to its replica"),
            )
            .with_hint(format!(
                "`blixard vm recover {vm}` lets the VM continue from a copy"
            )),
            Self::NotStopped { vm } => {
                Explanation::new(ErrorCode::Conflict, format!("VM {vm} is not stopped"))
                    .then(format!("run `blixard vm stop {vm}` first"))
            }
            Self::IsMoving { vm, node } => Explanation::new(
                ErrorCode::Conflict,
                format!("VM {vm} is moving to node {node}"),
            )
            .then(format!("wait, or run `blixard vm migrate {vm} --cancel`")),
            Self::IsSuspended { vm } => {
                Explanation::new(ErrorCode::Conflict, format!("VM {vm} is suspended")).then(
                    format!(
                        "run `blixard vm resume {vm}`, or `blixard vm stop {vm}` to discard its \
                     memory"
                    ),
                )
            }
        }
    }
}
