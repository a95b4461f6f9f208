//! Reasons to refuse a command about jobs.

use serde::{Deserialize, Serialize};

use crate::explanation::Explanation;
use crate::point::SnapshotName;
use crate::vm::VmName;
use crate::{ErrorCode, PointId};

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum JobRefusal {
    NothingToCancel { vm: VmName },
    AwaitsFailover { vm: VmName },
    LimitReached { limit: usize, vm: VmName },
    NameTaken { vm: VmName, snapshot: SnapshotName },
    InUse,
    BackupInProgress { vm: VmName },
    SnapshotLimitReached { vm: VmName, limit: usize },
    NamesImage,
    IdTaken { vm: VmName, id: PointId },
    CloneIntoExistingVm,
}

impl JobRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::NothingToCancel { vm } => Explanation::new(
                ErrorCode::Conflict,
                format!("VM {vm} has no snapshot or backup in progress"),
            )
            .with_hint(format!(
                "`blixard operation list --vm {vm}` shows the operations of the VM"
            )),
            Self::AwaitsFailover { vm } => {
                Explanation::new(ErrorCode::Conflict, format!("VM {vm} waits for a failover"))
                    .then(format!("see `blixard vm show {vm}`"))
            }
            Self::LimitReached { limit, vm } => Explanation::new(
                ErrorCode::LimitReached,
                format!("VM {vm} already has {limit} operations waiting"),
            )
            .then(format!("see `blixard vm show {vm}`")),
            Self::NameTaken { vm, snapshot } => Explanation::new(
                ErrorCode::NameTaken,
                format!("VM {vm} has a snapshot named {snapshot}"),
            )
            .then("choose another name"),
            Self::InUse => {
                Explanation::new(ErrorCode::InUse, "a restore or clone reads this snapshot")
                    .then("wait until it has ended")
            }
            Self::BackupInProgress { vm } => Explanation::new(
                ErrorCode::Conflict,
                format!("a backup of VM {vm} is in progress"),
            )
            .then(format!("see `blixard vm show {vm}`")),
            Self::SnapshotLimitReached { vm, limit } => Explanation::new(
                ErrorCode::LimitReached,
                format!("VM {vm} has {limit} snapshots, the limit"),
            )
            .then("delete one"),
            Self::NamesImage => Explanation::malformed("only its node names the image of a job"),
            Self::IdTaken { vm, id } => Explanation::malformed(format!(
                "VM {vm} already has an operation or snapshot with the id {id}"
            )),
            Self::CloneIntoExistingVm => {
                Explanation::invalid("only a new VM can get the disk of another VM")
                    .with_hint("`blixard vm clone` creates a VM from another one")
            }
        }
    }
}
