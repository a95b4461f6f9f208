//! Counts the requests of a domain, and their latency.

use std::net::SocketAddrV4;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Upper bounds of the latency buckets.
const BOUNDS_US: [u64; 14] = [
    1_000,
    2_500,
    5_000,
    10_000,
    25_000,
    50_000,
    100_000,
    250_000,
    500_000,
    1_000_000,
    2_500_000,
    10_000_000,
    60_000_000,
    u64::MAX,
];

/// Metrics of one domain since the start of the proxy process.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DomainStatistics {
    /// Number of answered HTTPS requests. With passthrough, the number of connections.
    pub requests: u64,
    /// Number of responses with a status of 5xx, from the proxy or from a backend.
    pub errors: u64,
    /// Sum of the times until the response headers.
    pub latency_us_sum: u64,
    /// Upper bound in µs and number of requests of each bucket, not cumulative. The last bound is `u64::MAX`.
    pub latency_buckets: Vec<(u64, u64)>,
    /// Each backend, with true if it is healthy.
    pub backends: Vec<(SocketAddrV4, bool)>,
}

#[derive(Default)]
pub(crate) struct Counters {
    errors: AtomicU64,
    latency_us_sum: AtomicU64,
    buckets: [AtomicU64; BOUNDS_US.len()],
}

impl Counters {
    pub(crate) fn record(&self, latency: Duration, is_error: bool) {
        let latency_us = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        let bucket = BOUNDS_US.partition_point(|bound| *bound < latency_us);
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        self.latency_us_sum.fetch_add(latency_us, Ordering::Relaxed);
        if is_error {
            self.errors.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(crate) fn read(&self, backends: Vec<(SocketAddrV4, bool)>) -> DomainStatistics {
        let counts = self
            .buckets
            .each_ref()
            .map(|count| count.load(Ordering::Relaxed));
        DomainStatistics {
            requests: counts.iter().sum(),
            errors: self.errors.load(Ordering::Relaxed),
            latency_us_sum: self.latency_us_sum.load(Ordering::Relaxed),
            latency_buckets: BOUNDS_US.into_iter().zip(counts).collect(),
            backends,
        }
    }
}
