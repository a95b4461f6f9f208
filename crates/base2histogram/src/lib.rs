//! Histograms for openraft's statistics, with one bucket for each power of two.
//!
//! The root manifest puts this crate in place of the package `base2histogram`, which fills 24 MiB of tables in each
//! process. It has only the items that openraft names (decision 0052).

use std::fmt;
use std::marker::PhantomData;

/// Counts of values, by their number of significant bits. openraft names the parameter, which has no meaning here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Histogram<T = ()>([u64; 65], PhantomData<T>);

impl<T> Default for Histogram<T> {
    fn default() -> Self {
        Self([0; 65], PhantomData)
    }
}

impl<T> Histogram<T> {
    /// Creates an empty histogram.
    pub fn new() -> Self {
        Self::default()
    }

    /// Counts a value once.
    pub fn record(&mut self, value: u64) {
        self.record_n(value, 1);
    }

    /// Counts a value several times.
    pub fn record_n(&mut self, value: u64, times: u64) {
        let count = &mut self.0[(u64::BITS - value.leading_zeros()) as usize];
        *count = count.saturating_add(times);
    }

    /// Returns the percentiles, each rounded down to a power of two.
    pub fn percentile_stats(&self) -> PercentileStats {
        let samples = self.0.iter().copied().fold(0, u64::saturating_add);
        let at = |per_mille: u128| {
            let rank = (u128::from(samples) * per_mille).div_ceil(1000);
            let mut counted = 0;
            let bits = self.0.iter().position(|count| {
                counted += u128::from(*count);
                counted >= rank
            });
            bits.and_then(|bits| bits.checked_sub(1))
                .map_or(0, |shift| 1 << shift)
        };
        PercentileStats {
            samples,
            p50: at(500),
            p90: at(900),
            p99: at(990),
            p99_9: at(999),
        }
    }
}

/// Summary of a histogram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PercentileStats {
    /// Number of values.
    pub samples: u64,
    /// Median.
    pub p50: u64,
    /// 90th percentile.
    pub p90: u64,
    /// 99th percentile.
    pub p99: u64,
    /// 99.9th percentile.
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            samples,
            p50,
            p90,
            p99,
            p99_9,
        } = self;
        write!(
            out,
            "n={samples} p50={p50} p90={p90} p99={p99} p99.9={p99_9}"
        )
    }
}

/// Summaries of several histograms as text, one line for each.
#[derive(Debug, Default)]
pub struct AsciiChart(String);

impl AsciiChart {
    /// Creates an empty chart.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a line.
    #[must_use]
    pub fn add(self, name: &str, histogram: Histogram) -> Self {
        Self(format!(
            "{}{name}: {}\n",
            self.0,
            histogram.percentile_stats()
        ))
    }
}

impl fmt::Display for AsciiChart {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_rounded_down_to_a_power_of_two() {
        let mut histogram = Histogram::new();
        for (value, times) in [(0, 500), (7, 400), (8, 98), (u64::MAX, 2)] {
            histogram.record_n(value, times);
        }
        let chart = AsciiChart::new()
            .add("empty", Histogram::new())
            .add("full", histogram);
        let expected = "empty: n=0 p50=0 p90=0 p99=0 p99.9=0\nfull: n=1000 p50=0 p90=4 p99=8 p99.9=9223372036854775808\n";
        assert_eq!(chart.to_string(), expected);
    }
}
