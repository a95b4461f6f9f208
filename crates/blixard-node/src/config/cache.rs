//! Settings of the images on a node.

pub use blixard_blobs::CacheMax;
use serde::{Deserialize, Serialize};

/// Limits on the images of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CacheConfig {
    /// Limit on their disk space.
    pub max: CacheMax,
}

impl Default for CacheConfig {
    fn default() -> Self {
        // The other half is for the disks of vms.
        Self {
            max: CacheMax::Percent(50),
        }
    }
}
