//! Feature level of the cluster.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Feature level of the cluster, which limits what its nodes write and which releases they may run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct LevelView {
    /// Number of the level: 1 allows all releases, 2 needs release 0.2.0 or newer.
    pub level: u8,
}
