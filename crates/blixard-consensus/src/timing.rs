//! The pace of heartbeats. A leader whose log has not changed for a while is at rest, and sends them less often: they
//! are most of the work of an idle cluster. They still renew its lease in time, and the voters' timeouts stay the same.

use std::time::{Duration, Instant};

/// Time without a new or committed entry after which a leader is at rest.
const REST_AFTER: Duration = Duration::from_secs(3);
/// Longest interval of heartbeats at rest, in configured intervals.
const REST_HEARTBEATS_MAX: u32 = 3;

/// Times that follow from the settings, for a LAN.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timing {
    pub(super) heartbeat: Duration,
    /// Interval of heartbeats at rest.
    pub(super) at_rest: Duration,
    /// Longest election timeout, which is also the length of a leader's lease.
    pub(super) election_max: Duration,
    /// Silence of a leader during which openraft starts no election: the lease, and most of the shortest timeout.
    pub(super) silence_min: Duration,
}

impl Timing {
    pub(super) fn of(settings: &openraft::Config) -> Self {
        let heartbeat = Duration::from_millis(settings.heartbeat_interval);
        let election_min = Duration::from_millis(settings.election_timeout_min);
        let election_max = Duration::from_millis(settings.election_timeout_max);
        let at_rest = heartbeat
            .saturating_mul(REST_HEARTBEATS_MAX)
            .min(election_max / 5 * 3)
            .max(heartbeat);
        Self {
            heartbeat,
            at_rest,
            election_max,
            silence_min: election_max.saturating_add(election_min / 4 * 3),
        }
    }
}

/// A leader's term, last index and last committed index.
pub(super) type Position = (u64, Option<u64>, Option<u64>);

/// Position of the leader, and the time at which it was first seen.
#[derive(Debug, Default)]
pub(super) struct Activity(Option<(Position, Instant)>);

impl Activity {
    /// Records the position. Returns true when the leader is at rest.
    pub(super) fn is_at_rest(&mut self, position: Position, now: Instant) -> bool {
        let since = match self.0 {
            Some((before, since)) if before == position => since,
            _ => now,
        };
        self.0 = Some((position, since));
        now.saturating_duration_since(since) >= REST_AFTER
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{RaftConfig, settings};

    #[test]
    fn heartbeats_at_rest_renew_the_lease_in_time() {
        let at_rest_ms = |(heartbeat_ms, election_min_ms, election_max_ms)| {
            let config = RaftConfig {
                heartbeat_ms,
                election_min_ms,
                election_max_ms,
                ..RaftConfig::default()
            };
            Timing::of(&settings(config)).at_rest.as_millis()
        };
        assert_eq!(
            [(50, 200, 250), (100, 200, 250), (100, 1000, 2000)].map(at_rest_ms),
            [150, 150, 300]
        );
    }

    #[test]
    fn each_change_of_the_log_ends_the_rest() {
        let mut activity = Activity::default();
        let begin = Instant::now();
        let rests = [(0, 7), (2, 7), (3, 7), (4, 8), (6, 8), (7, 8)].map(|(second, index)| {
            activity.is_at_rest(
                (1, Some(index), Some(7)),
                begin + Duration::from_secs(second),
            )
        });
        assert_eq!(rests, [false, false, true, false, false, true]);
    }
}
