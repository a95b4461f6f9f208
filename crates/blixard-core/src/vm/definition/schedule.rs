//! Schedules: divisions of time into periods, each of which gets one backup or verification.

use std::fmt;
use std::str::FromStr;

use super::calendar::{Clock, DAY_S, ZoneName, month_of, start_of_month_s};
use super::text::{Text, shortened};
use crate::UnixMs;
use crate::cluster::FeatureLevel;

const MINUTE_S: i64 = 60;
const HOUR_S: i64 = 60 * MINUTE_S;
const WEEK_S: i64 = 7 * DAY_S;
/// Time from a Monday to the beginning of 1970, which was a Thursday.
const SINCE_MONDAY_S: i64 = 3 * DAY_S;
/// Limits of the time between two backups.
const INTERVAL_S_MIN: i64 = 10;
const INTERVAL_S_MAX: i64 = 366 * DAY_S;
/// Cycles with a name, and the units of all others.
const NAMED_CYCLES: [(&str, Cycle); 4] = [
    ("hourly", Cycle::HOUR),
    ("daily", Cycle::DAY),
    ("weekly", Cycle::WEEK),
    ("monthly", Cycle::Month),
];
const INTERVAL_UNITS: [(&str, i64); 5] = [
    ("w", WEEK_S),
    ("d", DAY_S),
    ("h", HOUR_S),
    ("m", MINUTE_S),
    ("s", 1),
];
const WEEKDAYS: [&str; 7] = [
    "monday",
    "tuesday",
    "wednesday",
    "thursday",
    "friday",
    "saturday",
    "sunday",
];

pub(super) const SCHEDULE_PATTERN: &str = "^(hourly|(daily|weekly|monthly|mon|tue|wed|thu|fri|sat|sun)(@[0-9]{1,2}:[0-9]{2})?( [A-Za-z0-9/_+-]+)?|[0-9]+[smhdw])$";

/// Length of a period.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cycle {
    Seconds(i64),
    Month,
}

/// Division of time into periods, each of which gets one backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Schedule {
    cycle: Cycle,
    /// Time between the beginning of a day, week or month and that of its period.
    offset_s: i64,
    /// Zone whose clocks count. Without one, those of UTC do.
    zone: Option<ZoneName>,
}

impl Cycle {
    pub(super) const HOUR: Self = Self::Seconds(HOUR_S);

    pub(super) const DAY: Self = Self::Seconds(DAY_S);

    pub(super) const WEEK: Self = Self::Seconds(WEEK_S);

    /// Returns the number of the cycle that contains a local time. Weeks begin on Monday.
    pub(super) fn number(self, local_s: i64) -> i64 {
        match self {
            // All releases must agree on the periods. The first release with schedules counted from one week earlier,
            // so `WEEK_S` has to stay in the sum.
            Self::Seconds(length_s) => (local_s + SINCE_MONDAY_S + WEEK_S).div_euclid(length_s),
            Self::Month => month_of(local_s),
        }
    }

    fn start_s(self, number: i64) -> i64 {
        match self {
            Self::Seconds(length_s) => number * length_s - SINCE_MONDAY_S - WEEK_S,
            Self::Month => start_of_month_s(number),
        }
    }

    fn has_time_of_day(self) -> bool {
        matches!(self, Self::DAY | Self::WEEK | Self::Month)
    }
}

pub(super) fn seconds(at: UnixMs) -> i64 {
    (at.0 / 1000) as i64
}

impl Schedule {
    pub(super) fn clock(self) -> Clock {
        Clock::of(self.zone)
    }

    fn start_s(self, period: i64, clock: &Clock) -> i64 {
        clock.utc_s(self.cycle.start_s(period) + self.offset_s)
    }

    /// Returns the number of the period that contains a time.
    pub(crate) fn period(self, at: UnixMs) -> i64 {
        let clock = self.clock();
        let at_s = seconds(at);
        let shown = self.cycle.number(clock.local_s(at_s) - self.offset_s);
        // A change of the clocks must neither repeat a period, nor begin one early.
        if self.start_s(shown + 1, &clock) <= at_s {
            return shown + 1;
        }
        if self.start_s(shown, &clock) > at_s {
            return shown - 1;
        }
        shown
    }

    /// Returns the beginning of the period after the one that contains a time.
    pub(crate) fn next_after(self, at: UnixMs) -> UnixMs {
        let start_s = self.start_s(self.period(at) + 1, &self.clock());
        UnixMs((start_s as u64).saturating_mul(1000))
    }

    /// Returns the length of its shortest period.
    pub(crate) fn interval_ms(self) -> u64 {
        let length_s = match self.cycle {
            Cycle::Seconds(length_s) => length_s,
            Cycle::Month => 28 * DAY_S,
        };
        length_s as u64 * 1000
    }

    /// Returns its time of day as `HH:MM`, if it has one and no zone. That time is in UTC.
    #[doc(hidden)]
    pub fn time_in_utc(self) -> Option<String> {
        let time_s = self.offset_s % DAY_S;
        (time_s > 0 && self.zone.is_none()).then(|| time_text(time_s))
    }

    /// Returns the lowest feature level whose releases can read its text.
    pub(crate) fn level(self) -> FeatureLevel {
        if self.cycle == Cycle::Month || self.offset_s >= DAY_S || self.zone.is_some() {
            return FeatureLevel::FOURTH;
        }
        FeatureLevel::THIRD
    }

