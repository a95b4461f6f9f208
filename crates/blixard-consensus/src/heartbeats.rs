//! Traffic to members that do not vote. These members never stand for election, so they need not notice a silent
//! leader at once. The leader therefore repeats an unchanged heartbeat to them only every [`REPEAT_EVERY`]. In an idle
//! cluster this saves most of the traffic.
//!
//! In a large cluster, the leader also pauses between two sends of entries to such a member, and between two heartbeats.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::raft::AppendEntriesRequest;
use parking_lot::{Mutex, RwLock};

use super::environment::{Environment, Group, LogId, Vote};

/// Longest time between two equal heartbeats to a member that does not vote.
pub(super) const REPEAT_EVERY: Duration = Duration::from_millis(500);

/// The voters, as far as this node knows. Until it knows any, it treats every member as a voter.
#[derive(Debug, Clone, Default)]
pub(super) struct Voters(Arc<RwLock<Known>>);

#[derive(Debug, Default)]
struct Known {
    /// Voters of the current membership.
    now: BTreeSet<u64>,
    /// Voters of the last membership that this node proposed as leader. They may vote before this node learns that
    /// the change is committed.
    proposed: BTreeSet<u64>,
    /// Pause after each send to a learner, in a large cluster.
    pause: Option<Duration>,
    /// True while this node does not lead, or stops its heartbeats so that the others elect another leader.
    is_silent: bool,
}

impl Voters {
    pub(super) fn set_current(&self, voters: impl Iterator<Item = u64>, pause: Option<Duration>) {
        let mut known = self.0.write();
        known.now = voters.collect();
        known.pause = pause;
    }

    pub(super) fn set_silent(&self, is_silent: bool) {
        let mut known = self.0.write();
        known.is_silent = is_silent;
    }

    /// Records the voters that this node is about to propose. From this call on, each heartbeat to them is sent: a
    /// remembered answer must not confirm the leadership for a linearizable read.
    pub(super) fn set_proposed(&self, voters: &BTreeSet<u64>) {
        self.0.write().proposed.clone_from(voters);
    }

    /// Returns the pause after each send to a node, if it is a learner of a large cluster.
    pub(super) fn pause_for(&self, node: u64) -> Option<Duration> {
        let pause = self.0.read().pause?;
        self.excludes(node).then_some(pause)
    }

    fn excludes(&self, node: u64) -> bool {
        let known = self.0.read();
        !known.now.is_empty() && !known.now.contains(&node) && !known.proposed.contains(&node)
    }
}

/// Content of a heartbeat: the leader's vote, the last entry up to which the member's log matches the leader's, and
/// the last committed entry.
type Content = (Vote, Option<LogId>, Option<LogId>);

/// Last answer of a member, the heartbeat that it answered, and the time at which that one was sent.
#[derive(Debug, Clone, Copy)]
struct Answered {
    content: Content,
    answer: Option<LogId>,
    sent_at: Instant,
}

/// Heartbeats to one member.
#[derive(Debug, Clone)]
pub(super) struct Heartbeats {
    node: u64,
    voters: Voters,
    last: Arc<Mutex<Option<Answered>>>,
}

/// A heartbeat that has to be sent.
pub(super) struct Heartbeat {
    heartbeats: Heartbeats,
    content: Content,
    sent_at: Instant,
}

impl Heartbeats {
    pub(super) fn to(node: u64, voters: Voters) -> Self {
        Self {
            node,
            voters,
            last: Arc::default(),
        }
    }

    /// Returns the pause after each send, if this is a learner of a large cluster.
    pub(super) fn pause(&self) -> Option<Duration> {
        self.voters.pause_for(self.node)
    }

    /// Returns true while this node does not lead, or has stopped its heartbeats on purpose. No heartbeat may be
    /// repeated then.
    pub(super) fn is_silent(&self) -> bool {
        self.voters.0.read().is_silent
    }

