//! The flags for the rate limit of a target, and its text.

use anyhow::bail;
use blixard_core::limits::BYTES_PER_S_MIN;
use blixard_core::{Hours, TargetLimit};
use clap::Args;

use crate::failure::Failure;
use crate::support::output;
use crate::support::values::{self, Rate};

/// Word for a limit without hours.
const ALWAYS: &str = "always";

/// Hours of a limit; `None` for the whole day.
#[derive(Debug, Clone, Copy)]
struct LimitedHours(Option<Hours>);

#[derive(Debug, Args)]
pub(in crate::commands) struct LimitFlags {
    /// Limit the rate at which each host writes to the target, as in 500KiB/s or 2MiB/s. `none` removes the limit.
    #[arg(long, value_name = "RATE", value_parser = rate)]
    limit: Option<Rate>,
    /// Apply the limit only in these hours, as in 08:00-23:00 (UTC) or "22:00-06:00 Europe/Berlin". `always` removes
    /// the hours.
    #[arg(long, value_name = "HOURS", value_parser = hours)]
    hours: Option<LimitedHours>,
}

fn rate(text: &str) -> Result<Rate, String> {
    match values::rate(text)? {
        Rate(Some(bytes_per_s)) if bytes_per_s < BYTES_PER_S_MIN => Err(format!(
            "a limit is at least {}KiB/s: choose a higher rate, or none",
            BYTES_PER_S_MIN >> 10
        )),
        rate => Ok(rate),
    }
}

fn hours(text: &str) -> Result<LimitedHours, String> {
    if text.trim().eq_ignore_ascii_case(ALWAYS) {
        return Ok(LimitedHours(None));
    }
    text.parse().map(|hours| LimitedHours(Some(hours)))
}

impl LimitFlags {
    pub(super) fn is_given(&self) -> bool {
        self.limit.is_some() || self.hours.is_some()
    }

    /// Returns the limit that results from the present one. A part without a flag stays as it is.
    pub(super) fn applied_to(
        &self,
        present: Option<TargetLimit>,
    ) -> anyhow::Result<Option<TargetLimit>> {
        let rate = match self.limit {
            Some(Rate(rate)) => rate,
            None => present.map(|limit| limit.bytes_per_s),
        };
        let hours = match self.hours {
            Some(LimitedHours(hours)) => hours,
            None => present.and_then(|limit| limit.hours),
        };
        if rate.is_none() && matches!(self.hours, Some(LimitedHours(Some(_)))) {
            let failure = Failure::usage(
                "--hours says when a limit applies, and the target would have no limit",
            );
            bail!(failure.next_step("give a rate, as in --limit 2MiB/s"));
        }
        Ok(rate.map(|rate| TargetLimit::new(rate, hours)))
    }

    /// Prints a note if the hours may be taken for local time.
    pub(super) fn note_zone(&self) {
        if let Some(LimitedHours(Some(hours))) = self.hours
            && hours.is_in_utc()
        {
            output::note(&format!(
                "note: {hours} is in UTC; for local time, add a zone, as in \"{hours} Europe/Berlin\""
            ));
        }
    }
}

pub(super) fn limit_text(limit: Option<TargetLimit>) -> String {
    let Some(limit) = limit else {
        return "none".to_owned();
    };
    let rate = format!("{}/s", output::bytes(limit.bytes_per_s));
    match limit.hours {
        Some(hours) if hours.is_in_utc() => format!("{rate}, {hours} UTC"),
        Some(hours) => format!("{rate}, {hours}"),
        None => rate,
    }
}
