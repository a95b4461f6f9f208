//! A node as a source: it answers the pulls of one receiver.

use std::io;
use std::time::{Duration, Instant};

use blixard_core::{EndpointId, NodeId};
use bytes::BytesMut;
use openraft::raft::AppendEntriesRequest;
use tokio::io::AsyncWriteExt;

use super::ANSWER_EVERY;
use super::messages::{FeedRefusal, Offer, Pull, Sighting, SourcePosition, SourceStatus};
use crate::environment::{Environment, FeedBug, Group};
use crate::link::{Incoming, Outgoing};
use crate::wire::{decode, in_time, put_frame, read_frame};
use crate::{Raft, log};

/// Shortest time between two answers with entries, unless the receiver is catching up. The entries of this time share
/// their packets and the receiver's flush. A single write is not delayed.
const GATHER: Duration = Duration::from_millis(50);
/// The same time in a burst of writes. Packets to its receivers would otherwise be most of a source's work.
const GATHER_IN_BURST: Duration = Duration::from_millis(200);
/// Longest mean time between two entries of a burst: 400 entries a second.
const BURST_INTERVAL_MAX: Duration = Duration::from_micros(2500);
/// Time limit for a receiver to take an answer, and to pull again. It writes the entries to its disk in between.
const RECEIVER_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves one receiver until it leaves or is refused.
pub(crate) async fn serve<E: Environment>(
    raft: &Raft<E>,
    peer: EndpointId,
    mut send: Outgoing,
    mut recv: Incoming,
) -> io::Result<()> {
    let permit = raft.feed.receivers.try_acquire();
    let node = raft.read(|state| state.node_of(&peer).map(|node| node.id));
    let mut receiver = match (node, &permit) {
        (None, _) => Err(FeedRefusal::NotFed),
        (_, Err(_)) => Err(FeedRefusal::Full),
        (Some(node), Ok(_)) => Ok(Receiver::new(raft, node)),
    };

    let mut buffer = BytesMut::new();
    loop {
        let reading = read_frame::<E>(&mut recv, &mut buffer);
        let Some(frame) = in_time::<E, _>(RECEIVER_TIMEOUT, reading).await? else {
            return Ok(());
        };
        let pull = decode(&frame)?;
        let answer = match &mut receiver {
            Ok(receiver) => receiver.answer(pull).await,
            Err(refusal) => Err(*refusal),
        };

        let mut out = BytesMut::new();
        let is_refused = answer.is_err();
        match answer {
            Ok((position, entries)) => {
                let status = SourceStatus {
                    position,
                    has_entries: entries.is_some(),
                };
                put_frame(&mut out, &Offer::Ok(status))?;
                if let Some(entries) = entries {
                    raft.feed.blocks.lock().put(&mut out, entries)?;
                }
            }
            Err(refusal) => put_frame(&mut out, &Offer::Err(refusal))?,
        }
        in_time::<E, _>(RECEIVER_TIMEOUT, send.write_all(&out)).await?;
        if is_refused {
            return Ok(());
        }
    }
}

/// The position of the source, and the entries for the receiver.
type Supply<E> = (
    Option<SourcePosition>,
    Option<AppendEntriesRequest<Group<E>>>,
);

/// One receiver of this node.
struct Receiver<'a, E: Environment> {
    raft: &'a Raft<E>,
    node: NodeId,
    answered_at: Option<Instant>,
    /// Earliest time for the next entries.
    gathers_until: Instant,
    /// Length of the wait that ends at `gathers_until`.
    gathers_for: Duration,
}

impl<'a, E: Environment> Receiver<'a, E> {
    fn new(raft: &'a Raft<E>, node: NodeId) -> Self {
        Self {
            raft,
            node,
            answered_at: None,
            gathers_until: E::now(),
            gathers_for: GATHER,
        }
    }

