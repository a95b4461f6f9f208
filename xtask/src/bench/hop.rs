//! Measures the cost of a connection through another node. It compares a stream between two endpoints that reach each
//! other with one between two that only a third endpoint reaches.
//!
//! All endpoints run in one process, each with its own thread, and share the processors of this machine. So the work of
//! the third endpoint slows down the other two. On separate hosts it would not.

use super::Request;
use super::samples::{Results, Samples};
use anyhow::Result;

const MIB: u32 = 256;

pub(super) fn run(request: &Request) -> Result<Results> {
    let [mut direct, mut through] = ["a stream, direct", "a stream through another node"]
        .map(|what| Samples::of(what, "MiB/s"));
    let [mut near, mut far] = [
        "an empty answer, direct",
        "an empty answer through another node",
    ]
    .map(|what| Samples::of(what, "ms"));
    for run in 1..=request.runs {
        for (is_through, speeds, times) in [
            (false, &mut direct, &mut near),
            (true, &mut through, &mut far),
        ] {
            let stream = request.driver.stream(MIB, is_through)?;
            speeds.add(stream.mib_per_second);
            times.add(stream.round_trip_ms);
        }
        println!(
            "bench: run {run}: {}",
            Samples::newest_values(&[&direct, &through, &near, &far])
        );
    }
    Ok(Results {
        all: vec![direct, through, near, far],
        goals: vec![],
    })
}
