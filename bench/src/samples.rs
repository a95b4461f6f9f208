//! Measured values, their summary and their goals.

use serde_json::{Value, json};

/// Values of one quantity, one per run.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Samples {
    what: String,
    unit: &'static str,
    values: Vec<f64>,
}

/// Summary of several values.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Summary {
    min: f64,
    median: f64,
    max: f64,
}

impl Samples {
    /// Creates an empty series of values.
    pub(super) fn of(what: &str, unit: &'static str) -> Self {
        Self {
            what: what.to_owned(),
            unit,
            values: Vec::new(),
        }
    }

    pub(super) fn add(&mut self, value: f64) {
        self.values.push(value);
    }

    /// Returns the summary, or `None` when there are no values.
    fn summary(&self) -> Option<Summary> {
        let mut sorted = self.values.clone();
        sorted.sort_by(f64::total_cmp);
        let min = *sorted.first()?;
        let max = *sorted.last()?;
        let half = sorted.len() / 2;
        let median = if sorted.len().is_multiple_of(2) {
            sorted[half - 1].midpoint(sorted[half])
        } else {
            sorted[half]
        };
        Some(Summary { min, median, max })
    }

    /// Returns the median.
    pub(super) fn median(&self) -> Option<f64> {
        Some(self.summary()?.median)
    }

    /// Returns the largest value.
    pub(super) fn max(&self) -> Option<f64> {
        Some(self.summary()?.max)
    }

    /// Returns the median as a multiple of another's median.
    pub(super) fn ratio(&self, other: &Self) -> Option<f64> {
        Some(self.median()? / other.median()?)
    }

    /// Formats the newest value of each series, for a line about a run.
    pub(super) fn newest_values(all: &[&Self]) -> String {
        let formatted = |samples: &&Self| {
            Some(format!(
                "{} {} {}",
                samples.what,
                shown(*samples.values.last()?),
                samples.unit
            ))
        };
        all.iter()
            .filter_map(formatted)
            .collect::<Vec<_>>()
            .join("; ")
    }

    pub(super) fn to_json(&self) -> Value {
        let mut formatted = json!({ "what": self.what, "unit": self.unit, "values": self.values });
        if let Some(Summary { min, median, max }) = self.summary() {
            formatted["min"] = min.into();
            formatted["median"] = median.into();
            formatted["max"] = max.into();
        }
        formatted
    }
}

/// A measured value with the bound that it must meet.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Goal {
    what: String,
    value: f64,
    bound: Bound,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Bound {
    AtLeast(f64),
    AtMost(f64),
}

impl Goal {
    /// Creates a goal for a lower bound, or returns `None` when nothing was measured.
    pub(super) fn at_least(what: &str, value: Option<f64>, bound: f64) -> Option<Self> {
        Some(Self {
            what: what.to_owned(),
            value: value?,
            bound: Bound::AtLeast(bound),
        })
    }

    /// Like [`Self::at_least`], for an upper bound.
    pub(super) fn at_most(what: &str, value: Option<f64>, bound: f64) -> Option<Self> {
        Some(Self {
            what: what.to_owned(),
            value: value?,
            bound: Bound::AtMost(bound),
        })
    }

    fn is_met(&self) -> bool {
        match self.bound {
            Bound::AtLeast(bound) => self.value >= bound,
            Bound::AtMost(bound) => self.value <= bound,
        }
    }

    fn to_json(&self) -> Value {
        let (kind, bound) = match self.bound {
            Bound::AtLeast(bound) => ("at_least", bound),
            Bound::AtMost(bound) => ("at_most", bound),
        };
        json!({ "what": self.what, "value": self.value, kind: bound, "met": self.is_met() })
    }
}

/// Complete results of a benchmark.
#[derive(Debug, Default)]
pub(super) struct Results {
    pub(super) all: Vec<Samples>,
    pub(super) goals: Vec<Goal>,
}

impl Results {
    /// Adds a value to the samples with this name. New samples come last.
    pub(super) fn add(&mut self, what: &str, unit: &'static str, value: f64) {
        let known = self.all.iter().position(|samples| samples.what == what);
        let position = known.unwrap_or_else(|| {
            self.all.push(Samples::of(what, unit));
            self.all.len() - 1
        });
        self.all[position].add(value);
    }

