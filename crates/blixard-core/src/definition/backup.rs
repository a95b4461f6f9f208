//! Backup policy of a VM: when its node makes backups, and which of them stay. All times are in UTC.

use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::is_default;
use super::text::{self, Text, shortened};
use crate::{TargetName, UnixMs};

const MINUTE_S: u64 = 60;
const HOUR_S: u64 = 60 * MINUTE_S;
const DAY_S: u64 = 24 * HOUR_S;
const WEEK_S: u64 = 7 * DAY_S;
/// Limits of the time between two backups.
const INTERVAL_S_MIN: u64 = 10;
const INTERVAL_S_MAX: u64 = 366 * DAY_S;
/// Intervals with a name, and the units of all others.
const NAMED_INTERVALS: [(&str, u64); 3] =
    [("hourly", HOUR_S), ("daily", DAY_S), ("weekly", WEEK_S)];
const INTERVAL_UNITS: [(&str, u64); 5] = [
    ("w", WEEK_S),
    ("d", DAY_S),
    ("h", HOUR_S),
    ("m", MINUTE_S),
    ("s", 1),
];
/// Units of a retention: single backups, hours, days, weeks, months and years.
const RETENTION_UNITS: [&str; 6] = ["", "h", "d", "w", "mo", "y"];

const SCHEDULE_PATTERN: &str = "^(hourly|(daily|weekly)(@[0-9]{1,2}:[0-9]{2})?|[0-9]+[smhdw])$";
const RETENTION_PATTERN: &str = "^(all|[0-9]+(h|d|w|mo|y)?(, *[0-9]+(h|d|w|mo|y)?)*)$";

/// Scheduled backups of a VM.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BackupPolicy {
    /// Target that gets the backups.
    pub target: TargetName,
    /// Schedule in UTC: `hourly`, `daily`, `weekly`, `daily@02:30`, or an interval such as `6h`. Default: `daily`.
    #[serde(default, skip_serializing_if = "is_default", with = "text::one")]
    #[schemars(with = "String", regex(pattern = SCHEDULE_PATTERN))]
    pub every: Schedule,
    /// Scheduled backups that stay: `all`, or numbers with the units `h`, `d`, `w`, `mo` and `y`, or without a unit for
    /// the last ones. Default: `7d,4w,6mo`.
    #[serde(default, skip_serializing_if = "is_default", with = "text::one")]
    #[schemars(with = "String", regex(pattern = RETENTION_PATTERN))]
    pub keep: Retention,
}

impl BackupPolicy {
    /// Creates a policy with the default schedule and retention.
    pub fn new(target: TargetName) -> Self {
        Self {
            target,
            every: Schedule::default(),
            keep: Retention::default(),
        }
    }
}

impl fmt::Display for BackupPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({}, keep {})", self.target, self.every, self.keep)
    }
}

/// Division of time into periods, each of which gets one backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Schedule {
    interval_s: u64,
    /// Time of day at which a period begins.
    offset_s: u64,
}

impl Schedule {
    /// Returns the number of the period that contains a time. Weeks begin on Monday.
    pub(crate) fn period(self, at: UnixMs) -> u64 {
        // 1970 began on a Thursday. The further week keeps the sum positive.
        (at.0 / 1000 + 3 * DAY_S + WEEK_S - self.offset_s) / self.interval_s
    }

    pub(crate) fn interval_ms(self) -> u64 {
        self.interval_s * 1000
    }
}

impl Default for Schedule {
    fn default() -> Self {
        Self {
            interval_s: DAY_S,
            offset_s: 0,
        }
    }
}

impl FromStr for Schedule {
    type Err = String;

    fn from_str(given: &str) -> Result<Self, String> {
        let text = given.trim().to_ascii_lowercase();
        let (interval, time) = text
            .split_once('@')
            .map_or((&text[..], None), |(interval, time)| (interval, Some(time)));
        let read = || {
            let named = NAMED_INTERVALS
                .iter()
                .find(|(name, _)| *name == interval)
                .map(|(_, seconds)| *seconds);
            let counted = |(unit, seconds): &(&str, u64)| {
                interval
                    .strip_suffix(unit)?
                    .parse::<u64>()
                    .ok()?
                    .checked_mul(*seconds)
            };
            let interval_s = named.or_else(|| INTERVAL_UNITS.iter().find_map(counted))?;
            let offset_s = time.map_or(Some(0), |time| {
                time_of_day(time).filter(|_| matches!(interval_s, DAY_S | WEEK_S))
            })?;
            Some(Self {
                interval_s,
                offset_s,
            })
        };

        let schedule =
            read().ok_or_else(|| format!("{:?} is not {}", shortened(given), Self::EXPECTED))?;
        if !(INTERVAL_S_MIN..=INTERVAL_S_MAX).contains(&schedule.interval_s) {
            return Err(format!(
                "backups every {schedule} are not possible: choose 10s to 366d"
            ));
        }
        Ok(schedule)
    }
}