    /// Returns true if this member does not vote.
    pub(super) fn is_learner(&self) -> bool {
        self.voters.excludes(self.node)
    }

    /// Returns `Ok` with the remembered answer when the heartbeat need not be sent, otherwise `Err` with the heartbeat
    /// to send.
    pub(super) fn next<E: Environment>(
        &self,
        request: &AppendEntriesRequest<Group<E>>,
        now: Instant,
    ) -> Result<Option<LogId>, Heartbeat> {
        let content = (request.vote, request.prev_log_id, request.leader_commit);
        let last = *self.last.lock();
        if let Some(last) = last
            && last.content == content
            && now.saturating_duration_since(last.sent_at) < REPEAT_EVERY
            && self.is_learner()
        {
            return Ok(last.answer);
        }
        Err(Heartbeat {
            heartbeats: self.clone(),
            content,
            sent_at: now,
        })
    }
}

impl Heartbeat {
    /// Records that the member accepted the heartbeat.
    pub(super) fn answered(&self, answer: Option<LogId>) {
        let last = Answered {
            content: self.content,
            answer,
            sent_at: self.sent_at,
        };
        *self.heartbeats.last.lock() = Some(last);
    }
}

#[cfg(test)]
mod tests {
    use openraft::vote::leader_id_std::CommittedLeaderId;

    use super::super::real::Real;
    use super::*;

    #[test]
    fn unchanged_heartbeats_to_learners_are_skipped() {
        let voters = Voters::default();
        let heartbeats = Heartbeats::to(4, voters.clone());
        let request = |committed: u64| AppendEntriesRequest::<Group<Real>> {
            vote: Vote::new(1, 1),
            prev_log_id: None,
            leader_commit: Some(LogId::new(CommittedLeaderId::new(1), committed)),
            entries: vec![],
        };
        let begin = Instant::now();
        let is_skipped_at = |committed, now| match heartbeats.next(&request(committed), now) {
            Ok(_) => true,
            Err(heartbeat) => {
                heartbeat.answered(None);
                false
            }
        };
        let is_skipped = |committed| is_skipped_at(committed, begin);
        assert!(
            !is_skipped(7) && !is_skipped(7),
            "a heartbeat is skipped although no voters are known"
        );
        voters.set_current([1, 2, 3].into_iter(), Real::learner_pause(4));
        assert!(
            is_skipped(7) && !is_skipped(8) && is_skipped(8),
            "a changed heartbeat is skipped, or an unchanged one is not"
        );
        voters.set_current([1, 2, 4].into_iter(), Real::learner_pause(4));
        assert!(!is_skipped(8), "a heartbeat to a voter is skipped");
        voters.set_current([1, 2, 3].into_iter(), Real::learner_pause(4));
        assert!(is_skipped(8));
        assert!(
            !is_skipped_at(8, begin + REPEAT_EVERY),
            "an unchanged heartbeat is not repeated"
        );
        assert_eq!(heartbeats.pause(), None);
        voters.set_current([1, 2, 3].into_iter(), Real::learner_pause(1000));

        assert_eq!(heartbeats.pause(), Some(Duration::from_secs(1)));
        voters.set_proposed(&BTreeSet::from([1, 2, 3, 4]));
        assert_eq!(heartbeats.pause(), None);
        assert!(
            !is_skipped_at(8, begin + REPEAT_EVERY),
            "a heartbeat to a proposed voter is skipped"
        );
    }

    #[test]
    fn unanswered_heartbeats_are_not_skipped() {
        let voters = Voters::default();
        voters.set_current([1].into_iter(), Real::learner_pause(4));
        let heartbeats = Heartbeats::to(4, voters);
        let request = AppendEntriesRequest::<Group<Real>> {
            vote: Vote::new(1, 1),
            prev_log_id: None,
            leader_commit: None,
            entries: vec![],
        };
        let now = Instant::now();
        assert!(heartbeats.next(&request, now).is_err() && heartbeats.next(&request, now).is_err());
    }
}