    /// Returns the schedule with its time zone as the database writes it.
    pub(super) fn with_known_zone(mut self) -> Result<Self, String> {
        self.zone = self.zone.map(known_zone).transpose()?;
        Ok(self)
    }
}

impl Default for Schedule {
    fn default() -> Self {
        Self {
            cycle: Cycle::DAY,
            offset_s: 0,
            zone: None,
        }
    }
}

impl FromStr for Schedule {
    type Err = String;

    fn from_str(given: &str) -> Result<Self, String> {
        Self::parse(given)?.with_known_zone()
    }
}

/// Reads the part of a schedule before its time of day. Returns the cycle, and the offset of its day.
fn read_cycle(word: &str) -> Option<(Cycle, i64)> {
    if let Some((_, cycle)) = NAMED_CYCLES.iter().find(|(name, _)| *name == word) {
        return Some((*cycle, 0));
    }
    if let Some(day) = WEEKDAYS
        .iter()
        .position(|day| *day == word || day[..3] == *word)
    {
        return Some((Cycle::WEEK, day as i64 * DAY_S));
    }
    INTERVAL_UNITS.iter().find_map(|(unit, unit_s)| {
        let count: u32 = word.strip_suffix(unit)?.parse().ok()?;
        Some((Cycle::Seconds(i64::from(count) * unit_s), 0))
    })
}

/// Parses `HH:MM` to seconds.
pub(super) fn time_of_day(text: &str) -> Option<i64> {
    let (hours, minutes) = text.split_once(':')?;
    if minutes.len() != 2 {
        return None;
    }
    let hours = i64::from(hours.parse::<u8>().ok()?);
    let minutes = i64::from(minutes.parse::<u8>().ok()?);
    (hours < 24 && minutes < 60).then_some(hours * HOUR_S + minutes * MINUTE_S)
}

/// Returns a time of day as `HH:MM`.
pub(super) fn time_text(time_s: i64) -> String {
    format!("{:02}:{:02}", time_s / HOUR_S, time_s % HOUR_S / MINUTE_S)
}

/// Parses the name of a time zone. UTC is `Some(None)`.
pub(super) fn read_zone(name: &str) -> Option<Option<ZoneName>> {
    if name.eq_ignore_ascii_case("UTC") {
        return Some(None);
    }
    ZoneName::new(name).map(Some)
}

/// Returns the name of a time zone as the database writes it.
pub(super) fn known_zone(zone: ZoneName) -> Result<ZoneName, String> {
    zone.known()
        .ok_or_else(|| format!("the time zone {zone} is unknown: use one like Europe/Berlin"))
}

fn read_schedule(text: &str) -> Option<Schedule> {
    let (times, zone) = match text.split_once(' ') {
        Some((times, zone)) => (times, Some(zone.trim())),
        None => (text, None),
    };
    let times = times.to_ascii_lowercase();
    let (word, time) = match times.split_once('@') {
        Some((word, time)) => (word, Some(time)),
        None => (times.as_str(), None),
    };
    let (cycle, mut offset_s) = read_cycle(word)?;
    if (time.is_some() || zone.is_some()) && !cycle.has_time_of_day() {
        return None;
    }
    if let Some(time) = time {
        offset_s += time_of_day(time)?;
    }
    let zone = match zone {
        Some(name) => read_zone(name)?,
        None => None,
    };
    Some(Schedule {
        cycle,
        offset_s,
        zone,
    })
}

impl Text for Schedule {
    const EXPECTED: &str = "a schedule such as hourly, 6h, daily@02:30, sun@02:30, monthly or \"daily@02:30 Europe/Berlin\"";

    fn parse(given: &str) -> Result<Self, String> {
        let text = given.trim();
        // Other programs write months as `M`. In lower case, that would silently mean minutes here.
        if let Some(count) = text.strip_suffix('M')
            && let Ok(count) = count.parse::<u32>()
        {
            return Err(format!(
                "{count}M may mean minutes or months: write {count}m or monthly"
            ));
        }
        let Some(schedule) = read_schedule(text) else {
            return Err(format!("{:?} is not {}", shortened(given), Self::EXPECTED));
        };
        if let Cycle::Seconds(length_s) = schedule.cycle
            && !(INTERVAL_S_MIN..=INTERVAL_S_MAX).contains(&length_s)
        {
            return Err(format!(
                "backups every {schedule} are not possible: choose 10s to 366d"
            ));
        }
        Ok(schedule)
    }

    fn text(&self) -> String {
        self.to_string()
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let day = (self.offset_s / DAY_S) as usize;
        let named = NAMED_CYCLES.iter().find(|(_, cycle)| *cycle == self.cycle);
        if day > 0 {
            f.write_str(&WEEKDAYS[day][..3])?;
        } else if let Some((name, _)) = named {
            f.write_str(name)?;
        } else if let Cycle::Seconds(length_s) = self.cycle
            && let Some((unit, unit_s)) = INTERVAL_UNITS
                .iter()
                .find(|(_, unit_s)| length_s % unit_s == 0)
        {
            write!(f, "{}{unit}", length_s / unit_s)?;
        }

        let time_s = self.offset_s % DAY_S;
        if time_s > 0 {
            write!(f, "@{}", time_text(time_s))?;
        }
        match self.zone {
            Some(zone) => write!(f, " {zone}"),
            None => Ok(()),
        }
    }
}
