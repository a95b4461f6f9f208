//! Reasons to refuse a command about nodes.

use serde::{Deserialize, Serialize};

use crate::cluster::FeatureLevel;
use crate::explanation::Explanation;
use crate::{ErrorCode, NodeId, text};

/// From feature level 5 on, the state stores a variant by its position, so a new variant comes last.
///
/// Below that level the state stores the message, which must be equal on all releases. Before rewording a message, keep
/// its old text in `compat/refusals.rs`. A variant without an arm there uses the text of `explain`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum MemberRefusal {
    LabelIsConfigured {
        key: String,
        node: NodeId,
    },
    InUse {
        node: NodeId,
        volumes: String,
    },
    NeedsLevel {
        needed: FeatureLevel,
        level: FeatureLevel,
    },
    ReleaseIsTooOld {
        node: NodeId,
        version: String,
        level: FeatureLevel,
        release: String,
    },
    SurvivorIsLost {
        node: NodeId,
    },
}

impl MemberRefusal {
    /// Returns the code, the message and the next step. `then` also appends the step to the message, and `with_hint`
    /// does not. `{node}` gives `node 2`, and `{node:#}` gives `2`, for the argument of a command.
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::LabelIsConfigured { key, node } => Explanation::new(
                ErrorCode::Conflict,
                text!("the label {key} is in the configuration of {node}", node),
            )
            .then("remove it there, and restart Blixard on that host"),
            Self::InUse { node, volumes } => Explanation::new(
                ErrorCode::InUse,
                text!("{node} has the volumes {volumes}", node),
            )
            .then(text!(
                "run `blixard host drain {node:#}`, delete them, or add --force",
                node
            )),
            Self::NeedsLevel { needed, level } => Explanation::not_allowed(format!(
                "this needs feature level {needed}, and the cluster has level {level}"
            ))
            .with_code(ErrorCode::NeedsUpgrade)
            .then("see `blixard cluster upgrade`"),
            Self::ReleaseIsTooOld {
                node,
                version,
                level,
                release,
            } => Explanation::not_allowed(text!(
                "{node} runs Blixard {version}, and the cluster has feature level {level}",
                node
            ))
            .with_code(ErrorCode::NeedsUpgrade)
            .then(format!("install Blixard {release} or newer")),
            Self::SurvivorIsLost { node } => Explanation::invalid(text!(
                "the cluster continues with {node}, so that host cannot be named as lost",
                node
            ))
            .with_hint("name only the hosts that are gone for good"),
        }
    }
}
