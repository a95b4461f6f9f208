//! How far a node lags behind the leader, in time. One measure shows a source that is cut off, one that applies slowly,
//! and a leader without a majority.

use std::time::Instant;

/// What a node has learned from its sources about the leader's progress.
#[derive(Debug, Default)]
pub(super) struct Freshness {
    /// Last time at which a leader is known to have had a majority.
    confirmed_at: Option<Instant>,
    /// Last time at which the leader had committed nothing that this node lacks.
    current_at: Option<Instant>,
    /// The oldest news that this node has not caught up with: an index, and a time at which the leader had no more.
    awaited: Option<(u64, Instant)>,
}

impl Freshness {
    /// Records that the leader had committed at most `index` at a time. This node has applied the entry `applied`.
    pub(super) fn record(&mut self, index: u64, at: Instant, applied: u64) {
        self.confirmed_at = self.confirmed_at.max(Some(at));
        self.note_applied(applied);
        // Newer news must not replace the awaited one: a node that is always one step behind would never be current.
        self.awaited.get_or_insert((index, at));
    }

    pub(super) fn confirmed_at(&self) -> Option<Instant> {
        self.confirmed_at
    }

    /// Returns the last time at which the leader had committed nothing beyond the entry `applied`.
    pub(super) fn current_at(&mut self, applied: u64) -> Option<Instant> {
        self.note_applied(applied);
        self.current_at
    }

    fn note_applied(&mut self, applied: u64) {
        if let Some((_, at)) = self.awaited.take_if(|(index, _)| *index <= applied) {
            self.current_at = self.current_at.max(Some(at));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_node_is_as_current_as_the_last_news_whose_entries_it_has_applied() {
        let begin = Instant::now();
        let at = |seconds| begin + Duration::from_secs(seconds);
        let mut freshness = Freshness::default();
        freshness.record(10, at(1), 5);
        freshness.record(20, at(2), 5);
        assert_eq!(freshness.current_at(9), None);
        assert_eq!(freshness.confirmed_at(), Some(at(2)));

        // The node stays one step behind.
        freshness.record(30, at(3), 20);
        assert_eq!(freshness.current_at(20), Some(at(1)));
        assert_eq!(freshness.current_at(30), Some(at(3)));

        // A stale source changes nothing.
        freshness.record(7, at(0), 30);
        assert_eq!(freshness.current_at(30), Some(at(3)));
        assert_eq!(freshness.confirmed_at(), Some(at(3)));
    }
}
