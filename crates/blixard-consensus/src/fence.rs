//! Keeps apart the log of a cluster before its recovery and the log after it. Each recovery begins a new *generation*,
//! which is the upper half of Raft's term. This fence has nothing to do with the fences of leases.
//!
//! The nodes that the recovery gave up may still run, with a leader of their own, in a part of the network that is
//! connected again later. Raft would mix the two histories: it assumes that there is one committed log, and that the
//! higher term is the later one. Therefore a node ignores leaders of an earlier generation. It also refuses its vote
//! to a candidate whose term belongs to the current generation but whose log lacks the recovery.
//!
//! A node that was away during the recovery follows the recovered cluster if that cluster has everything that is
//! committed on the node. Otherwise the node stops taking part in consensus, and has to join again.

use std::io;
use std::sync::{Arc, OnceLock};

use blixard_core::{Generation, LogPosition, State};
use bytes::Bytes;
use openraft::entry::RaftEntry;
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use parking_lot::Mutex;

use super::environment::{Environment, Group, LogId, SnapshotMeta, Vote};
use super::machine::OpenRaft;

/// Error of a node that has committed entries which the recovered cluster lacks.
const DIVERGED: &str = "the cluster was recovered without changes that this node has: remove it with `blixard host remove` at another \
                    node, then start it with an empty data directory to join again";

#[derive(Clone)]
pub(super) struct Fence(Arc<FenceState>);

struct FenceState {
    /// Highest generation that this node has seen.
    heard: Mutex<Generation>,
    /// The highest generation whose leader was admitted, and the last entry that was committed on this node when that
    /// generation began.
    floor: tokio::sync::Mutex<(Generation, Option<LogId>)>,
    diverged: OnceLock<()>,
}

/// Converts a log id to its term and index.
pub(super) fn position(id: LogId) -> LogPosition {
    LogPosition {
        term: id.leader_id.term,
        index: id.index,
    }
}

/// Ids of all entries that a leader's request names.
pub(super) fn ids<E: Environment>(
    request: &AppendEntriesRequest<Group<E>>,
) -> impl Iterator<Item = LogId> {
    let sent = request.entries.iter().map(RaftEntry::log_id);
    request
        .prev_log_id
        .into_iter()
        .chain(sent)
        .chain(request.leader_commit)
}

fn generation(id: LogId) -> Generation {
    Generation::of(id.leader_id.term)
}

/// Returns true when a log that contains `entry` cannot contain the committed entry `agreed`.
fn contradicts(agreed: LogId, entry: LogId) -> bool {
    let takes_its_place = entry.index == agreed.index && entry != agreed;
    // The terms of a log never fall.
    let is_earlier_with_later_term =
        entry.index < agreed.index && entry.leader_id > agreed.leader_id;
    takes_its_place || is_earlier_with_later_term
}

fn refused(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, why)
}

impl Fence {
    /// Starts with the vote on the node's disk and the last entry that the node knows to be committed.
    pub(super) fn new(vote: Option<Vote>, agreed: Option<LogId>) -> Self {
        let heard = vote
            .map(|vote| Generation::of(vote.leader_id.term))
            .unwrap_or_default();
        Self(Arc::new(FenceState {
            heard: heard.into(),
            floor: (heard, agreed).into(),
            diverged: OnceLock::new(),
        }))
    }

