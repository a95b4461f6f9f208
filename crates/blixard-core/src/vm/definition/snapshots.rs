//! Scheduled snapshots of a VM: when its node makes them, and which of them stay.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::backup::{RETENTION_PATTERN, Retention};
use super::schedule::{SCHEDULE_PATTERN, Schedule};
use super::text::{self, Text, shortened};
use crate::limits::{Checked, SCHEDULED_SNAPSHOTS_MAX};
use crate::vm::VmRefusal;

/// Schedule and retention of snapshots, as in `hourly:24` or `hourly:24h,7d`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotPolicy {
    /// Periods, each of which gets one snapshot.
    pub every: Schedule,
    /// Scheduled snapshots that stay.
    pub keep: Retention,
}

impl SnapshotPolicy {
    /// Checks that this release knows the time zone, as [`BackupPolicy::check_zones`](super::BackupPolicy::check_zones)
    /// does.
    ///
    /// # Errors
    /// The unknown zone, with an example.
    pub fn check_zone(self) -> Result<(), String> {
        self.every.with_known_zone().map(drop)
    }

    pub(crate) fn check(self) -> Checked {
        match self.keep.most_kept() {
            Some(..=SCHEDULED_SNAPSHOTS_MAX) => Ok(()),
            _ => Err(VmRefusal::KeepsTooManySnapshots {
                max: SCHEDULED_SNAPSHOTS_MAX,
                schedule: self.to_string(),
            }
            .into()),
        }
    }
}

impl Text for SnapshotPolicy {
    const EXPECTED: &str =
        "a schedule with a retention, such as hourly:24, daily@02:30:7 or hourly:24h,7d";

    fn parse(given: &str) -> Result<Self, String> {
        let unreadable = || format!("{:?} is not {}", shortened(given), Self::EXPECTED);
        let (every, keep) = given.rsplit_once(':').ok_or_else(unreadable)?;
        // The colon of `daily@02:30` belongs to its time.
        if every.contains('@') && !every.contains(':') {
            return Err(unreadable());
        }
        Ok(Self {
            every: Schedule::parse(every)?,
            keep: keep.parse()?,
        })
    }

    fn text(&self) -> String {
        self.to_string()
    }
}

impl FromStr for SnapshotPolicy {
    type Err = String;

    fn from_str(given: &str) -> Result<Self, String> {
        let mut policy = Self::parse(given)?;
        policy.every = policy.every.with_known_zone()?;
        Ok(policy)
    }
}

impl fmt::Display for SnapshotPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.every, self.keep)
    }
}

impl Serialize for SnapshotPolicy {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        text::one::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for SnapshotPolicy {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        text::one::deserialize(deserializer)
    }
}

impl JsonSchema for SnapshotPolicy {
    fn schema_name() -> Cow<'static, str> {
        "SnapshotPolicy".into()
    }

    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        let inner = |pattern: &'static str| pattern.trim_matches(['^', '$']);
        let every = inner(SCHEDULE_PATTERN);
        let keep = inner(RETENTION_PATTERN);
        schemars::json_schema!({ "type": "string", "pattern": format!("^{every}:{keep}$") })
    }
}
