//! Reasons to refuse a command about the image of a container.

use serde::{Deserialize, Serialize};

use crate::ErrorCode;
use crate::explanation::Explanation;

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ContainerRefusal {
    ImageIsUnusable { reason: String },
}

impl ContainerRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::ImageIsUnusable { reason } => Explanation::new(ErrorCode::Conflict, reason),
        }
    }
}
