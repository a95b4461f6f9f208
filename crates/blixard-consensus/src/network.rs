//! The sending side: openraft's requests to one peer. The transport shares its connections with other senders, and
//! opens them again when they end.

mod appends;
mod heartbeat;
mod learners;
mod paced;

use std::future::Future;
use std::io;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_core::EndpointId;
use bytes::{Bytes, BytesMut};
use futures::{FutureExt, Stream, StreamExt};
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::de::DeserializeOwned;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;

use super::environment::{Environment, Group, Snapshot, Vote, spawn_tied};
use super::heartbeats::{Heartbeats, Voters};
use super::link::{Incoming, Link, Outgoing};
use super::partial::hash_of;
use super::wire::{KIND_APPEND, KIND_UNARY, Request, decode, put_frame, read_frame};
use super::wire_forms::{AppendAnswer, AppendRefusal, Candidacy, StreamAnswer};

use appends::write_appends;
pub(super) use learners::Learners;
use paced::PacedHeartbeat;

/// Time limit for a peer to receive and install a snapshot, without the time for its size.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(120);
/// Slowest expected transfer rate, a quarter of a Mbit/s. The time of a snapshot or of appended entries at this rate is
/// added to their time limit.
const BYTES_PER_S_MIN: u64 = 32 << 10;
/// Time limit for a peer to answer how much of a snapshot it has. The link to it may be congested.
const HELD_TIMEOUT: Duration = Duration::from_secs(30);
/// Shortest time limit for an answer to appended entries, without the time for their size. The peer answers after a
/// disk write, and its disk may be busy.
const APPEND_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// Time limit for a learner of a large group to answer. After a failure, the leader may delete entries that the learner
/// still lacks, and then has to send it a snapshot.
const LARGE_GROUP_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of appends on the wire without an answer. openraft's own pipeline is shorter.
const IN_FLIGHT_MAX: usize = 4096;

/// Creates a [`Peer`] for each member.
pub(super) struct Network<E> {
    link: Arc<dyn Link>,
    voters: Voters,
    learners: Learners,
    environment: PhantomData<E>,
}

impl<E: Environment> Network<E> {
    pub(super) fn new(link: Arc<dyn Link>, voters: Voters, learners: Learners) -> Self {
        Self {
            link,
            voters,
            learners,
            environment: PhantomData,
        }
    }
}

impl<E: Environment> RaftNetworkFactory<Group<E>> for Network<E> {
    type Network = Peer<E>;

    async fn new_client(&mut self, id: u64, node: &openraft::BasicNode) -> Peer<E> {
        // Only `super` writes the membership, and it stores keys there. Any other text becomes a key that no peer
        // has.
        let endpoint = node.addr.parse().unwrap_or(EndpointId([0; 32]));
        let heartbeats = Heartbeats::to(id, self.voters.clone());
        let link = self.link.clone();
        let learners = self.learners.clone();
        Peer {
            link,
            endpoint,
            stream: None,
            heartbeats,
            learners,
            paced: PacedHeartbeat::default(),
            is_for_heartbeats: false,
        }
    }

    async fn new_heartbeat_client(&mut self, id: u64, node: &openraft::BasicNode) -> Peer<E> {
        Peer {
            is_for_heartbeats: true,
            ..self.new_client(id, node).await
        }
    }
}

struct UnaryStream {
    send: Outgoing,
    recv: Incoming,
    buffer: BytesMut,
}

/// One peer of this node.
pub(super) struct Peer<E: Environment> {
    link: Arc<dyn Link>,
    endpoint: EndpointId,
    stream: Option<UnaryStream>,
    heartbeats: Heartbeats,
    learners: Learners,
    paced: PacedHeartbeat<E>,
    /// False for the peer of openraft's replication, whose requests may look like heartbeats.
    is_for_heartbeats: bool,
}

