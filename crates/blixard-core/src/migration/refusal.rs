//! Reasons to refuse a command about moves and suspended guests.

use serde::{Deserialize, Serialize};

use crate::explanation::Explanation;
use crate::vm::VmName;
use crate::{ErrorCode, NodeId, VolumeName, text};

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum MigrationRefusal {
    Outdated,
    CannotMove { vm: VmName, reason: String },
    DiskIsMissing { node: NodeId, vm: VmName },
    CannotBeSuspended { vm: VmName, reason: String },
    VolumeIsBeingDetached { volume: VolumeName },
    NeedsRestart { vm: VmName },
    HasNvme { vm: VmName },
    NotRunning { vm: VmName },
}

impl MigrationRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::Outdated => Explanation::new(
                ErrorCode::Conflict,
                "the move has ended, or is at another stage",
            ),
            Self::CannotMove { vm, reason } => Explanation::new(
                ErrorCode::Conflict,
                format!("VM {vm} cannot move: {reason}"),
            ),
            Self::DiskIsMissing { node, vm } => Explanation::new(
                ErrorCode::Conflict,
                text!("{node} lacks a disk of VM {vm}", node),
            ),
            Self::CannotBeSuspended { vm, reason } => Explanation::new(
                ErrorCode::Conflict,
                format!("VM {vm} cannot be suspended, because {reason}"),
            ),
            Self::VolumeIsBeingDetached { volume } => Explanation::new(
                ErrorCode::Conflict,
                format!("the guest has yet to release volume {volume}"),
            )
            .then(format!(
                "unmount it there, or run `blixard volume detach {volume} --force`, and \
                     suspend the VM afterwards"
            )),
            Self::NeedsRestart { vm } => Explanation::new(
                ErrorCode::NeedsRestart,
                format!("VM {vm} gets a smaller size at its next start"),
            )
            .then("restart it first"),
            Self::HasNvme { vm } => {
                Explanation::new(ErrorCode::Conflict, "QEMU cannot save a guest with NVMe").then(
                    format!("stop VM {vm} instead, or give it another --disk-bus"),
                )
            }
            Self::NotRunning { vm } => Explanation::new(
                ErrorCode::NotRunning,
                format!("VM {vm} does not run, so it cannot be suspended"),
            )
            .with_hint(format!("run `blixard vm start {vm}`")),
        }
    }
}
