//! Reasons to refuse a command about logins.

use serde::{Deserialize, Serialize};

use crate::ErrorCode;
use crate::explanation::Explanation;

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum LoginRefusal {
    Outdated,
}

impl LoginRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::Outdated => Explanation::new(
                ErrorCode::Conflict,
                "the login secret has been rotated again",
            ),
        }
    }
}
