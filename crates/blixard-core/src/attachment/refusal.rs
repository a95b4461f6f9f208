//! Reasons to refuse a command about attachments.

use serde::{Deserialize, Serialize};

use crate::explanation::Explanation;
use crate::vm::VmName;
use crate::{ErrorCode, PointId};

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum AttachmentRefusal {
    Attached { point: PointId, vm: VmName },
    BackupIsBeingDeleted { backup: String },
    NotRunning { vm: VmName },
    NoHotPlug { vm: VmName },
    SuspendsWithHost { vm: VmName },
    TooManyVolumes { attachment: String },
}

impl AttachmentRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::Attached { point, vm } => {
                Explanation::new(ErrorCode::InUse, format!("{point} is attached to VM {vm}")).then(
                    format!("run `blixard backup detach {point} --from {vm}` first"),
                )
            }
            Self::BackupIsBeingDeleted { backup } => {
                Explanation::new(ErrorCode::Conflict, format!("{backup} is being deleted"))
                    .then("choose another backup")
            }
            Self::NotRunning { vm } => {
                Explanation::new(ErrorCode::NotRunning, format!("VM {vm} does not run"))
                    .then("start it first")
            }
            Self::NoHotPlug { vm } => Explanation::new(
                ErrorCode::Conflict,
                format!("VM {vm} has SATA or NVMe, and so gets no disk while it runs"),
            )
            .then("choose another VM"),
            Self::SuspendsWithHost { vm } => Explanation::new(
                ErrorCode::Conflict,
                format!(
                    "VM {vm} is suspended when its host shuts down, which an attached disk \
                     prevents"
                ),
            )
            .then("choose another VM"),
            Self::TooManyVolumes { attachment } => {
                Explanation::malformed(format!("{attachment} has too many volumes"))
            }
        }
    }
}
