//! Transfers leadership to a voter with clearly shorter round trips to the others, once that has been so for a long
//! time.

use std::time::{Duration, Instant};

use blixard_core::NodeId;

use crate::{Environment, Raft};

/// Interval at which the voters are asked for their round trips.
const MEASURE_EVERY: Duration = Duration::from_secs(20);
/// Time for which another voter must have been the better leader. Each transfer delays current writes a little. The
/// next leader starts to count from zero, so there is at most one transfer in this time.
const BETTER_FOR: Duration = Duration::from_secs(180);

/// Better leader, as term, node and the time since when it has been better without interruption.
#[derive(Debug, Default)]
struct Preference(Option<(u64, NodeId, Instant)>);

impl Preference {
    /// Records the current better leader. Returns it once it has been better for [`BETTER_FOR`].
    fn record(&mut self, term: u64, better: Option<NodeId>, now: Instant) -> Option<NodeId> {
        self.0 = better.map(|better| match self.0 {
            Some((before, known, since)) if (before, known) == (term, better) => {
                (term, better, since)
            }
            _ => (term, better, now),
        });
        let (_, better, since) = self.0?;
        (now.saturating_duration_since(since) >= BETTER_FOR).then_some(better)
    }
}

/// Looks for a better leader while this node leads. Never returns.
pub async fn prefer_nearest_leader<E: Environment>(raft: Raft<E>) {
    let mut preference = Preference::default();
    loop {
        E::sleep(MEASURE_EVERY).await;
        let view = raft.view();
        // With fewer than three voters there is no choice.
        let better = if view.is_leader() && !view.changing && view.voters.len() > 2 {
            let round_trips = raft.round_trips_of(&view.voters).await;
            raft.read(|state| state.better_leader(view.node, &view.voters, &round_trips))
        } else {
            None
        };
        if let Some(successor) = preference.record(view.term, better, E::now()) {
            tracing::info!(%successor, "transferring leadership to a voter with shorter round trips to the others");
            preference = Preference::default();
            if let Err(error) = raft.transfer_leadership(successor).await {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to transfer leadership"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leadership_moves_only_after_a_voter_was_better_without_interruption() {
        let begin = Instant::now();
        let mut preference = Preference::default();
        let mut record = |term: u64, better: Option<u64>, seconds: u64| {
            preference.record(
                term,
                better.map(NodeId),
                begin + Duration::from_secs(seconds),
            )
        };
        assert_eq!(record(1, Some(2), 0), None);
        assert_eq!(record(1, Some(2), 179), None);
        assert_eq!(record(1, Some(2), 180), Some(NodeId(2)));
        assert_eq!(
            record(1, Some(3), 200),
            None,
            "the time of another voter counts"
        );
        assert_eq!(record(1, None, 300), None);
        assert_eq!(
            record(1, Some(3), 390),
            None,
            "the time before an interruption counts"
        );
        assert_eq!(
            record(2, Some(3), 600),
            None,
            "the time in an earlier term counts"
        );
        assert_eq!(record(2, Some(3), 780), Some(NodeId(3)));
    }
}
