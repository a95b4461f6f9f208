//! Compares this host's clock with those of other members, because the entries of documents are ordered by time.

use std::time::{Duration, Instant};

use blixard_core::EndpointId;
use blixard_transport::{Connection, Protocol};

use super::peer_client;
use crate::api::state::Server;
use blixard_api::Fault;
use blixard_runtime::backoff::{self, random_byte};
use blixard_runtime::clock;

/// Interval between comparisons.
const COMPARE_EVERY: Duration = Duration::from_secs(60);
/// Wait before the next comparison when no member has responded. It doubles with each further failure.
const RETRY_AFTER: Duration = Duration::from_secs(2);
/// Most members that are queried for one comparison.
const QUERIED_MAX: usize = 3;
/// Timeout of one query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the round trip to another node, and how many milliseconds its clock is ahead of this node's.
pub(crate) async fn compare(connection: &Connection) -> Result<(Duration, i64), Fault> {
    let start = Instant::now();
    let at = clock::now();
    let its_clock = peer_client::clock(connection).await?;
    let round_trip = start.elapsed();
    // Assumes that the node read its clock after half of the round trip.
    let then = i128::from(at.0) + i128::try_from((round_trip / 2).as_millis()).unwrap_or_default();
    Ok((
        round_trip,
        i64::try_from(i128::from(its_clock.0) - then).unwrap_or(i64::MAX),
    ))
}

/// Returns the median of the differences. Of two values in the middle, returns the one closer to this host's clock.
fn median(mut ahead: Vec<i64>) -> Option<i64> {
    ahead.sort_unstable();
    let last = ahead.len().checked_sub(1)?;
    let half = ahead.len() / 2;
    ahead[last / 2..=half.min(last)]
        .iter()
        .copied()
        .min_by_key(|ahead| ahead.unsigned_abs())
}

/// Returns the wait after a comparison. `failures` counts the comparisons in a row that no member has answered.
fn wait_after(failures: u32) -> Duration {
    match failures {
        0 => COMPARE_EVERY,
        _ => backoff::doubled(failures, RETRY_AFTER, COMPARE_EVERY),
    }
}

/// Removes a random member from a list that is not empty.
fn take_random(members: &mut Vec<EndpointId>) -> EndpointId {
    let random = u16::from_le_bytes([random_byte(), random_byte()]);
    members.swap_remove(usize::from(random) % members.len())
}

impl Server {
    /// Compares the clocks at intervals for as long as the node runs.
    pub(crate) async fn compare_clocks(self) {
        let me = self.inner.transport.id();
        let mut failures = 0;
        loop {
            let mut others = self.inner.raft.read(|state| {
                state
                    .nodes
                    .values()
                    .map(|node| node.endpoint)
                    .collect::<Vec<_>>()
            });
            others.retain(|peer| *peer != me);
            if others.is_empty() {
                tokio::time::sleep(RETRY_AFTER).await;
                continue;
            }

            let mut ahead = Vec::new();
            for _ in 0..QUERIED_MAX.min(others.len()) {
                let peer = take_random(&mut others);
                // A shared connection would stay open for minutes after this one request.
                let Ok(connection) = self.inner.transport.dial_known(peer, Protocol::Peer).await
                else {
                    continue;
                };
                if let Ok(Ok((_, ms))) =
                    tokio::time::timeout(QUERY_TIMEOUT, compare(&connection)).await
                {
                    ahead.push(ms);
                }
            }
            if let Some(ahead) = median(ahead) {
                self.inner.documents.compare_clock(-ahead);
                failures = 0;
            } else {
                failures += 1;
            }
            tokio::time::sleep(wait_after(failures)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_reaches_no_member_asks_ever_less_often() {
        let seconds = [0, 1, 2, 3, 6, 100].map(|failures| wait_after(failures).as_secs());
        assert_eq!(seconds, [60, 2, 4, 8, 60, 60]);
    }

    #[test]
    fn late_members_of_a_large_cluster_are_asked_too() {
        let [early, late] = [EndpointId([1; 32]), EndpointId([2; 32])];
        let members = [[early; 500], [late; 500]].concat();
        assert!((0..100).any(|_| take_random(&mut members.clone()) == late));
    }

    #[test]
    fn the_median_difference_counts() {
        assert_eq!(median(vec![]), None);
        assert_eq!(median(vec![900]), Some(900));
        assert_eq!(
            median(vec![3_600_000, 5]),
            Some(5),
            "one of them agrees with this host"
        );
        assert_eq!(median(vec![-7, 3_600_000, -9]), Some(-7));
    }
}
