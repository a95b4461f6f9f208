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
    IdTaken {
        id: OperationId,
    },
    WrongResult {
        job: String,
    },
    NewVmIsNotPlain,
    SourceNeedsExistingVm,
    CloneHasOtherImage {
        vm: VmName,
    },
    PaceIsTooSlow,
    TakeoverNeedsBackup,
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
            Self::IdTaken { id } => {
                Explanation::malformed(format!("an operation with the id {id} runs already"))
            }
            Self::WrongResult { job } => {
                Explanation::malformed(format!("this result does not belong to the {job}"))
            }
            Self::NewVmIsNotPlain => Explanation::malformed(
                "a VM that is created from a point must be new, off and without volumes",
            ),
            Self::SourceNeedsExistingVm => {
                Explanation::malformed("only an existing VM has this source")
            }
            Self::CloneHasOtherImage { vm } => {
                Explanation::invalid(format!("a clone needs the image of VM {vm}"))
                    .with_hint("leave out the image")
            }
            Self::PaceIsTooSlow => {
                Explanation::invalid("a rebalancing waits at most a day between two moves")
                    .then("choose a shorter --pace")
            }
            Self::TakeoverNeedsBackup => {
                Explanation::malformed("only the restore of a backup can take over")
            }
        }
    }
}