fn unreachable<E: Environment>(error: io::Error) -> RPCError<Group<E>> {
    RPCError::Unreachable(Unreachable::new(&error))
}

/// Error of a request on its own stream.
pub(super) enum AskError {
    /// The request was not sent.
    NotSent(io::Error),
    /// The answer was lost. The peer may have carried out the request.
    Lost(io::Error),
}

/// Sends one request on its own stream and returns the answer. The stream must be open by the deadline; the answer
/// has no time limit here.
pub(super) async fn ask<E: Environment, T: DeserializeOwned + Send>(
    link: &dyn Link,
    peer: EndpointId,
    request: &Request<E>,
    deadline: Instant,
) -> Result<T, AskError> {
    let opened = E::timeout_at(deadline, link.open(peer, KIND_UNARY)).await;
    let opened = opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    let (send, recv) = opened.map_err(AskError::NotSent)?;
    let mut stream = UnaryStream {
        send,
        recv,
        buffer: BytesMut::new(),
    };
    exchange(&mut stream, request, &Bytes::new())
        .await
        .map_err(AskError::Lost)
}

async fn exchange<E: Environment, T: DeserializeOwned + Send>(
    stream: &mut UnaryStream,
    request: &Request<E>,
    body: &Bytes,
) -> io::Result<T> {
    let mut out = BytesMut::new();
    put_frame(&mut out, request)?;
    stream.send.write_all(&out).await?;
    stream.send.write_all(body).await?;
    let answer = read_frame::<E>(&mut stream.recv, &mut stream.buffer).await?;
    decode(&answer.ok_or(io::ErrorKind::UnexpectedEof)?)
}

/// Time for the transfer of `bytes` bytes at the slowest expected rate.
fn transfer_time(bytes: u64) -> Duration {
    Duration::from_millis(bytes.saturating_mul(1000) / BYTES_PER_S_MIN)
}

/// Time limit for a peer to receive and install a snapshot of `bytes` bytes.
pub(super) fn snapshot_timeout(bytes: u64) -> Duration {
    SNAPSHOT_TIMEOUT + transfer_time(bytes)
}

impl<E: Environment> Peer<E> {
    async fn call<T: DeserializeOwned + Send>(
        &mut self,
        request: Request<E>,
        body: Bytes,
        timeout: Duration,
    ) -> Result<T, RPCError<Group<E>>> {
        // Taken out while in use, so that a request which is dropped half-way closes its stream.
        let stream = self.stream.take();
        let link = &self.link;
        let endpoint = self.endpoint;
        let attempt = async move {
            let mut stream = match stream {
                Some(stream) => stream,
                None => {
                    let (send, recv) = link.open(endpoint, KIND_UNARY).await?;
                    UnaryStream {
                        send,
                        recv,
                        buffer: BytesMut::new(),
                    }
                }
            };
            let answer: Result<T, String> = exchange(&mut stream, &request, &body).await?;
            Ok::<_, io::Error>((answer, stream))
        };
        match E::timeout(timeout, attempt).await {
            Ok(Ok((answer, stream))) => {
                self.stream = Some(stream);
                answer.map_err(|error| RPCError::Network(NetworkError::from_string(error)))
            }
            Ok(Err(error)) => Err(unreachable(error)),
            Err(_) => Err(unreachable(io::Error::from(io::ErrorKind::TimedOut))),
        }
    }
}

