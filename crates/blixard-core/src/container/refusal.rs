//! Reasons to refuse a command about the image of a container.

use serde::{Deserialize, Serialize};

use crate::explanation::Explanation;
use crate::{ErrorCode, PointId, VmName};

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ContainerRefusal {
    ImageIsUnusable { reason: String },
    NoRestoreOrPromotion { work: PointId },
    DataOnRootDisk { vm: VmName, path: String },
    MountIsNew { vm: VmName, path: String },
}

impl ContainerRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::ImageIsUnusable { reason } => {
                Explanation::new(ErrorCode::Conflict, reason.as_str())
            }
            Self::NoRestoreOrPromotion { work } => {
                Explanation::malformed(format!("no restore or promotion has the id {work}"))
            }
            Self::MountIsNew { vm, path } => Explanation::new(
                ErrorCode::Conflict,
                format!("VM {vm} has not started since it got a volume at {path}, so that data may still be on its root disk"),
            )
            .then("start the VM once with its present image, and then repeat the update"),
            Self::DataOnRootDisk { vm, path } => Explanation::new(
                ErrorCode::Conflict,
                format!("VM {vm} keeps the data of {path} on its root disk, which an update replaces"),
            )
            .then(format!(
                "to keep the data, run `blixard volume create NAME --size SIZE` and `blixard vm set {vm} --volume NAME:{path}`, \
                 and start the VM once; to discard the data, run `blixard vm set {vm} --tmpfs {path}`"
            )),
        }
    }
}
