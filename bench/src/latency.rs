//! Latency at a fixed rate. Each request is timed from the moment at which it is due, so a stall counts for all requests
//! that are due during it. A client that only waits for each answer would count the stall once.

use std::io::{Read, Write};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use blixard_lab::KillOnDrop;

use super::samples::Samples;

/// Times of requests at a fixed rate, and the number of those that have failed.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Latency {
    pub(super) p50_ms: f64,
    pub(super) p99_ms: f64,
    pub(super) max_ms: f64,
    pub(super) failures: f64,
}

impl Latency {
    /// Summarises the times of requests that were answered.
    pub(super) fn of(mut times: Vec<Duration>) -> Result<Self> {
        ensure!(!times.is_empty(), "no request was answered");
        times.sort_unstable();
        let percentile_ms = |percent: usize| {
            let rank = (times.len() * percent).div_ceil(100);
            times[rank - 1].as_secs_f64() * 1000.0
        };
        Ok(Self {
            p50_ms: percentile_ms(50),
            p99_ms: percentile_ms(99),
            max_ms: percentile_ms(100),
            failures: 0.0,
        })
    }
}

/// Samples of the times of requests at a fixed rate.
pub(super) struct LatencyRows {
    pub(super) p50: Samples,
    p99: Samples,
    longest: Samples,
}

impl LatencyRows {
    pub(super) fn of(what: &str) -> Self {
        let row = |value| Samples::of(&format!("{what}, {value}"), "ms");
        Self {
            p50: row("p50"),
            p99: row("p99"),
            longest: row("longest"),
        }
    }

    pub(super) fn add(&mut self, latency: Latency) -> Result<()> {
        let failures = latency.failures;
        ensure!(failures == 0.0, "{failures} requests failed");
        self.p50.add(latency.p50_ms);
        self.p99.add(latency.p99_ms);
        self.longest.add(latency.max_ms);
        Ok(())
    }

    pub(super) fn into_rows(self) -> [Samples; 3] {
        [self.p50, self.p99, self.longest]
    }
}

/// Returns the moments at which the requests of a measurement that begins now are due.
pub(super) fn schedule(interval: Duration, time: Duration) -> Vec<Instant> {
    let begun = Instant::now();
    let count = time.div_duration_f64(interval) as u32;
    (0..count).map(|number| begun + interval * number).collect()
}

pub(super) fn sleep_until(due: Instant) {
    std::thread::sleep(due.saturating_duration_since(Instant::now()));
}

/// Measures a program that answers each empty line of its input with one. Its start is not measured.
pub(super) fn of_echo(
    command: &mut Command,
    interval: Duration,
    time: Duration,
) -> Result<Latency> {
    command.stdin(Stdio::piped());
    command.stdout(Stdio::piped());
    command.stderr(Stdio::null());
    let mut child = KillOnDrop(command.spawn().context("start the echo")?);
    let mut input = child.0.stdin.take().expect("the input is piped");
    let mut output = child.0.stdout.take().expect("the output is piped");
    let mut exchange = || {
        input.write_all(b"\n").context("send a line to the echo")?;
        output.read_exact(&mut [0]).context("read the echo")
    };

    exchange()?;
    let mut times = Vec::new();
    for due in schedule(interval, time) {
        sleep_until(due);
        exchange()?;
        times.push(due.elapsed());
    }

    drop(input);
    child.0.wait().context("wait for the end of the echo")?;
    Latency::of(times)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_the_nearest_ranks() {
        let times = (1..=200).rev().map(Duration::from_secs).collect();
        let expected = Latency {
            p50_ms: 100_000.0,
            p99_ms: 198_000.0,
            max_ms: 200_000.0,
            failures: 0.0,
        };
        assert_eq!(Latency::of(times).unwrap(), expected);
        assert!(Latency::of(Vec::new()).is_err());
    }

    #[test]
    fn one_stall_delays_all_requests_that_are_due_during_it() {
        let mut stalling = Command::new("sh");
        stalling.args(["-c", "read _; echo; read _; sleep 0.3; echo; cat"]);
        let interval = Duration::from_millis(1);
        let latency = of_echo(&mut stalling, interval, interval * 100).unwrap();
        // The last request is due 100 ms into the stall. A busy machine only lengthens the times.
        assert!(latency.p50_ms >= 200.0, "{latency:?}");
    }
}
