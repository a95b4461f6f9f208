//! Ages that no change of the time of day affects. They come from the time since the boot of a host.

use serde::{Deserialize, Serialize};

use crate::BootId;

/// Instant on one host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Uptime {
    /// The boot of the host.
    pub boot: BootId,
    /// Milliseconds since that boot.
    pub ms: u64,
}

impl Uptime {
    /// Returns the milliseconds since an earlier instant. After a reboot, that time is unknown.
    pub fn since_ms(self, earlier: Self) -> Option<u64> {
        if self.boot != earlier.boot {
            return None;
        }
        self.ms.checked_sub(earlier.ms)
    }
}

/// Time for which a host has kept something. Only the time in which the host was on counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptTime {
    /// Milliseconds that were counted.
    pub ms: u64,
    /// Instant up to which they were counted.
    until: Uptime,
}

impl KeptTime {
    /// Begins to count.
    pub fn new(now: Uptime) -> Self {
        Self { ms: 0, until: now }
    }

    /// Returns the count at a later instant.
    pub fn at(self, now: Uptime) -> Self {
        // After a reboot, only the time since that boot is known to have passed.
        let passed_ms = now.since_ms(self.until).unwrap_or(now.ms);
        Self {
            ms: self.ms.saturating_add(passed_ms),
            until: now,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn uptime(boot: u8, ms: u64) -> Uptime {
        Uptime {
            boot: BootId([boot; 16]),
            ms,
        }
    }

    #[test]
    fn only_the_time_in_which_the_host_was_on_counts() {
        let kept = KeptTime::new(uptime(1, 500)).at(uptime(1, 800));
        assert_eq!(kept.ms, 300);
        assert_eq!(kept.at(uptime(2, 40)).ms, 340);
        assert_eq!(uptime(2, 900).since_ms(uptime(1, 800)), None);
    }
}
