//! Requests at a fixed rate. Each is timed from when it is due, so a stall counts for each that is due during it.

use std::time::Duration;

use anyhow::Context;
use serde::Deserialize;
use tokio::time::{Instant, sleep_until};

use crate::Report;

/// Interval between two requests, and the duration of the measurement.
#[derive(Debug, Clone, Copy, Deserialize)]
pub(crate) struct Pace {
    interval_ms: u64,
    seconds: f64,
}

impl Pace {
    /// Begins a request at each multiple of the interval, whether or not the earlier ones are answered.
    pub(crate) async fn measure<Answer>(
        self,
        request: impl Fn(u64) -> Answer,
    ) -> anyhow::Result<Report>
    where
        Answer: Future<Output = anyhow::Result<()>> + Send + 'static,
    {
        let interval = Duration::from_millis(self.interval_ms);
        let count = Duration::from_secs_f64(self.seconds).div_duration_f64(interval);
        let begin = Instant::now();

        let mut requests = Vec::new();
        for number in 0..=count as u32 {
            let due = begin + interval * number;
            sleep_until(due).await;
            let answer = request(number.into());
            requests.push(tokio::spawn(async move {
                let result = answer.await;
                (due.elapsed(), result)
            }));
        }

        let mut times = Vec::new();
        let mut failures = 0;
        for request in requests {
            let (time, result) = request.await.context("a request ended early")?;
            times.push(time);
            failures += u64::from(result.is_err());
        }
        times.sort_unstable();
        Ok(Report::Paced {
            p50_ms: quantile_ms(&times, 0.5),
            p99_ms: quantile_ms(&times, 0.99),
            max_ms: quantile_ms(&times, 1.0),
            failures,
        })
    }
}

/// Returns the shortest of some sorted times that a share of them does not exceed.
fn quantile_ms(sorted: &[Duration], share: f64) -> f64 {
    let rank = (sorted.len() as f64 * share).ceil() as usize;
    sorted[rank.max(1) - 1].as_secs_f64() * 1000.0
}
