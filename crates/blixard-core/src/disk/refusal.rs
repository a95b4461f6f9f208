//! Reasons to refuse a command about disks.

use serde::{Deserialize, Serialize};

use super::volume::GroupName;
use crate::explanation::Explanation;
use crate::vm::VmName;
use crate::{DiskId, ErrorCode};

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum DiskRefusal {
    NoDisk { vm: VmName },
    NotMadeYet { vm: VmName },
    IsBeingChanged { group: GroupName },
    IsMissing { group: GroupName },
    NotFound { disk: DiskId },
    IdTaken { disk: DiskId },
}

impl DiskRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::NoDisk { vm } => {
                Explanation::new(ErrorCode::Conflict, format!("VM {vm} has no disk"))
                    .then(format!("`blixard vm set {vm} --disk SIZE` adds one"))
            }
            Self::NotMadeYet { vm } => Explanation::new(
                ErrorCode::Conflict,
                format!("VM {vm} has no disk yet: its first start makes one"),
            ),
            Self::IsBeingChanged { group } => Explanation::new(
                ErrorCode::Conflict,
                format!("the disks of {group} are being changed"),
            )
            .with_hint("try again in a moment"),
            Self::IsMissing { group } => Explanation::new(
                ErrorCode::Conflict,
                format!("the disk of {group} is missing"),
            )
            .with_hint("`blixard doctor` names the copies"),
            Self::NotFound { disk } => Explanation::new(
                ErrorCode::NotFound,
                format!("no VM or detached volume has the id {disk}"),
            )
            .with_hint("`blixard volume list` shows the volumes"),
            Self::IdTaken { disk } => {
                Explanation::malformed(format!("a disk with the id {disk} exists already"))
            }
        }
    }
}
