//! Hours: a part of each day, such as `08:00-23:00 Europe/Berlin`.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::calendar::{Clock, DAY_S, ZoneName};
use super::schedule::{known_zone, read_zone, seconds, time_of_day, time_text};
use super::text::{Text, one, shortened};
use crate::UnixMs;

pub(crate) const HOURS_PATTERN: &str =
    "^[0-9]{1,2}:[0-9]{2}-[0-9]{1,2}:[0-9]{2}( [A-Za-z0-9/_+-]+)?$";

/// A part of each day. It may cross midnight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hours {
    /// Times of day, which differ. The start belongs to the hours, and the end does not.
    start_s: i64,
    end_s: i64,
    /// Zone whose clocks count. Without one, those of UTC do.
    zone: Option<ZoneName>,
}

impl Hours {
    /// Returns true if the clocks of the zone show one of these times at an instant.
    pub(crate) fn contains(self, at: UnixMs) -> bool {
        let local_s = Clock::of(self.zone).local_s(seconds(at));
        (local_s - self.start_s).rem_euclid(DAY_S) < (self.end_s - self.start_s).rem_euclid(DAY_S)
    }

    /// Returns true if the hours name no time zone, and so are in UTC.
    pub fn is_in_utc(self) -> bool {
        self.zone.is_none()
    }

    /// Returns the hours with their time zone as the database writes it. Apply must not depend on that database, so the
    /// node that accepts a request calls this.
    ///
    /// # Errors
    /// The unknown zone, with an example.
    pub fn with_known_zone(mut self) -> Result<Self, String> {
        self.zone = self.zone.map(known_zone).transpose()?;
        Ok(self)
    }
}

fn read_hours(text: &str) -> Option<Hours> {
    let (times, zone) = match text.split_once(' ') {
        Some((times, zone)) => (times, read_zone(zone.trim())?),
        None => (text, None),
    };
    let (start, end) = times.split_once('-')?;
    let end = if end == "24:00" { "00:00" } else { end };
    Some(Hours {
        start_s: time_of_day(start)?,
        end_s: time_of_day(end)?,
        zone,
    })
}

impl Text for Hours {
    const EXPECTED: &str = "a part of the day such as 08:00-23:00 or \"22:00-06:00 Europe/Berlin\"";

    fn parse(given: &str) -> Result<Self, String> {
        let Some(hours) = read_hours(given.trim()) else {
            return Err(format!("{:?} is not {}", shortened(given), Self::EXPECTED));
        };
        if hours.start_s == hours.end_s {
            return Err(
                "the hours end when they begin: choose two different times, or no hours for the whole day"
                    .to_owned(),
            );
        }
        Ok(hours)
    }

    fn text(&self) -> String {
        self.to_string()
    }
}

impl FromStr for Hours {
    type Err = String;

    fn from_str(given: &str) -> Result<Self, String> {
        Self::parse(given)?.with_known_zone()
    }
}

impl fmt::Display for Hours {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", time_text(self.start_s), time_text(self.end_s))?;
        match self.zone {
            Some(zone) => write!(f, " {zone}"),
            None => Ok(()),
        }
    }
}

impl Serialize for Hours {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        one::serialize(self, to)
    }
}

impl<'de> Deserialize<'de> for Hours {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        one::deserialize(from)
    }
}
