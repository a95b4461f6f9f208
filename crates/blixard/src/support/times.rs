//! Parses points in time, as people type them and as `date` and `journalctl` print them.

use std::time::{Duration, SystemTime};

use chrono::{
    DateTime, FixedOffset, Local, NaiveDate, NaiveDateTime, NaiveTime, TimeDelta, TimeZone,
};

/// Forms of a date with a time, without a zone. The last two are those of `journalctl` and `date`.
const FORMS: [&str; 6] = [
    "%Y-%m-%dT%H:%M:%S%.f",
    "%Y-%m-%dT%H:%M",
    "%Y-%m-%d %H:%M:%S%.f",
    "%Y-%m-%d %H:%M",
    "%a %Y-%m-%d %H:%M:%S%.f",
    "%a %b %e %H:%M:%S %Y",
];

/// Parses a point in time. Without an offset, it is in the time zone of this host.
pub(crate) fn parse(text: &str) -> Option<SystemTime> {
    let text = text.trim().to_uppercase();
    if let Some(seconds) = text.strip_prefix('@') {
        return SystemTime::UNIX_EPOCH
            .checked_add(Duration::try_from_secs_f64(seconds.parse().ok()?).ok()?);
    }
    if let Ok(time) = DateTime::parse_from_rfc2822(&text) {
        return Some(time.into());
    }

    // `date -Ins` puts a comma before the fraction.
    match split_offset(&text.replace(',', ".")) {
        (rest, Some(offset)) => in_zone(&rest, &offset),
        (rest, None) => in_zone(&rest, &Local),
    }
}

/// Separates the offset from UTC, if the text has one.
fn split_offset(text: &str) -> (String, Option<FixedOffset>) {
    let utc = FixedOffset::east_opt(0);
    if let Some(name) = [" UTC", " GMT"]
        .into_iter()
        .find(|name| text.contains(name))
    {
        // In `UTC+2`, the offset follows the name.
        let (rest, offset) = split_offset(&text.replacen(name, "", 1));
        return (rest, offset.or(utc));
    }
    if let Some(rest) = text.strip_suffix('Z') {
        return (rest.to_owned(), utc);
    }

    // A sign before the first colon belongs to the date.
    if let Some(sign) = text.rfind(['+', '-'])
        && text[..sign].contains(':')
        && let Some(offset) = parse_offset(&text[sign..])
    {
        return (text[..sign].to_owned(), Some(offset));
    }
    (text.to_owned(), None)
}

/// Parses `+02:00`, `+0200`, `+02` or `+2`.
fn parse_offset(text: &str) -> Option<FixedOffset> {
    let (sign, digits) = text.split_at(1);
    let digits = digits.replacen(':', "", 1);
    let complete = if digits.len() <= 2 {
        format!("{digits:0>2}00")
    } else {
        format!("{digits:0>4}")
    };
    if digits.is_empty() || complete.len() != 4 {
        return None;
    }
    format!("{sign}{complete}").parse().ok()
}

fn in_zone<Zone: TimeZone>(text: &str, zone: &Zone) -> Option<SystemTime> {
    let time = wall_clock_time(text.trim(), Local::now().with_timezone(zone).date_naive())?;

    // When clocks go forward, a time may not occur at all.
    earliest_in(zone, time)
        .or_else(|| earliest_in(zone, time.checked_add_signed(TimeDelta::hours(1))?))
}

/// Returns the first moment at which the clocks of a zone show a time. When clocks go back, a time occurs twice.
fn earliest_in<Zone: TimeZone>(zone: &Zone, time: NaiveDateTime) -> Option<SystemTime> {
    let found = zone.from_local_datetime(&time);
    let earliest = found.clone().earliest()?.min(found.latest()?);
    Some(earliest.into())
}

fn time_of_day(text: &str) -> Option<NaiveTime> {
    ["%H:%M:%S%.f", "%H:%M"]
        .iter()
        .find_map(|form| NaiveTime::parse_from_str(text, form).ok())
}

fn wall_clock_time(text: &str, today: NaiveDate) -> Option<NaiveDateTime> {
    let day = match text {
        "TODAY" => Some(today),
        "YESTERDAY" => today.pred_opt(),
        "TOMORROW" => today.succ_opt(),
        _ => NaiveDate::parse_from_str(text, "%Y-%m-%d").ok(),
    };
    let time = if let Some(day) = day {
        day.and_time(NaiveTime::MIN)
    } else if let Some(time) = time_of_day(text) {
        today.and_time(time)
    } else {
        FORMS
            .iter()
            .find_map(|form| NaiveDateTime::parse_from_str(text, form).ok())?
    };

    // A year with two digits is more likely a day, as in 14-11-23.
    if chrono::Datelike::year(&time) < 1000 {
        return None;
    }
    Some(time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_with_a_zone_are_read_as_programs_print_them() {
        for text in [
            "2023-11-14T22:13:00Z",
            "2023-11-14t22:13:00.000z",
            " 2023-11-14 22:13 UTC",
            "2023-11-15T00:13:00+02:00",
            "2023-11-15T00:13+02",
            "2023-11-15 00:13 UTC+2",
            "2023-11-15T03:43:00,000000000+05:30",
            "2023-11-14 14:13:00 -0800",
            "Tue, 14 Nov 2023 23:13:00 +0100",
            "Tue Nov 14 22:13:00 UTC 2023",
            "Tue 2023-11-14 22:13:00 UTC",
            "@1699999980",
        ] {
            assert_eq!(
                parse(text),
                Some(SystemTime::UNIX_EPOCH + Duration::from_secs(1_699_999_980)),
                "{text}"
            );
        }
        for text in [
            "",
            "5",
            "14-11-2023",
            "14-11-23",
            "2023-02-30",
            "22:13+",
            "22:13+ö",
            "22:13 CET",
            "@-1",
            "@1e99",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
