//! Settings of the trash of a node.

use serde::{Deserialize, Serialize};

/// Least space that the trash leaves free by default. Guests cannot fill that between two checks.
const RESERVE_BYTES_MIN: u64 = 1 << 30;

/// Limits on the trash of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct TrashConfig {
    /// Hours for which the trash keeps an entry. With 0, the trash keeps only disks that may be the last copy.
    pub keep_hours: u32,
    /// Upper limit of the space that the trash leaves free on its file system, in GiB. Below that limit, the reserve is
    /// a tenth of the file system, and at least 1 GiB.
    pub reserve_max_gib: u32,
}

impl TrashConfig {
    /// Returns the bytes that the trash leaves free on a file system of a size.
    pub(super) fn reserve_bytes(self, total_bytes: u64) -> u64 {
        let wanted_bytes = (total_bytes / 10).max(RESERVE_BYTES_MIN);
        wanted_bytes.min(u64::from(self.reserve_max_gib) << 30)
    }
}

impl Default for TrashConfig {
    fn default() -> Self {
        Self {
            keep_hours: 24,
            reserve_max_gib: 20,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn the_reserve_is_a_tenth_within_its_limits() {
        let default = TrashConfig::default();
        assert_eq!(default.reserve_bytes(2 * GIB), GIB);
        assert_eq!(default.reserve_bytes(50 * GIB), 5 * GIB);
        assert_eq!(default.reserve_bytes(4000 * GIB), 20 * GIB);

        let with_limit = |reserve_max_gib| TrashConfig {
            reserve_max_gib,
            ..default
        };
        assert_eq!(with_limit(1).reserve_bytes(250 * GIB), GIB);
        assert_eq!(with_limit(0).reserve_bytes(250 * GIB), 0);
        assert_eq!(with_limit(u32::MAX).reserve_bytes(4000 * GIB), 400 * GIB);
    }
}