    /// Returns the reason why this node has stopped taking part, if it has.
    pub(super) fn diverged(&self) -> Option<&'static str> {
        self.0.diverged.get().map(|()| DIVERGED)
    }

    /// Checks a leader and the entries that its request names. Fails when the leader belongs to an earlier
    /// generation, or when its log lacks an entry that is committed here.
    pub(super) async fn admit_leader<E: Environment>(
        &self,
        raft: &OpenRaft<E>,
        vote: Vote,
        entries: impl IntoIterator<Item = LogId>,
    ) -> io::Result<()> {
        let agreed = match self.floor(raft, vote).await? {
            Some(agreed) if generation(agreed) < Generation::of(vote.leader_id.term) => agreed,
            // Within one generation, Raft itself keeps the committed entries.
            _ => return Ok(()),
        };
        if entries.into_iter().any(|entry| contradicts(agreed, entry)) {
            Err(self.mark_diverged())
        } else {
            Ok(())
        }
    }

    /// Checks a snapshot that an admitted leader sends. Fails when it lacks changes that are committed here.
    pub(super) async fn admit_snapshot<E: Environment>(
        &self,
        meta: &SnapshotMeta,
        state: &Bytes,
    ) -> io::Result<()> {
        let floor = self.0.floor.lock().await.1;
        let (Some(agreed), Some(last)) = (floor, meta.last_log_id) else {
            return Ok(());
        };
        if generation(agreed) == generation(last) {
            return Ok(());
        }
        let state = state.clone();
        let follows = E::blocking(move || {
            State::decode(&state).map(|state| state.follows_from(position(agreed)))
        });
        if follows.await?.map_err(io::Error::other)? {
            Ok(())
        } else {
            Err(self.mark_diverged())
        }
    }

    /// Checks a candidate that asks for this node's vote: its term and its last entry must both belong to the current
    /// generation.
    pub(super) fn admit_candidate<E: Environment>(
        &self,
        request: &VoteRequest<Group<E>>,
    ) -> io::Result<()> {
        let of_term = Generation::of(request.vote.leader_id.term);
        let of_log = request.last_log_id.map(generation).unwrap_or_default();
        let heard = *self.0.heard.lock();
        if of_term == heard && of_term == of_log {
            return Ok(());
        }
        Err(refused(
            "the cluster was recovered, and one of the two nodes lacks the recovered log",
        ))
    }

    /// Returns the last entry that was committed here when the leader's generation began. Fails for a leader of an
    /// earlier generation.
    async fn floor<E: Environment>(
        &self,
        raft: &OpenRaft<E>,
        vote: Vote,
    ) -> io::Result<Option<LogId>> {
        let leads = Generation::of(vote.leader_id.term);
        {
            let mut heard = self.0.heard.lock();
            if leads < *heard {
                return Err(refused(
                    "the cluster was recovered, and no longer follows this leader",
                ));
            }
            *heard = leads;
        }
        let mut floor = self.0.floor.lock().await;
        if floor.0 < leads {
            // Save the new leader's vote first: after that, Raft accepts nothing from an earlier leader, whose
            // requests may still be on their way.
            let vote = AppendEntriesRequest {
                vote,
                prev_log_id: None,
                entries: Vec::new(),
                leader_commit: None,
            };
            // A refusal means that this node has a higher vote, which serves the same purpose.
            let _ = raft.append_entries(vote).await.map_err(io::Error::other)?;
            let agreed = raft
                .with_raft_state(|state| state.local_committed().copied())
                .await
                .map_err(io::Error::other)?;
            *floor = (leads, agreed);
        }
        Ok(floor.1)
    }

    fn mark_diverged(&self) -> io::Error {
        if self.0.diverged.set(()).is_ok() {
            tracing::error!("{DIVERGED}");
        }
        refused(DIVERGED)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_without_the_committed_entry_is_detected_by_its_earlier_entries() {
        let id = |term, index| {
            LogId::new(
                openraft::vote::leader_id_std::CommittedLeaderId::new(term),
                index,
            )
        };
        let agreed = id(4, 90);
        for (entry, contradiction) in [
            (id(4, 90), false),
            (id(3, 80), false),
            (id(4, 89), false),
            (id(9, 91), false),
            (id(9, 90), true),
            (id(3, 90), true),
            (id(9, 50), true),
        ] {
            assert_eq!(contradicts(agreed, entry), contradiction, "{entry}");
        }
    }
}
