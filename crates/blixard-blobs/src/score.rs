//! Scores of other nodes as sources of content. They are kept in memory, so a restart of this process gives every node
//! a new chance.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use blixard_core::EndpointId;
use parking_lot::{Mutex, MutexGuard};

/// Score of a node that has done nothing wrong.
pub const SCORE_MAX: u32 = 100;
/// Nodes with a lower score are asked last.
const SCORE_DOUBTFUL: u32 = 50;
/// Score that a failure costs. A node has to fail several times in a row to be asked last.
const FAILURE_COST: f64 = 12.0;
/// Score that wrong content costs. It comes from a broken machine or an attacker, so once is enough to be asked last.
const WRONG_CONTENT_COST: f64 = 80.0;
/// Half of the lost score comes back in this time.
const HALF_LIFE: Duration = Duration::from_secs(600);

/// Misbehavior of a source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Misbehavior {
    /// The node could not be reached, broke off, refused or delivered nothing.
    Failed,
    /// The node sent content that does not match its hash.
    WrongContent,
}

/// Record of a node as a source since this process started.
#[derive(Debug, Clone, PartialEq)]
pub struct PeerScore {
    /// Score that the node had lost at the time of `since`.
    lost: f64,
    since: Instant,
    /// Number of failures.
    pub failures: u64,
    /// Number of times that the node sent content that does not match its hash.
    pub hash_mismatches: u64,
    /// Verified content that came from the node, in bytes.
    pub received_bytes: u64,
    /// Description of the last failure.
    pub reason: Option<String>,
}

impl PeerScore {
    fn new(now: Instant) -> Self {
        Self {
            lost: 0.0,
            since: now,
            failures: 0,
            hash_mismatches: 0,
            received_bytes: 0,
            reason: None,
        }
    }

    fn lost_at(&self, now: Instant) -> f64 {
        let half_lives =
            now.saturating_duration_since(self.since).as_secs_f64() / HALF_LIFE.as_secs_f64();
        self.lost * 0.5f64.powf(half_lives)
    }

    fn wrong(&mut self, wrong: Misbehavior, reason: String, now: Instant) {
        let cost = match wrong {
            Misbehavior::Failed => FAILURE_COST,
            Misbehavior::WrongContent => WRONG_CONTENT_COST,
        };
        self.lost = (self.lost_at(now) + cost).min(f64::from(SCORE_MAX));
        self.since = now;
        match wrong {
            Misbehavior::Failed => self.failures += 1,
            Misbehavior::WrongContent => self.hash_mismatches += 1,
        }
        self.reason = Some(reason);
    }

    /// Score from 0 to [`SCORE_MAX`].
    pub fn score(&self, now: Instant) -> u32 {
        // The value is between 0 and 100, so the cast loses nothing.
        let lost = self.lost_at(now).round().clamp(0.0, f64::from(SCORE_MAX)) as u32;
        SCORE_MAX - lost
    }
}

/// Records of all nodes that were asked for content.
#[derive(Debug, Default)]
pub(super) struct PeerScores {
    of: Mutex<BTreeMap<EndpointId, PeerScore>>,
}

impl PeerScores {
    fn of(&self) -> MutexGuard<'_, BTreeMap<EndpointId, PeerScore>> {
        self.of.lock()
    }

    pub(super) fn received(&self, node: EndpointId, bytes: u64) {
        let mut of = self.of();
        let peer_score = of
            .entry(node)
            .or_insert_with(|| PeerScore::new(Instant::now()));
        peer_score.received_bytes = peer_score.received_bytes.saturating_add(bytes);
    }

    pub(super) fn wrong(&self, node: EndpointId, wrong: Misbehavior, reason: String) {
        let now = Instant::now();
        self.of()
            .entry(node)
            .or_insert_with(|| PeerScore::new(now))
            .wrong(wrong, reason, now);
    }

    /// Returns true if a node is to be asked last.
    pub(super) fn is_doubtful(&self, node: EndpointId) -> bool {
        self.of()
            .get(&node)
            .is_some_and(|peer_score| peer_score.score(Instant::now()) < SCORE_DOUBTFUL)
    }

    pub(super) fn all(&self) -> BTreeMap<EndpointId, PeerScore> {
        self.of().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_content_costs_more_than_failures_and_scores_recover() {
        let start = Instant::now();
        let mut failing = PeerScore::new(start);
        assert_eq!(failing.score(start), SCORE_MAX);
        failing.wrong(Misbehavior::Failed, "gone".into(), start);
        assert!(
            failing.score(start) >= SCORE_DOUBTFUL,
            "one failure is enough to be asked last"
        );
        for _ in 0..4 {
            failing.wrong(Misbehavior::Failed, "gone".into(), start);
        }
        assert!(failing.score(start) < SCORE_DOUBTFUL, "{failing:?}");
        let mut lying = PeerScore::new(start);
        lying.wrong(Misbehavior::WrongContent, "wrong bytes".into(), start);
        assert!(lying.score(start) < failing.score(start));
        assert_eq!(
            (
                lying.hash_mismatches,
                lying.failures,
                lying.reason.as_deref()
            ),
            (1, 0, Some("wrong bytes"))
        );
        assert!(
            lying.score(start + HALF_LIFE) >= SCORE_DOUBTFUL,
            "half of the lost score has not come back"
        );
        assert_eq!(lying.score(start + HALF_LIFE * 20), SCORE_MAX);
        for _ in 0..100 {
            lying.wrong(Misbehavior::WrongContent, "wrong bytes".into(), start);
        }
        assert_eq!(lying.score(start), 0);
        assert!(
            lying.score(start + HALF_LIFE * 2) > SCORE_DOUBTFUL,
            "the score does not recover"
        );
    }
}
