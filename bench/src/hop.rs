//! Measures the cost of a connection through another node. It compares a stream between two endpoints that reach each
//! other with one between two that only a third endpoint reaches.
//!
//! All endpoints run in one process, each with its own thread, and share the processors of this machine. So the work of
//! the third endpoint slows down the other two. On separate hosts it would not.

use super::Request;
use super::latency::LatencyRows;
use super::samples::{Results, Samples};
use anyhow::Result;

const MIB: u32 = 256;
const REQUEST_EVERY_MS: u64 = 10;
const PATHS: [(&str, bool); 2] = [("direct", false), ("through another node", true)];

pub(super) fn run(request: &Request) -> Result<Results> {
    let mut rates = PATHS.map(|(path, _)| Samples::of(&format!("a stream, {path}"), "MiB/s"));
    for run in 1..=request.runs {
        for (samples, (_, is_through)) in rates.iter_mut().zip(PATHS) {
            samples.add(request.driver.stream(MIB, is_through)?);
        }
        let newest = Samples::newest_values(&rates.each_ref());
        println!("bench: run {run}: {newest}");
    }

    let mut all = Vec::from(rates);
    for (path, is_through) in PATHS {
        request.interrupt.check()?;
        let mut times = LatencyRows::of(&format!("an empty answer, {path}"));
        times.add(
            request
                .driver
                .echo(is_through, REQUEST_EVERY_MS, request.paced_time)?,
        )?;
        all.extend(times.into_rows());
    }
    Ok(Results { all, goals: vec![] })
}