impl<E: Environment> Peer<E> {
    /// Sends a snapshot, without the part that the peer kept from an interrupted transfer.
    async fn send_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Result<SnapshotResponse<Group<E>>, RPCError<Group<E>>> {
        let Snapshot { meta, snapshot } = snapshot;
        let len = snapshot.len() as u64;
        // Open the stream before the snapshot is hashed: openraft repeats this call for a member that is away, and a
        // large snapshot takes long to hash.
        let opened = E::timeout(HELD_TIMEOUT, self.link.open(self.endpoint, KIND_UNARY)).await;
        let (send, recv) = opened
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
            .map_err(unreachable)?;
        self.stream = Some(UnaryStream {
            send,
            recv,
            buffer: BytesMut::new(),
        });
        // A large cluster limits the number of snapshots that are sent to learners at once.
        let _permit = if self.heartbeats.pause().is_some() {
            Some(self.learners.begin_snapshot().await)
        } else {
            None
        };
        let hash = hash_of::<E>(&snapshot).await.map_err(unreachable)?;
        match self
            .call(Request::SnapshotHeld(hash), Bytes::new(), HELD_TIMEOUT)
            .await
        {
            Ok(held) => {
                let from: u64 = u64::min(held, len);
                let request = Request::SnapshotRest {
                    vote,
                    meta,
                    hash,
                    from,
                    len,
                };
                let rest = usize::try_from(from)
                    .map_or_else(|_| Bytes::new(), |from| snapshot.slice(from..));
                self.call(request, rest, snapshot_timeout(len)).await
            }
            // A peer of release 0.1.0 does not know this request and closes the stream. It gets the whole snapshot.
            Err(_) => {
                self.call(
                    Request::Snapshot(vote, meta, len),
                    snapshot,
                    snapshot_timeout(len),
                )
                .await
            }
        }
    }
}

