//! Reasons to refuse a command about nodes.

use serde::{Deserialize, Serialize};

use crate::explanation::Explanation;
use crate::{ErrorCode, NodeId};

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum MemberRefusal {
    LabelIsConfigured { key: String, node: NodeId },
    InUse { node: NodeId, volumes: String },
}

impl MemberRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::LabelIsConfigured { key, node } => Explanation::new(
                ErrorCode::Conflict,
                format!("the label {key} is in the configuration of node {node}"),
            )
            .then("remove it there, and restart the node"),
            Self::InUse { node, volumes } => Explanation::new(
                ErrorCode::InUse,
                format!("node {node} has the volumes {volumes}"),
            )
            .then(format!(
                "run `blixard host drain {node}`, delete them, or add --force"
            )),
        }
    }
}
