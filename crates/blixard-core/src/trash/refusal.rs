//! Reasons to refuse a restore from the trash.

use serde::{Deserialize, Serialize};

use crate::explanation::Explanation;

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TrashRefusal {
    SnapshotNamedTwice,
    NeedsDiskAndImage,
}

impl TrashRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::SnapshotNamedTwice => Explanation::malformed("two snapshots have one name"),
            Self::NeedsDiskAndImage => {
                Explanation::malformed("the VM needs its disk and the image below it")
            }
        }
    }
}