    /// Returns the median of the samples with this name.
    pub(super) fn median_of(&self, what: &str) -> Option<f64> {
        let mut all = self.all.iter();
        all.find(|samples| samples.what == what)?.median()
    }

    /// Formats the samples and then the goals, one per line.
    pub(super) fn table(&self) -> String {
        let names = self
            .all
            .iter()
            .map(|samples| &samples.what)
            .chain(self.goals.iter().map(|goal| &goal.what));
        let width = names
            .map(|name| name.chars().count())
            .max()
            .unwrap_or_default();
        let mut lines = format!(
            "{:width$}  {:>8}  {:>8}  {:>8}\n",
            "", "MIN", "MEDIAN", "MAX"
        );
        for samples in &self.all {
            let Some(Summary { min, median, max }) = samples.summary() else {
                continue;
            };
            let [min, median, max] = [min, median, max].map(shown);
            lines += &format!(
                "{:width$}  {min:>8}  {median:>8}  {max:>8}  {}\n",
                samples.what, samples.unit
            );
        }
        for goal in &self.goals {
            let (label, bound) = match goal.bound {
                Bound::AtLeast(bound) => ("at least", shown(bound)),
                Bound::AtMost(bound) => ("at most", shown(bound)),
            };
            let met = if goal.is_met() { "met" } else { "missed" };
            lines += &format!(
                "{:width$}  {:>8}  goal: {label} {bound}: {met}\n",
                goal.what,
                shown(goal.value)
            );
        }
        lines
    }

    pub(super) fn samples_to_json(&self) -> Value {
        self.all
            .iter()
            .filter(|samples| !samples.values.is_empty())
            .map(Samples::to_json)
            .collect()
    }

    pub(super) fn goals_to_json(&self) -> Value {
        self.goals.iter().map(Goal::to_json).collect()
    }
}

/// Formats a value with about three significant digits.
fn shown(value: f64) -> String {
    match value.abs() {
        small if small < 10.0 => format!("{value:.2}"),
        middle if middle < 100.0 => format!("{value:.1}"),
        _ => format!("{value:.0}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples(values: &[f64]) -> Samples {
        Samples {
            values: values.to_vec(),
            ..Samples::of("a write", "ms")
        }
    }

    #[test]
    fn median_is_taken_from_sorted_values() {
        assert_eq!(samples(&[]).summary(), None);
        assert_eq!(
            samples(&[5.0]).summary(),
            Some(Summary {
                min: 5.0,
                median: 5.0,
                max: 5.0
            })
        );
        assert_eq!(
            samples(&[9.0, 1.0, 2.0]).summary(),
            Some(Summary {
                min: 1.0,
                median: 2.0,
                max: 9.0
            })
        );
        assert_eq!(
            samples(&[10.0, 1.0, 2.0, 4.0]).summary(),
            Some(Summary {
                min: 1.0,
                median: 3.0,
                max: 10.0
            })
        );
    }

    #[test]
    fn table_and_json_have_the_same_values() {
        let goals = [
            Goal::at_most("speed", Some(3.2), 3.0),
            Goal::at_least("speed", None, 3.0),
        ];
        let all = vec![samples(&[10.0, 30.4, 20.0]), samples(&[])];
        let results = Results {
            all,
            goals: goals.into_iter().flatten().collect(),
        };
        let table = results.table();
        let lines: Vec<&str> = table.lines().collect();
        assert_eq!(lines.len(), 3, "the table has rows without values: {table}");
        assert_eq!(lines[1], "a write      10.0      20.0      30.4  ms");
        assert_eq!(lines[2], "speed        3.20  goal: at most 3.00: missed");
        assert_eq!(results.samples_to_json()[0]["median"], 20.0);
        assert_eq!(results.samples_to_json().as_array().map(Vec::len), Some(1));
        assert_eq!(results.goals_to_json()[0]["met"], false);
    }

    #[test]
    fn goals_respect_the_direction_of_their_bound() {
        let met = |goal: Option<Goal>| goal.map(|goal| goal.is_met());
        assert_eq!(met(Goal::at_least("", Some(3.0), 3.0)), Some(true));
        assert_eq!(met(Goal::at_least("", Some(2.9), 3.0)), Some(false));
        assert_eq!(met(Goal::at_most("", Some(3.0), 3.0)), Some(true));
        assert_eq!(met(Goal::at_most("", Some(3.1), 3.0)), Some(false));
    }
}
