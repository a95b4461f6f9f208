//! Backup policy of a VM: when its node makes and verifies backups, and which of them stay.

use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::calendar::Clock;
use super::is_default;
use super::schedule::{Cycle, SCHEDULE_PATTERN, Schedule, seconds};
use super::text::{self, Text, shortened};
use crate::cluster::FeatureLevel;
use crate::{TargetName, UnixMs};

/// Units of a retention: single backups, hours, days, weeks, months and years.
const RETENTION_UNITS: [&str; 6] = ["", "h", "d", "w", "mo", "y"];

pub(super) const RETENTION_PATTERN: &str = "^(all|[0-9]+(h|d|w|mo|y)?(, *[0-9]+(h|d|w|mo|y)?)*)$";

/// Scheduled backups of a VM.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BackupPolicy {
    /// Target that gets the backups.
    pub target: TargetName,
    /// Schedule: `hourly`, `daily`, `weekly`, `monthly`, a day such as `sun`, or an interval such as `6h`. A time and
    /// its zone may follow, as in `daily@02:30 Europe/Berlin`. Default: `daily`, in UTC.
    #[serde(default, skip_serializing_if = "is_default", with = "text::one")]
    #[schemars(!skip_serializing_if, with = "String", regex(pattern = SCHEDULE_PATTERN))]
    pub every: Schedule,
    /// Scheduled backups that stay: `all`, or numbers with the units `h`, `d`, `w`, `mo` and `y`, or without a unit for
    /// the last ones. Default: `7d,4w,6mo`.
    #[serde(default, skip_serializing_if = "is_default", with = "text::one")]
    #[schemars(!skip_serializing_if, with = "String", regex(pattern = RETENTION_PATTERN))]
    pub keep: Retention,
    /// Schedule on which the VM's node reads all these backups, and checks their hashes. Default: never.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        with = "text::optional"
    )]
    #[schemars(with = "Option<String>", regex(pattern = SCHEDULE_PATTERN))]
    pub verify: Option<Schedule>,
}

impl BackupPolicy {
    /// Creates a policy with the default schedule and retention.
    pub fn new(target: TargetName) -> Self {
        Self {
            target,
            every: Schedule::default(),
            keep: Retention::default(),
            verify: None,
        }
    }

    /// Checks that this release knows the time zones. Apply must not depend on that, so the node that accepts a
    /// request calls this.
    ///
    /// # Errors
    /// The unknown zone, with an example.
    pub fn check_zones(&self) -> Result<(), String> {
        for schedule in self.schedules() {
            schedule.with_known_zone()?;
        }
        Ok(())
    }

    fn schedules(&self) -> impl Iterator<Item = Schedule> {
        [self.every].into_iter().chain(self.verify)
    }

    /// Returns the lowest feature level whose releases can read the policy.
    pub(crate) fn level(&self) -> FeatureLevel {
        match self.verify {
            Some(_) => FeatureLevel::FOURTH,
            None => self.every.level(),
        }
    }
}

impl fmt::Display for BackupPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({}, keep {}", self.target, self.every, self.keep)?;
        if let Some(schedule) = self.verify {
            write!(f, ", verify {schedule}")?;
        }
        f.write_str(")")
    }
}

/// Numbers of the periods that contain a backup, one for each of [`RETENTION_UNITS`].
type Periods = [i64; RETENTION_UNITS.len()];

fn calendar_periods(single: i64, at: UnixMs, clock: &Clock) -> Periods {
    let local_s = clock.local_s(seconds(at));
    let [hour, day, week, month] =
        [Cycle::HOUR, Cycle::DAY, Cycle::WEEK, Cycle::Month].map(|cycle| cycle.number(local_s));
    [single, hour, day, week, month, month.div_euclid(12)]
}

/// For each unit, such as hours or days, the number of recent periods whose newest backup stays. Periods without a
/// backup do not count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention([u16; RETENTION_UNITS.len()]);

impl Retention {
    /// Keeps all backups: counts that are all 0 stand for `all`.
    const ALL: Self = Self([0; RETENTION_UNITS.len()]);

