//! Reasons to refuse a command about leases.

use serde::{Deserialize, Serialize};

use crate::ErrorCode;
use crate::explanation::Explanation;

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum LeaseRefusal {
    Outdated,
}

impl LeaseRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::Outdated => Explanation::new(
                ErrorCode::Conflict,
                "the lease or the protection has changed since this was decided",
            ),
        }
    }
}
