//! Reasons to refuse a command about the disks of a VM during a restore.

use serde::{Deserialize, Serialize};

use crate::ErrorCode;
use crate::explanation::Explanation;
use crate::vm::VmName;

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum PointRefusal {
    IsBeingRestored { vm: VmName },
}

impl PointRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::IsBeingRestored { vm } => Explanation::new(
                ErrorCode::Conflict,
                format!("the disk of VM {vm} is being restored"),
            )
            .then(format!("`blixard vm show {vm}` shows when that ends")),
        }
    }
}
