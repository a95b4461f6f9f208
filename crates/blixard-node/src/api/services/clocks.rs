//! Compares this host's clock with those of other members, because the entries of documents are ordered by time.

use std::time::{Duration, Instant};

use blixard_transport::{Connection, Protocol};

use super::peer_client;
use crate::api::state::Server;
use blixard_api::Fault;
use blixard_runtime::backoff::random_byte;
use blixard_runtime::clock;

/// Interval between comparisons.
const COMPARE_EVERY: Duration = Duration::from_secs(60);
/// Wait before the next comparison when no member has responded.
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

impl Server {
    /// Compares the clocks at intervals for as long as the node runs.
    pub(crate) async fn compare_clocks(self) {
        let me = self.inner.transport.id();
        loop {
            let mut others = self.inner.raft.read(|state| {
                state
                    .nodes
                    .values()
                    .map(|node| node.endpoint)
                    .collect::<Vec<_>>()
            });
            others.retain(|peer| *peer != me);
            let mut ahead = Vec::new();
            for _ in 0..QUERIED_MAX.min(others.len()) {
                let peer = others.swap_remove(usize::from(random_byte()) % others.len());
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
            let found = median(ahead);
            if let Some(ahead) = found {
                self.inner.documents.compare_clock(-ahead);
            }
            tokio::time::sleep(if found.is_some() {
                COMPARE_EVERY
            } else {
                RETRY_AFTER
            })
            .await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
