//! A receiver's stream to one source.

use std::io;
use std::time::{Duration, Instant};

use blixard_core::NodeId;
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;

use super::messages::{Offer, Pull, SourcePosition, SourceStatus};
use super::{ANSWER_EVERY, SIGHTINGS_EVERY, STALE_AFTER};
use crate::Raft;
use crate::blocks::Received;
use crate::environment::Environment;
use crate::fence::ids;
use crate::link::{Incoming, Outgoing};
use crate::wire::{KIND_FEED, decode, in_time, put_frame, read_frame};

/// Time limit to reach a source, and for each of its answers.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for the entries of an answer, which may cross a slow link.
const ENTRIES_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay of an answer from which the source may be dead, without the time for the way.
const LATE_AFTER: Duration = Duration::from_millis(300);

/// The condition of a source, as its receiver sees it.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SourceHealth {
    /// Time at which the awaited answer is late.
    pub(super) late_at: Option<Instant>,
    /// True if the source kept up with a leader at its last answer.
    pub(super) is_fresh: bool,
}

pub(super) struct Session {
    pub(super) source: NodeId,
    pub(super) is_fresh: bool,
    send: Outgoing,
    recv: Incoming,
    buffer: BytesMut,
    round_trip: Duration,
    /// Index of the last entry from this source. The node may not have applied it yet.
    received: u64,
    sightings_sent_at: Option<Instant>,
}

impl Session {
    /// Opens a stream, and waits for the first answer.
    pub(super) async fn open<E: Environment>(raft: &Raft<E>, source: NodeId) -> io::Result<Self> {
        let peer = raft.endpoint_of(source.0).ok_or(io::ErrorKind::NotFound)?;
        let opening = raft.link.open(peer, KIND_FEED);
        let (send, recv) = in_time::<E, _>(SOURCE_TIMEOUT, opening).await?;
        let round_trip = raft.link.round_trips().get(&peer).copied();
        let mut session = Self {
            source,
            is_fresh: false,
            send,
            recv,
            buffer: BytesMut::new(),
            round_trip: round_trip.unwrap_or_default(),
            received: 0,
            sightings_sent_at: None,
        };
        session.pull(raft, &Mutex::default()).await?;
        Ok(session)
    }

    /// Follows the source, and keeps `health` up to date. Returns the error that has ended the stream.
    pub(super) async fn follow<E: Environment>(
        mut self,
        raft: &Raft<E>,
        health: &Mutex<SourceHealth>,
    ) -> io::Error {
        loop {
            if let Err(error) = self.pull(raft, health).await {
                return error;
            }
        }
    }

    async fn pull<E: Environment>(
        &mut self,
        raft: &Raft<E>,
        health: &Mutex<SourceHealth>,
    ) -> io::Result<()> {
        // Two round trips, because a lost packet is sent again after about one.
        health.lock().late_at = Some(E::now() + ANSWER_EVERY + LATE_AFTER + self.round_trip * 2);
        let pull = self.next_pull(raft);
        let status = in_time::<E, _>(SOURCE_TIMEOUT, self.exchange::<E>(&pull)).await?;

        let lag_ms = status.position.and_then(|position| position.lag_ms);
        self.is_fresh = lag_ms.is_some_and(|ms| u128::from(ms) <= STALE_AFTER.as_millis());
        *health.lock() = SourceHealth {
            late_at: None,
            is_fresh: self.is_fresh,
        };

        if let Some(position) = status.position {
            record_position(raft, position).await?;
        }
        if status.has_entries {
            let frame = in_time::<E, _>(ENTRIES_TIMEOUT, self.next_frame::<E>()).await?;
            self.received = append(raft, &frame).await?;
        }
        Ok(())
    }

    fn next_pull<E: Environment>(&mut self, raft: &Raft<E>) -> Pull {
        let now = E::now();
        let mut sightings = Vec::new();
        if self
            .sightings_sent_at
            .is_none_or(|sent_at| now >= sent_at + SIGHTINGS_EVERY)
        {
            self.sightings_sent_at = Some(now);
            sightings = raft.feed.sightings.lock().recent(now);
        }
        let applied = raft.machine.applied_index();
        Pull {
            next_index: applied.max(self.received) + 1,
            applied,
            term: raft.log_view.vote().map_or(0, |vote| vote.leader_id.term),
            sightings,
        }
    }

    async fn exchange<E: Environment>(&mut self, pull: &Pull) -> io::Result<SourceStatus> {
        let mut out = BytesMut::new();
        put_frame(&mut out, pull)?;
        self.send.write_all(&out).await?;
        let offer: Offer = decode(&self.next_frame::<E>().await?)?;
        offer.map_err(|refusal| io::Error::other(format!("the source refuses: {refusal:?}")))
    }

    async fn next_frame<E: Environment>(&mut self) -> io::Result<Bytes> {
        let frame = read_frame::<E>(&mut self.recv, &mut self.buffer).await?;
        Ok(frame.ok_or(io::ErrorKind::UnexpectedEof)?)
    }
}

/// Fails for a vote that names this node as the leader. The node has led in an earlier process, and must not resume.
fn check_other_leader<E: Environment>(raft: &Raft<E>, vote: crate::Vote) -> io::Result<()> {
    if vote.committed && vote.leader_id.voted_for != raft.node.0 {
        return Ok(());
    }
    Err(io::Error::other("the source follows no other leader"))
}

/// Records how far the leader was. Fails if the source's log belongs to another history than this node's.
async fn record_position<E: Environment>(
    raft: &Raft<E>,
    position: SourcePosition,
) -> io::Result<()> {
    check_other_leader(raft, position.vote)?;
    let now = E::now();
    raft.fence
        .admit_leader(&raft.raft, position.vote, [position.applied])
        .await?;
    let lag = position.lag_ms.map(|ms| Duration::from_millis(ms.into()));
    if let Some(current_at) = lag.and_then(|lag| now.checked_sub(lag)) {
        let applied = raft.machine.applied_index();
        let mut freshness = raft.feed.freshness.lock();
        freshness.record(position.applied.index, current_at, applied);
    }
    Ok(())
}

/// Writes the entries of a frame to the log. Returns the index of the last one.
async fn append<E: Environment>(raft: &Raft<E>, frame: &[u8]) -> io::Result<u64> {
    let request = Received::<E>::decode(frame)?.expand()?;
    check_other_leader(raft, request.vote)?;
    raft.fence
        .admit_leader(&raft.raft, request.vote, ids(&request))
        .await?;
    let result = raft.raft.append_entries(request).await;
    match result.map_err(io::Error::other)? {
        Ok(last) => Ok(last.map_or(0, |id| id.index)),
        Err(refusal) => Err(io::Error::other(refusal.to_string())),
    }
}
