//! Reasons to refuse a recipient of notifications.

use serde::{Deserialize, Serialize};

use crate::explanation::Explanation;

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum NotificationRefusal {
    NoTopic,
}

impl NotificationRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::NoTopic => Explanation::invalid("a recipient needs at least one topic")
                .with_hint("choose at least one topic"),
        }
    }
}
