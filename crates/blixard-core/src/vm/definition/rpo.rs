//! Recovery point objective: the age that the replicas of a VM should not exceed.

use std::fmt;
use std::str::FromStr;

use super::text::{Text, shortened};

/// Matches the times up to [`SECONDS_MAX`]: 24 hours, 1,440 minutes, or 86,400 seconds. Zero needs no unit.
pub(super) const PATTERN: &str = "^0*(\
    0[hms]?|\
    ([1-9]|1[0-9]|2[0-4])h|\
    ([1-9][0-9]{0,2}|1[0-3][0-9]{2}|14[0-3][0-9]|1440)m|\
    ([1-9][0-9]{0,3}|[1-7][0-9]{4}|8[0-5][0-9]{3}|86[0-3][0-9]{2}|86400)s)$";
const UNITS: [(&str, u32); 3] = [("h", 3600), ("m", 60), ("s", 1)];
const SECONDS_MAX: u32 = 24 * 3600;

/// Age that a replica should not exceed, from 0 to 24 h. The default is 30 s.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rpo {
    seconds: u32,
}

impl Rpo {
    pub(super) const LOSS_MAX_DEFAULT: Self = Self { seconds: 300 };

    /// No flushed write may be missing.
    pub const ZERO: Self = Self { seconds: 0 };

    /// Returns true for [`Self::ZERO`].
    pub fn is_zero(self) -> bool {
        self == Self::ZERO
    }

    /// Returns the age in milliseconds.
    pub fn ms(self) -> u64 {
        u64::from(self.seconds) * 1000
    }
}

impl Default for Rpo {
    fn default() -> Self {
        Self { seconds: 30 }
    }
}

impl FromStr for Rpo {
    type Err = String;

    fn from_str(given: &str) -> Result<Self, String> {
        let text = given.trim().to_ascii_lowercase();
        if text.parse() == Ok(0_u32) {
            return Ok(Self::ZERO);
        }
        let seconds = UNITS.iter().find_map(|(unit, unit_s)| {
            let count: u32 = text.strip_suffix(unit)?.parse().ok()?;
            count.checked_mul(*unit_s)
        });
        match seconds {
            Some(seconds @ 0..=SECONDS_MAX) => Ok(Self { seconds }),
            _ => Err(format!("{:?} is not {}", shortened(given), Self::EXPECTED)),
        }
    }
}

impl fmt::Display for Rpo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (unit, seconds) = UNITS
            .into_iter()
            .find(|(_, unit)| self.seconds >= *unit && self.seconds.is_multiple_of(*unit))
            .unwrap_or(("s", 1));
        write!(f, "{}{unit}", self.seconds / seconds)
    }
}

impl Text for Rpo {
    const EXPECTED: &str = "a time from 0 to 24h, such as 30s or 5m";

    fn parse(text: &str) -> Result<Self, String> {
        text.parse()
    }

    fn text(&self) -> String {
        self.to_string()
    }
}
