//! Labels that admins give to a node through the cluster, beside those of the node's configuration.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::limits::{self, LABELS_MAX};

/// The two sources of a node's labels. [`Node::labels`](crate::Node::labels) has the result.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct NodeLabels {
    /// Labels that an admin has assigned. They take precedence.
    pub assigned: BTreeMap<String, String>,
    /// Labels of the node's configuration, as the node last reported them.
    pub configured: BTreeMap<String, String>,
}

/// Change of the labels that are assigned to a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct LabelChange {
    /// Labels to assign. They take precedence over those of the node's configuration.
    #[schemars(schema_with = "limits::labels_schema")]
    pub set: BTreeMap<String, String>,
    /// Keys of assigned labels to remove. A label of the configuration with that key then counts again.
    #[schemars(with = "Vec<String>", length(max = LABELS_MAX))]
    pub unset: BTreeSet<String>,
}

impl NodeLabels {
    /// Returns the labels that count. A configuration that has grown past the limit loses its last keys, because a
    /// refused record would also keep the node's new addresses out of the cluster.
    pub(crate) fn merged(&self) -> BTreeMap<String, String> {
        let mut labels = self.assigned.clone();
        for (key, value) in &self.configured {
            if labels.len() < LABELS_MAX {
                labels.entry(key.clone()).or_insert_with(|| value.clone());
            }
        }
        labels
    }
}
