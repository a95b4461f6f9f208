//! Chooses the deep checks of a run, and their order, from the record of passes.

use super::record::Passes;
use super::step::Step;
use std::cmp::Reverse;
use std::str::FromStr;
use std::time::Duration;

/// Time that the division into shards assumes for a check that has never passed.
const UNKNOWN_DURATION: Duration = Duration::from_secs(20 * 60);

/// One of several parts of the deep checks that take about the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Shard {
    /// Counted from 1.
    number: u8,
    count: u8,
}

impl FromStr for Shard {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const ADVICE: &str = "write K/N with K from 1 to N, as in 2/8; N is at most 255";
        let (number, count) = text.split_once('/').ok_or(ADVICE)?;
        let (Ok(number), Ok(count)) = (number.parse(), count.parse()) else {
            return Err(ADVICE);
        };
        if !(1..=count).contains(&number) {
            return Err(ADVICE);
        }
        Ok(Self { number, count })
    }
}

impl Shard {
    /// Returns the checks of this shard. With the same record, each check belongs to exactly one shard.
    pub(super) fn select<'a>(self, checks: &'a [Step], passes: &Passes) -> Vec<&'a Step> {
        let mut longest_first = Vec::new();
        for check in checks {
            let duration = last_duration(check, passes).unwrap_or(UNKNOWN_DURATION);
            longest_first.push((duration, check));
        }
        longest_first.sort_by_key(|(duration, _)| Reverse(*duration));

        // Each check goes to the shard that has the least work so far.
        let mut totals = vec![Duration::ZERO; self.count.into()];
        let mut selected = Vec::new();
        for (duration, check) in longest_first {
            let lightest = (0..totals.len())
                .min_by_key(|shard| totals[*shard])
                .expect("there is at least one shard");
            totals[lightest] += duration;
            if lightest + 1 == usize::from(self.number) {
                selected.push(check);
            }
        }
        selected
    }
}

/// Sorts checks by the time of their last pass. Checks that have never passed come first.
pub(super) fn sort_oldest_first(checks: &mut [&Step], passes: &Passes) {
    checks.sort_by_key(|check| passes.get(check.name).map(|pass| &pass.at));
}

/// Returns true if a check may start when this time is left. A check that has never passed may, if any time is left.
pub(super) fn fits(check: &Step, passes: &Passes, time_left: Duration) -> bool {
    last_duration(check, passes).unwrap_or_default() < time_left
}

fn last_duration(check: &Step, passes: &Passes) -> Option<Duration> {
    Some(passes.get(check.name)?.duration())
}
