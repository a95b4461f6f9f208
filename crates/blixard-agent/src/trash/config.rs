//! Settings of the trash of a node.

use serde::{Deserialize, Serialize};

/// Limits on the trash of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct TrashConfig {
    /// Hours for which it keeps an entry. With 0, it keeps only what may be a last copy.
    pub keep_hours: u32,
}

impl Default for TrashConfig {
    fn default() -> Self {
        Self { keep_hours: 24 }
    }
}