impl<E: Environment> RaftNetworkV2<Group<E>> for Peer<E> {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Group<E>>,
        option: RPCOption,
    ) -> Result<AppendResult<Group<E>>, RPCError<Group<E>>> {
        let previous = request.prev_log_id;
        let last = request.last_log_id();
        let timeout = E::answer_timeout(option.soft_ttl());
        let answer = self.call::<AppendAnswer>(Request::Append(request), Bytes::new(), timeout);
        Ok(answer.await?.into_result(previous, last))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Group<E>>,
        option: RPCOption,
    ) -> Result<VoteResponse<Group<E>>, RPCError<Group<E>>> {
        self.call(
            Request::Vote(Candidacy::of(&request)),
            Bytes::new(),
            E::answer_timeout(option.soft_ttl()),
        )
        .await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Group<E>>,
        option: RPCOption,
    ) -> Result<VoteResponse<Group<E>>, RPCError<Group<E>>> {
        self.call(
            Request::PreVote(Candidacy::of(&request)),
            Bytes::new(),
            E::answer_timeout(option.soft_ttl()),
        )
        .await
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Group<E>>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Group<E>>, RPCError<Group<E>>> {
        self.call(
            Request::Transfer(request),
            Bytes::new(),
            E::answer_timeout(option.soft_ttl()),
        )
        .await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Group<E>>, StreamingError<Group<E>>> {
        tokio::select! {
            biased;
            answer = self.send_snapshot(vote, snapshot) => Ok(answer?),
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }

    /// Returns the stream of answers at once, before `input` yields a request. After a failure, openraft makes `input`
    /// pause, and it can stop a replication task only while the task reads answers. A wait for `input` here would delay
    /// that stop.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<
            BoxStream<'s, Result<AppendResult<Group<E>>, RPCError<Group<E>>>>,
            RPCError<Group<E>>,
        >,
    >
    where
        S: Stream<Item = AppendEntriesRequest<Group<E>>> + OptionalSend + Unpin + 'static,
    {
        let answers = self
            .append(input, option.soft_ttl())
            .into_stream()
            .flatten();
        Box::pin(std::future::ready(
            Ok(Box::pin(answers) as BoxStream<'s, _>),
        ))
    }
}

impl<E: Environment> Peer<E> {
    /// Sends append requests in a pipeline: one task writes requests as they come, and the returned stream yields the
    /// answers in the same order. Opens no stream to the peer before the first request.
    async fn append<S>(
        &mut self,
        input: S,
        timeout: Duration,
    ) -> BoxStream<'_, Result<AppendResult<Group<E>>, RPCError<Group<E>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Group<E>>> + OptionalSend + Unpin + 'static,
    {
        let mut input = input.fuse();
        let Some(first) = input.next().await else {
            return Box::pin(futures::stream::empty());
        };
        let second = input.next().now_or_never();
        // openraft sends each heartbeat as a stream of one request.
        if first.entries.is_empty() && matches!(second, Some(None)) {
            return Box::pin(futures::stream::iter([self
                .heartbeat(first, timeout)
                .await]));
        }
        let input = futures::stream::iter([first].into_iter().chain(second.flatten())).chain(input);
        let timeout = if self.heartbeats.pause().is_some() {
            LARGE_GROUP_TIMEOUT
        } else {
            timeout
        };
        let opening = E::timeout(
            E::answer_timeout(timeout),
            self.link.open(self.endpoint, KIND_APPEND),
        );
        let (send, recv) = match opening
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
        {
            Ok(opened) => opened,
            Err(error) => return Box::pin(futures::stream::iter([Err(unreachable(error))])),
        };
        let (sent, in_flight) = mpsc::channel(IN_FLIGHT_MAX);
        let writer = spawn_tied::<E>(write_appends::<E>(
            send,
            input,
            sent,
            self.heartbeats.clone(),
            self.learners.clone(),
        ));
        let timeout = E::answer_timeout(timeout.max(APPEND_TIMEOUT_MIN));
        let start = Some((recv, BytesMut::new(), writer, in_flight));
        let answers = futures::stream::unfold(start, move |reading| async move {
            let (mut recv, mut buffer, writer, mut in_flight) = reading?;
            // An idle stream waits without a limit; an answer to a sent request has a deadline. When this channel
            // closes, the input has ended and every answer was read.
            let sent = in_flight.recv().await?;
            let answer = async {
                let frame = read_frame::<E>(&mut recv, &mut buffer).await?;
                let answer: StreamAnswer = decode(&frame.ok_or(io::ErrorKind::UnexpectedEof)?)?;
                Ok(answer.map_err(AppendRefusal::into_error))
            };
            match E::timeout(timeout + sent.transfer_time, answer).await {
                Ok(Ok(result)) => {
                    let next = result.is_ok().then_some((recv, buffer, writer, in_flight));
                    Some((Ok(result), next))
                }
                Ok(Err(error)) => Some((Err(unreachable(error)), None)),
                Err(_) => Some((
                    Err(unreachable(io::Error::from(io::ErrorKind::TimedOut))),
                    None,
                )),
            }
        });
        Box::pin(answers)
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use std::collections::BTreeMap;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::io::DuplexStream;

    use super::super::real::Real;
    use super::*;

    /// A link that reaches no peer, and counts the attempts.
    #[derive(Default)]
    struct Unreached(AtomicUsize);

    impl Link for Unreached {
        fn id(&self) -> EndpointId {
            EndpointId([1; 32])
        }

        fn incarnation(&self) -> u64 {
            0
        }

        fn open(
            &self,
            _: EndpointId,
            _: u8,
        ) -> futures::future::BoxFuture<'_, io::Result<(Outgoing, Incoming)>> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Box::pin(std::future::ready(Err(
                io::ErrorKind::HostUnreachable.into()
            )))
        }

        fn round_trips(&self) -> BTreeMap<EndpointId, Duration> {
            BTreeMap::new()
        }
    }

    /// A link to peers that never answer. It keeps their ends of the streams.
    #[derive(Default)]
    struct Silent(Mutex<Vec<DuplexStream>>);

    impl Link for Silent {
        fn id(&self) -> EndpointId {
            EndpointId([1; 32])
        }

        fn incarnation(&self) -> u64 {
            0
        }

        fn open(
            &self,
            _: EndpointId,
            _: u8,
        ) -> futures::future::BoxFuture<'_, io::Result<(Outgoing, Incoming)>> {
            let (near, far) = tokio::io::duplex(1 << 10);
            self.0.lock().push(far);
            let (recv, send) = tokio::io::split(near);
            Box::pin(std::future::ready(Ok((
                Box::new(send) as Outgoing,
                Box::new(recv) as Incoming,
            ))))
        }

        fn round_trips(&self) -> BTreeMap<EndpointId, Duration> {
            BTreeMap::new()
        }
    }

    #[tokio::test]
    async fn only_the_learners_of_a_large_group_wait_for_the_snapshots_of_others() {
        let link = Arc::new(Silent::default());
        let voters = Voters::default();
        let learners = Learners::new(Arc::default());
        let mut network = Network::<Real>::new(link, voters.clone(), learners.clone());
        let mut sending = Vec::new();
        for (node, pause, free) in [
            (3, None, 8),
            (2, Some(Duration::ZERO), 8),
            (3, Some(Duration::ZERO), 7),
        ] {
            voters.set_current([1, 2].into_iter(), pause);
            let mut peer = network
                .new_client(node, &openraft::BasicNode::new(EndpointId([2; 32])))
                .await;
            let snapshot = Snapshot {
                meta: Default::default(),
                snapshot: Bytes::new(),
            };
            let mut send =
                Box::pin(async move { peer.send_snapshot(Vote::new(1, 1), snapshot).await });
            assert!((&mut send).now_or_never().is_none());
            sending.push(send);

            let permits = Vec::from_iter(std::iter::from_fn(|| {
                learners.begin_snapshot().now_or_never()
            }));
            assert_eq!(permits.len(), free, "node {node}, pause {pause:?}");
        }
    }

    #[tokio::test]
    async fn an_unanswered_heartbeat_is_repeated_while_the_leader_is_not_silent() {
        let link = Arc::new(Silent::default());
        let voters = Voters::default();
        let learners = Learners::new(Arc::default());
        let mut network = Network::<Real>::new(link.clone(), voters.clone(), learners);
        let node = openraft::BasicNode::new(EndpointId([2; 32]));
        let mut peer = network.new_heartbeat_client(2, &node).await;
        let mut streams_of_heartbeat = async |is_silent| {
            voters.set_silent(is_silent);
            let request = AppendEntriesRequest {
                vote: Vote::new(1, 1),
                prev_log_id: None,
                leader_commit: None,
                entries: vec![],
            };
            let answer = peer.heartbeat(request, Duration::from_millis(40)).await;
            assert!(answer.is_err());
            link.0.lock().drain(..).count()
        };
        assert!(streams_of_heartbeat(false).await > 1);
        assert_eq!(streams_of_heartbeat(true).await, 1);
    }

    #[tokio::test]
    async fn no_stream_is_opened_before_the_first_request() {
        let link = Arc::new(Unreached::default());
        let mut network = Network::<Real>::new(
            link.clone(),
            Voters::default(),
            Learners::new(Arc::default()),
        );
        let mut peer = network
            .new_client(2, &openraft::BasicNode::new(EndpointId([2; 32])))
            .await;
        let option = || RPCOption::new(Duration::from_secs(1));
        let mut pausing = peer
            .stream_append(futures::stream::pending(), option())
            .await
            .expect("the stream of answers");
        assert!(pausing.next().now_or_never().is_none());
        assert_eq!(
            link.0.load(Ordering::Relaxed),
            0,
            "a stream was opened before there was anything to send"
        );
        drop(pausing);
        let request = AppendEntriesRequest {
            vote: Vote::new(1, 1),
            prev_log_id: None,
            leader_commit: None,
            entries: vec![],
        };
        let input = futures::stream::iter([request]);
        let mut answers = peer
            .stream_append(input, option())
            .await
            .expect("the stream of answers");
        assert!(matches!(
            answers.next().await,
            Some(Err(RPCError::Unreachable(_)))
        ));
        assert!(answers.next().await.is_none());
        assert_eq!(link.0.load(Ordering::Relaxed), 1);
    }
}