/// Parses `HH:MM` to seconds.
fn time_of_day(text: &str) -> Option<u64> {
    let (hours, minutes) = text
        .split_once(':')
        .filter(|(_, minutes)| minutes.len() == 2)?;
    let (hours, minutes) = (hours.parse::<u64>().ok()?, minutes.parse::<u64>().ok()?);
    (hours < 24 && minutes < 60).then(|| hours * HOUR_S + minutes * MINUTE_S)
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some((name, _)) = NAMED_INTERVALS
            .iter()
            .find(|(_, seconds)| *seconds == self.interval_s)
        {
            f.write_str(name)?;
        } else if let Some((unit, seconds)) = INTERVAL_UNITS
            .iter()
            .find(|(_, unit)| self.interval_s.is_multiple_of(*unit))
        {
            write!(f, "{}{unit}", self.interval_s / seconds)?;
        }
        match self.offset_s {
            0 => Ok(()),
            offset_s => write!(
                f,
                "@{:02}:{:02}",
                offset_s / HOUR_S,
                offset_s % HOUR_S / MINUTE_S
            ),
        }
    }
}

impl Text for Schedule {
    const EXPECTED: &str = "a schedule such as hourly, daily, weekly, daily@02:30 or 6h";

    fn parse(text: &str) -> Result<Self, String> {
        text.parse()
    }

    fn text(&self) -> String {
        self.to_string()
    }
}

/// Numbers of hours, days and so on, whose newest backup stays. Periods without a backup do not count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention([u16; RETENTION_UNITS.len()]);

impl Retention {
    const ALL: Self = Self([0; RETENTION_UNITS.len()]);

    /// Returns the positions of the backups that may be deleted. Their times must be sorted, the newest first.
    pub fn expired(self, times: &[UnixMs]) -> Vec<usize> {
        let mut is_kept = vec![self == Self::ALL; times.len()];
        for (unit, count) in self.0.into_iter().enumerate() {
            let period = |position: usize| {
                let every = |interval_s| {
                    Schedule {
                        interval_s,
                        offset_s: 0,
                    }
                    .period(times[position])
                };
                let month = month_of(times[position]);
                [
                    position as u64,
                    every(HOUR_S),
                    every(DAY_S),
                    every(WEEK_S),
                    month,
                    month / 12,
                ][unit]
            };
            let newest = (0..times.len())
                .filter(|position| *position == 0 || period(*position) != period(position - 1));
            newest
                .take(count.into())
                .for_each(|position| is_kept[position] = true);
        }
        (0..times.len())
            .filter(|position| !is_kept[*position])
            .collect()
    }
}

/// Returns the number of months between January of 1970 and a time.
fn month_of(at: UnixMs) -> u64 {
    // The calendar repeats after 400 years.
    const CYCLE_DAYS: u64 = 400 * 365 + 97;
    let days = at.0 / 1000 / DAY_S;
    let (mut month, mut days) = (days / CYCLE_DAYS * 400 * 12, days % CYCLE_DAYS);
    loop {
        let year = 1970 + month / 12;
        let is_leap =
            year.is_multiple_of(4) && !year.is_multiple_of(100) || year.is_multiple_of(400);
        let length = [
            31,
            28 + u64::from(is_leap),
            31,
            30,
            31,
            30,
            31,
            31,
            30,
            31,
            30,
            31,
        ][(month % 12) as usize];
        if days < length {
            return month;
        }
        (month, days) = (month + 1, days - length);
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
        let (text, mut retention) = (given.trim().to_ascii_lowercase(), Self::ALL);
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
                let (given, expected) = (shortened(given), Self::EXPECTED);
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
