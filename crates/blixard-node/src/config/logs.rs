//! Settings of the stored log.

use std::ops::RangeInclusive;

use anyhow::ensure;
use serde::{Deserialize, Serialize};

/// Sizes of the log in MiB. Each file of the smallest log takes the longest line.
const SIZES_MIB: RangeInclusive<u64> = 2..=1 << 20;

/// Settings of the log that a node stores for `blixard logs`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogsConfig {
    /// Disk space of the log in MiB: half for the node's lines, and half for those of its guests.
    pub max_mib: u64,
}

impl Default for LogsConfig {
    fn default() -> Self {
        Self { max_mib: 128 }
    }
}

impl LogsConfig {
    pub(super) fn check(&self) -> anyhow::Result<()> {
        let (least, most) = SIZES_MIB.into_inner();
        ensure!(SIZES_MIB.contains(&self.max_mib), "logs.max_mib must be between {least} and {most}");
        Ok(())
    }
}
