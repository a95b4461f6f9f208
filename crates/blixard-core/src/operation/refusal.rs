//! Reasons to refuse a command about operations.

use serde::{Deserialize, Serialize};

use crate::explanation::Explanation;
use crate::vm::VmName;
use crate::{ErrorCode, OperationId};

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum OperationRefusal {
    Outdated,
    CannotBeCancelled {
        operation: OperationId,
        reason: String,
    },
    RebalancingRuns {
        operation: OperationId,
    },
    RestoreRuns {
        vm: VmName,
    },
}

impl OperationRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::Outdated => Explanation::new(
                ErrorCode::Conflict,
                "the operation has ended, or is at another step",
            ),
            Self::CannotBeCancelled { operation, reason } => Explanation::new(
                ErrorCode::Conflict,
                format!("operation {operation} cannot be cancelled, because {reason}"),
            )
            .with_hint(format!(
                "`blixard operation show {operation}` shows how far the operation is"
            )),
            Self::RebalancingRuns { operation } => {
                Explanation::new(ErrorCode::Conflict, "another rebalancing runs")
                    .then(format!("see `blixard operation show {operation}`"))
            }
            Self::RestoreRuns { vm } => Explanation::new(
                ErrorCode::Conflict,
                format!("VM {vm} shuts down for another restore"),
            )
            .then(format!("see `blixard operation list --vm {vm}`")),
        }
    }
}
