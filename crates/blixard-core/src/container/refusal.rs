//! Reasons to refuse a command about the image of a container.

use serde::{Deserialize, Serialize};

use crate::explanation::Explanation;
use crate::{ErrorCode, PointId};

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ContainerRefusal {
    ImageIsUnusable { reason: String },
    NoRestoreOrPromotion { work: PointId },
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
        }
    }
}
