//! Decides how many requests and connections a fetch uses for one source.

use std::time::Duration;

use super::plan::WORKERS_PER_SOURCE;

/// Bytes that one stream keeps in flight. Its flow-control window is a little larger, and cannot be raised: QUIC closes
/// a connection whose stream has buffered too many packets.
const STREAM_BYTES: u128 = 1 << 20;
/// The streams of a source together can have the data of this many round trips in flight. That leaves room for loss: a
/// stream that loses a packet waits for two round trips.
const ROUND_TRIPS: u128 = 5;
/// Lowest rate to prepare for, in bytes per second. The first requests are small, and two such requests would not fill
/// a path with a long round trip.
const RATE_MIN: u64 = 12 << 20;
/// Maximum concurrent requests on one connection. Their windows fill the sender's buffer.
const WORKERS_MAX: usize = 8;
/// Bytes per second at which the thread that encrypts a connection may become the bottleneck. Each multiple of this
/// rate adds a connection.
const CONNECTION_RATE: u64 = 128 << 20;
/// Maximum connections to one source. One thread receives the packets of all of them.
const CONNECTIONS_MAX: usize = 4;

/// Concurrent requests to a source, and the connections that they share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Parallelism {
    pub(super) workers: usize,
    pub(super) connections: usize,
}

impl Parallelism {
    /// Returns the parallelism with which a source could exceed its current rate, given in bytes per second.
    pub(super) fn needed(rate: u64, round_trip: Duration, processors: usize) -> Self {
        // Each connection keeps two threads busy: one decrypts, the other verifies and writes.
        let connections_max = (processors / 2).clamp(1, CONNECTIONS_MAX);
        let connections = usize::try_from(rate / CONNECTION_RATE + 1)
            .unwrap_or(usize::MAX)
            .min(connections_max);

        let in_flight_bytes =
            u128::from(rate.max(RATE_MIN)) * round_trip.as_millis() * ROUND_TRIPS / 1000;
        let streams = usize::try_from(in_flight_bytes / STREAM_BYTES).unwrap_or(usize::MAX);
        let workers = streams
            .saturating_add(WORKERS_PER_SOURCE * connections)
            .min(WORKERS_MAX * connections);
        Self {
            workers,
            connections,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_paths_get_more_requests_and_fast_paths_more_connections() {
        let needed = |mib_per_s: u64, round_trip_ms, processors| {
            let needed = Parallelism::needed(
                mib_per_s << 20,
                Duration::from_millis(round_trip_ms),
                processors,
            );
            (needed.workers, needed.connections)
        };
        assert_eq!(needed(0, 10, 32), (2, 1));
        assert_eq!(needed(0, 50, 32), (5, 1));
        assert_eq!(needed(20, 50, 32), (7, 1));
        assert_eq!(needed(100, 300, 32), (8, 1));
        assert_eq!(needed(110, 0, 32), (2, 1));
        assert_eq!(needed(250, 0, 32), (4, 2));
        assert_eq!(needed(2000, 0, 32), (8, 4));
        assert_eq!(needed(2000, 0, 1), (2, 1));
    }
}