    /// Returns the positions of the backups that may be deleted. Their times must be sorted, the newest first.
    pub fn expired(self, times: &[UnixMs]) -> Vec<usize> {
        if self == Self::ALL {
            return Vec::new();
        }
        let clock = Clock::of(None);
        let numbered = (0..).zip(times);
        let periods = numbered.map(|(position, at)| calendar_periods(position, *at, &clock));
        self.not_kept(&Vec::from_iter(periods))
    }

    /// Returns the positions of those points of a schedule that may be deleted. Their times must be sorted, the newest
    /// first.
    ///
    /// Each period between the newest point and `now` uses up the counts, as if the schedule had made a point in it. So
    /// the points of an earlier schedule expire when that schedule would have deleted them.
    pub(crate) fn expired_of(self, every: Schedule, times: &[UnixMs], now: UnixMs) -> Vec<usize> {
        let newest = match times.first() {
            Some(newest) if self != Self::ALL => newest,
            _ => return Vec::new(),
        };
        let clock = every.clock();
        // Points in one period of the schedule count as one, so that extra points do not push older ones out.
        let periods = |at: UnixMs| calendar_periods(every.period(at), at, &clock);

        let present = periods(now);
        let last = periods(*newest);
        let scheduled = present[0] - last[0];
        let mut keep = self;
        for (unit, count) in keep.0.iter_mut().enumerate() {
            let passed = scheduled.min(present[unit] - last[unit]);
            *count -= passed.clamp(0, i64::from(*count)) as u16;
        }
        keep.not_kept(&Vec::from_iter(times.iter().map(|at| periods(*at))))
    }

    /// Returns the most points that stay, or `None` if all do.
    pub(super) fn most_kept(self) -> Option<usize> {
        (self != Self::ALL).then(|| self.0.into_iter().map(usize::from).sum())
    }

    /// Returns the positions of the backups that no count keeps.
    fn not_kept(self, periods: &[Periods]) -> Vec<usize> {
        let mut is_kept = vec![false; periods.len()];
        for (unit, count) in self.0.into_iter().enumerate() {
            let newest = (0..periods.len()).filter(|position| {
                *position == 0 || periods[*position][unit] != periods[position - 1][unit]
            });
            for position in newest.take(count.into()) {
                is_kept[position] = true;
            }
        }
        (0..periods.len())
            .filter(|position| !is_kept[*position])
            .collect()
    }
}

impl Default for Retention {
    fn default() -> Self {
        Self([0, 0, 7, 4, 6, 0])
    }
}

impl FromStr for Retention {
    type Err = String;

    fn from_str(given: &str) -> Result<Self, String> {
        let text = given.trim().to_ascii_lowercase();
        let mut retention = Self::ALL;
        if text == "all" {
            return Ok(retention);
        }

        for rule in text.split(',').map(str::trim) {
            let (count, unit) = rule.split_at(
                rule.find(|c: char| !c.is_ascii_digit())
                    .unwrap_or(rule.len()),
            );
            let unit = RETENTION_UNITS
                .iter()
                .position(|known| *known == unit)
                .filter(|unit| retention.0[*unit] == 0);
            let Some((count @ 1.., unit)) = count.parse::<u16>().ok().zip(unit) else {
                let given = shortened(given);
                let expected = Self::EXPECTED;
                return Err(format!(
                    "{given:?} is not {expected}: use 1 to 65535 of h, d, w, mo and y, each at most once"
                ));
            };
            retention.0[unit] = count;
        }
        Ok(retention)
    }
}

impl fmt::Display for Retention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rules = self
            .0
            .iter()
            .zip(RETENTION_UNITS)
            .filter(|(count, _)| **count > 0);
        let rules: Vec<String> = rules
            .map(|(count, unit)| format!("{count}{unit}"))
            .collect();
        if rules.is_empty() {
            f.write_str("all")
        } else {
            f.write_str(&rules.join(","))
        }
    }
}

impl Text for Retention {
    const EXPECTED: &str = "a retention such as \"7d,4w,6mo\", \"10\" or \"all\"";

    fn parse(text: &str) -> Result<Self, String> {
        text.parse()
    }

    fn text(&self) -> String {
        self.to_string()
    }
}