    /// Answers when there are entries for the receiver, or news is due.
    async fn answer(&mut self, pull: Pull) -> Result<Supply<E>, FeedRefusal> {
        // A voter gets its entries only from the leader.
        let takes_entries = !self.raft.voter_ids().contains(&self.node);
        let next_index = pull.next_index;
        self.admit(pull, takes_entries)?;

        // The first answer comes at once and has no entries, because a receiver may try several sources.
        let Some(answered_at) = self.answered_at else {
            self.answered_at = Some(E::now());
            return Ok((self.position(), None));
        };
        let news_due = answered_at + ANSWER_EVERY;
        if takes_entries && self.position().is_some() {
            sleep_until::<E>(self.gathers_until).await;
            let _ = E::timeout_at(news_due, self.raft.machine.reaches(next_index)).await;
        } else {
            sleep_until::<E>(news_due).await;
        }

        self.answered_at = Some(E::now());
        let position = self.position();
        let entries = match position {
            Some(position) if takes_entries => self.entries(next_index, position),
            _ => None,
        };
        Ok((position, entries))
    }

    /// Records the news of a pull if this node can serve the receiver. A refused receiver must stay unheard: the leader
    /// serves it by Raft then, unless it finds another source.
    fn admit(&self, pull: Pull, takes_entries: bool) -> Result<(), FeedRefusal> {
        let members = self.raft.members_of_feed().ok_or(FeedRefusal::NotFed)?;
        let log = &self.raft.log_view;
        if pull.term > log.vote().map_or(0, |vote| vote.leader_id.term) {
            return Err(FeedRefusal::EarlierTerm);
        }
        let has_gap = takes_entries && pull.next_index < log.first_index();
        if has_gap && !E::has_feed_bug(FeedBug::IgnoresGap) {
            return Err(FeedRefusal::Purged);
        }

        let own = Sighting {
            node: self.node,
            age_ms: 0,
            applied: pull.applied,
        };
        let sightings = pull.sightings.into_iter().chain([own]);
        let mut known = self.raft.feed.sightings.lock();
        known.merge(sightings, &members, E::now());
        Ok(())
    }

    fn position(&self) -> Option<SourcePosition> {
        // The order of these reads matters. The lag then holds for the entry, and the vote is that of a leader whose
        // log contains the entry.
        let lag = self.raft.lag();
        let applied = if E::has_feed_bug(FeedBug::PassesUncommitted) {
            self.raft.log_view.last()?
        } else {
            self.raft.machine.last_applied()?
        };
        let vote = self.raft.log_view.vote()?;
        let is_elected = vote.committed && vote.leader_id.term >= applied.leader_id.term;
        is_elected.then(|| SourcePosition {
            vote,
            applied,
            lag_ms: lag.map(|lag| u32::try_from(lag.as_millis()).unwrap_or(u32::MAX)),
        })
    }

    /// Returns a request with the applied entries from an index on, if there are any.
    fn entries(
        &mut self,
        next_index: u64,
        position: SourcePosition,
    ) -> Option<AppendEntriesRequest<Group<E>>> {
        let log::Excerpt { previous, entries } = self
            .raft
            .log_view
            .excerpt(next_index, position.applied.index)?;
        let last = entries.last()?.log_id;
        if last == position.applied {
            self.gathers_for = gathering_after(entries.len(), self.gathers_for);
            self.gathers_until = E::now() + self.gathers_for;
        }
        Some(AppendEntriesRequest {
            vote: position.vote,
            prev_log_id: previous,
            entries,
            leader_commit: Some(last),
        })
    }
}

/// Returns the time for which a source gathers entries, after it has gathered `count` of them for `last`.
fn gathering_after(count: usize, last: Duration) -> Duration {
    let count = u32::try_from(count).unwrap_or(u32::MAX);
    if BURST_INTERVAL_MAX * count >= last {
        GATHER_IN_BURST
    } else {
        GATHER
    }
}

async fn sleep_until<E: Environment>(time: Instant) {
    let wait = time.saturating_duration_since(E::now());
    if !wait.is_zero() {
        E::sleep(wait).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_begins_and_ends_at_the_same_rate() {
        let after = |per_second: u32, last: Duration| {
            gathering_after((last * per_second).as_secs() as usize, last)
        };
        for last in [GATHER, GATHER_IN_BURST] {
            assert_eq!(after(300, last), GATHER);
            assert_eq!(after(400, last), GATHER_IN_BURST);
        }
    }
}
