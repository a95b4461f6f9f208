//! The receiving side: requests of members to this node's Raft. An invalid frame closes its stream and nothing else.

use std::io;
use std::time::Duration;

use blixard_core::{Command, EndpointId, FeatureLevel};
use blixard_runtime::trace::{self, TraceContext};
use blixard_transport::Connection;
use bytes::{Bytes, BytesMut};
use futures::{FutureExt, StreamExt};

use openraft::errors::{ClientWriteError, Fatal, RaftError};
use openraft::raft::{AppendEntriesRequest, WriteOption};
use serde::Serialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tracing::{Instrument, info_span};

use super::batch::Batch;
use super::blocks::Received;
use super::environment::{Environment, Group, Logged, Snapshot};
use super::fence::ids;
use super::level_gate::LevelGate;
use super::link::{Incoming, Outgoing, round_trips_us};
use super::machine::{Machine, OpenRaft};
use super::network::snapshot_timeout;
use super::wire::{
    FRAME_BYTES_MAX, Forwarded, KIND_APPEND, KIND_FEED, KIND_UNARY, Request, decode, in_time,
    put_frame, read_bytes, read_frame,
};
use super::wire_forms::{AppendAnswer, AppendRefusal, StreamAnswer};
use super::{Raft, feed};

/// Maximum number of received append requests that Raft has not processed. When this queue is full, the reader closes
/// the stream, and the leader opens another. It must not wait instead: an unread stream would end the whole
/// connection.
const APPEND_QUEUE: usize = 4096;

/// Time limit for the first byte of a stream, which says what the stream carries.
const KIND_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for a peer to read an answer. The peer waits for the answer, so it normally reads at once.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves the connection of one member until it ends.
async fn serve<E: Environment>(member: Raft<E>, connection: Connection) {
    while let Ok((send, recv)) = connection.accept_bi().await {
        let member = member.clone();
        let peer = connection.remote_id();
        E::spawn(async move {
            let endpoint = EndpointId(*peer.as_bytes());
            let served = serve_stream(&member, endpoint, Box::new(send), Box::new(recv)).await;
            if let Err(error) = served
                && matches!(
                    error.kind(),
                    io::ErrorKind::InvalidData | io::ErrorKind::TimedOut
                )
            {
                tracing::warn!(peer = %peer.fmt_short(), %error, "closed a Raft stream");
            }
        });
    }
}

/// Serves one stream of a member until it ends.
pub(super) async fn serve_stream<E: Environment>(
    member: &Raft<E>,
    peer: EndpointId,
    send: Outgoing,
    mut recv: Incoming,
) -> io::Result<()> {
    match in_time::<E, _>(KIND_TIMEOUT, recv.read_u8()).await? {
        KIND_APPEND => serve_appends(member, send, recv).await,
        KIND_UNARY => serve_requests(member, peer, send, recv).await,
        KIND_FEED => feed::serve(member, peer, send, recv).await,
        other => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("unknown kind of stream: {other}"),
        )),
    }
}

async fn serve_appends<E: Environment>(
    member: &Raft<E>,
    mut send: Outgoing,
    mut recv: Incoming,
) -> io::Result<()> {
    let Raft {
        raft,
        detector,
        fence,
        ..
    } = member;
    let (queue, requests) = mpsc::channel::<AppendEntriesRequest<Group<E>>>(APPEND_QUEUE);
    let reading = async move {
        let mut buffer = BytesMut::new();
        while let Some(frame) = read_frame::<E>(&mut recv, &mut buffer).await? {
            let request = Received::<E>::decode(&frame)?.expand()?;
            fence
                .admit_leader(raft, request.vote, ids(&request))
                .await?;
            detector.record_leader(request.vote, E::now());
            if queue.try_send(request).is_err() {
                return Err(io::Error::other("Raft is too far behind its leader"));
            }
        }
        Ok(())
    };
    let answering = async move {
        let input = futures::stream::unfold(requests, |mut requests| async move {
            let request = requests.recv().await?;
            Some((request, requests))
        });
        let mut answers = Box::pin(raft.stream_append(Box::pin(input)).fuse());
        let mut out = BytesMut::new();
        while let Some(first) = answers.next().await {
            let mut next = Some(first);
            while let Some(answer) = next {
                let result = answer.map_err(io::Error::other)?;
                let answer: StreamAnswer = result.map_err(AppendRefusal::of);
                put_frame(&mut out, &answer)?;
                next = answers.next().now_or_never().flatten();
            }
            in_time::<E, _>(ANSWER_TIMEOUT, send.write_all(&out)).await?;
            out.clear();
        }
        Ok(())
    };
    let ((), ()) = tokio::try_join!(reading, answering)?;
    Ok(())
}

async fn serve_requests<E: Environment>(
    member: &Raft<E>,
    peer: EndpointId,
    mut send: Outgoing,
    mut recv: Incoming,
) -> io::Result<()> {
    let Raft {
        raft,
        machine,
        log_view,
        gate,
        grants,
        detector,
        fence,
        link,
        partial,
        reads,
        ..
    } = member;
    fn put<T: Serialize>(
        out: &mut BytesMut,
        answer: Result<T, impl std::fmt::Display>,
    ) -> io::Result<()> {
        put_frame(out, &answer.map_err(|error| error.to_string()))
    }
    let mut buffer = BytesMut::new();
    while let Some(frame) = read_frame::<E>(&mut recv, &mut buffer).await? {
        let mut out = BytesMut::new();
        partial.forget_old(E::now());
        match decode::<Request<E>>(&frame)? {
            Request::Append(request) => {
                fence
                    .admit_leader(raft, request.vote, ids(&request))
                    .await?;
                detector.record_leader(request.vote, E::now());
                let result = raft.append_entries(request).await;
                put(&mut out, result.map(AppendAnswer::of))?;
            }
            Request::Vote(candidacy) => {
                let request = candidacy.into_request(log_view.vote());
                fence.admit_candidate(&request)?;
                put(&mut out, raft.vote(request).await)?;
            }
            Request::PreVote(candidacy) => {
                let request = candidacy.into_request(log_view.vote());
                fence.admit_candidate(&request)?;
                put(&mut out, raft.pre_vote(request).await)?;
            }
            Request::Snapshot(vote, meta, len) => {
                fence.admit_leader(raft, vote, meta.last_log_id).await?;
                detector.record_leader(vote, E::now());
                let snapshot = in_time::<E, _>(
                    snapshot_timeout(len),
                    read_bytes(&mut recv, &mut buffer, len),
                )
                .await?;
                fence.admit_snapshot::<E>(&meta, &snapshot).await?;
                put(
                    &mut out,
                    raft.install_full_snapshot(vote, Snapshot { meta, snapshot })
                        .await,
                )?;
            }
            Request::SnapshotHeld(hash) => {
                put_frame(&mut out, &Ok::<_, String>(partial.held(&hash)))?
            }
            Request::SnapshotRest {
                vote,
                meta,
                hash,
                from,
                len,
            } => {
                fence.admit_leader(raft, vote, meta.last_log_id).await?;
                detector.record_leader(vote, E::now());
                let part = (hash, from, len);
                let snapshot = partial
                    .complete::<E>(&mut recv, &mut buffer, part, snapshot_timeout(len))
                    .await?;
                fence.admit_snapshot::<E>(&meta, &snapshot).await?;
                put(
                    &mut out,
                    raft.install_full_snapshot(vote, Snapshot { meta, snapshot })
                        .await,
                )?;
            }
            Request::Transfer(request) => {
                fence
                    .admit_leader(raft, *request.from_leader(), None)
                    .await?;
                put(&mut out, raft.handle_transfer_leader(request).await)?;
            }
            Request::Propose(command, trace) => {
                put_frame(&mut out, &propose_locally(raft, gate, command, trace).await)?
            }
            Request::ProposeAll(commands) => {
                put_frame(&mut out, &propose_all_locally(raft, gate, commands).await)?
            }
            Request::ProposeBatch(entry) => {
                let written = propose_batch_locally(raft, machine, gate, entry).await;
                put_frame(&mut out, &written)?
            }
            Request::ReadIndex => put_frame(&mut out, &reads.read_index(raft).await)?,
            Request::RoundTrips => put_frame(&mut out, &round_trips_us(&**link))?,
            Request::Process => put_frame(&mut out, &link.incarnation())?,
            Request::Lease(request) => put_frame(&mut out, &grants.answer(peer, request).await)?,
            Request::Level => put_frame(&mut out, &FeatureLevel::LATEST.number())?,
        }
        in_time::<E, _>(ANSWER_TIMEOUT, send.write_all(&out)).await?;
    }
    Ok(())
}

/// Writes a command if this node leads. Returns the index of its log entry, and its outcome.
pub(super) async fn propose_locally<E: Environment>(
    raft: &OpenRaft<E>,
    gate: &LevelGate<E>,
    command: Bytes,
    trace: Option<TraceContext>,
) -> Forwarded<(u64, blixard_core::Outcome)> {
    if command.len() > FRAME_BYTES_MAX / 4 {
        return Forwarded::Failed(format!("a command of {} bytes is too large", command.len()));
    }
    // A log entry that a node cannot decode would stop that node for good.
    let change = match Command::decode(&command) {
        Ok(command) => command.change,
        Err(error) => {
            return Forwarded::Failed(format!("the leader cannot read the command: {error}"));
        }
    };
    let span = trace::under(trace, || info_span!(target: trace::TARGET, "write"));
    // A leader that exports no spans still passes on the trace context of the command.
    let write = async {
        raft.client_write(Logged(command, TraceContext::current().or(trace)))
            .await
    };
    // Without a majority, openraft would wait for ever, and requests of other nodes would pile up here.
    let written = match E::timeout(
        super::ANSWER_TIMEOUT,
        Box::pin(gate.pass(raft, &change, Box::pin(write.instrument(span)))),
    )
    .await
    {
        Ok(Ok(written)) => written,
        // The gate has refused the command, so no entry was written. With index 0, the caller waits for nothing.
        Ok(Err(rejection)) => return Forwarded::Done((0, Err(rejection))),
        Err(_) => return no_majority(),
    };
    match written {
        Ok(written) => match written.data.0 {
            Some(outcome) => Forwarded::Done((written.log_id.index(), outcome)),
            None => Forwarded::Failed("the command was answered without an outcome".into()),
        },
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(other))) => {
            Forwarded::NotLeader(other.leader_id)
        }
        Err(error) => Forwarded::Failed(error.to_string()),
    }
}

/// Writes commands in their order if this node leads. Returns the index of the last entry, and the outcomes.
pub(super) async fn propose_all_locally<E: Environment>(
    raft: &OpenRaft<E>,
    gate: &LevelGate<E>,
    commands: Vec<Bytes>,
) -> Forwarded<(u64, Vec<blixard_core::Outcome>)> {
    let are_fit = commands.iter().all(|encoded| {
        encoded.len() <= FRAME_BYTES_MAX / 4
            && Command::decode(encoded).is_ok_and(|command| gate.is_open_for(&command.change))
    });
    if !are_fit {
        return Forwarded::Failed(
            "the leader cannot write one of the commands as part of a batch".into(),
        );
    }
    let write = async {
        let entries = commands.into_iter().map(|command| Logged(command, None));
        let mut results = raft
            .client_write_many(entries, WriteOption::default())
            .await?;
        let mut index = 0;
        let mut outcomes = Vec::new();
        while let Some(result) = results.next().await {
            match result? {
                Ok(written) => {
                    index = written.log_id.index();
                    outcomes.extend(written.response.0);
                }
                Err(ClientWriteError::ForwardToLeader(other)) if outcomes.is_empty() => {
                    return Ok(Forwarded::NotLeader(other.leader_id));
                }
                Err(error) => return Ok(Forwarded::Failed(error.to_string())),
            }
        }
        Ok::<_, Fatal<Group<E>>>(Forwarded::Done((index, outcomes)))
    };
    match E::timeout(super::ANSWER_TIMEOUT, write).await {
        Ok(written) => written.unwrap_or_else(|error| Forwarded::Failed(error.to_string())),
        Err(_) => no_majority(),
    }
}

/// Writes a batch if this node leads. Returns the index of its entry, and the outcomes.
pub(super) async fn propose_batch_locally<E: Environment>(
    raft: &OpenRaft<E>,
    machine: &Machine<E>,
    gate: &LevelGate<E>,
    entry: Bytes,
) -> Forwarded<(u64, Vec<blixard_core::Outcome>)> {
    let is_fit = entry.len() <= FRAME_BYTES_MAX / 4
        && machine.read(|state| state.level >= FeatureLevel::FOURTH)
        && Batch::is_format_of(&entry)
        && Batch::decode(&entry).is_ok_and(|batch| {
            let mut commands = batch.commands.iter();
            commands.all(|command| gate.is_open_for(&command.change))
        });
    if !is_fit {
        return Forwarded::Failed("the leader cannot write the batch".into());
    }

    let write = Box::pin(raft.client_write(Logged(entry, None)));
    match E::timeout(super::ANSWER_TIMEOUT, write).await {
        Ok(Ok(written)) => {
            let index = written.log_id.index();
            match machine.take_outcomes(index) {
                Some(outcomes) => Forwarded::Done((index, outcomes)),
                None => Forwarded::Failed("the batch was answered without its outcomes".into()),
            }
        }
        Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(other)))) => {
            Forwarded::NotLeader(other.leader_id)
        }
        Ok(Err(error)) => Forwarded::Failed(error.to_string()),
        Err(_) => no_majority(),
    }
}

fn no_majority<T>() -> Forwarded<T> {
    Forwarded::Failed(format!(
        "no majority agreed within {} s",
        super::ANSWER_TIMEOUT.as_secs()
    ))
}

/// Handler of the Raft protocol.
pub(super) fn handler<E: Environment>(member: Raft<E>) -> blixard_transport::Handler {
    blixard_transport::handler(move |connection| serve(member.clone(), connection))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use blixard_core::{Change, NodeId};

    use super::super::testing;
    use super::*;

    #[tokio::test]
    async fn an_undecodable_command_is_not_written() {
        let dir = tempfile::tempdir().unwrap();
        let transport = testing::transport().await;
        let raft = testing::single_leader(&dir.path().join("raft"), &transport).await;
        let answer = propose_locally(
            &raft.raft,
            &raft.gate,
            Bytes::from_static(b"\xffno command"),
            None,
        )
        .await;
        assert!(
            matches!(&answer, Forwarded::Failed(reason) if reason.contains("cannot read")),
            "{answer:?}"
        );
        let answer = propose_all_locally(
            &raft.raft,
            &raft.gate,
            vec![Bytes::from_static(b"\xffno command")],
        )
        .await;
        assert!(
            matches!(&answer, Forwarded::Failed(reason) if reason.contains("cannot write")),
            "{answer:?}"
        );
        raft.barrier().await.unwrap();
    }

    /// Starts a cluster of one node at a feature level.
    async fn leader_at(level: FeatureLevel, dir: &std::path::Path) -> crate::Raft {
        let transport = testing::transport().await;
        let raft = testing::single_leader(&dir.join("raft"), &transport).await;
        testing::create_cluster(&raft, testing::node(testing::NODE, transport.id(), "0.4.0")).await;
        while let Some(next) = raft.read(|state| state.level.next().filter(|next| *next <= level)) {
            let rise = testing::command(Change::RaiseLevel { level: next });
            raft.propose(&rise).await.unwrap().unwrap();
        }
        raft
    }

    /// Returns reports of host names, which are their numbers. Only node 1 may report its own.
    fn names(count: u64, is_accepted: fn(u64) -> bool) -> Vec<Command> {
        let name = |number: u64| {
            testing::command(Change::ReportHostName {
                node: NodeId(if is_accepted(number) { 1 } else { 2 }),
                name: number.to_string(),
            })
        };
        (0..count).map(name).collect()
    }

    fn name_and_index(raft: &crate::Raft) -> (Option<String>, u64) {
        raft.read_with_index(|state, index| (state.host_names.get(&testing::NODE).cloned(), index))
    }

    #[tokio::test]
    async fn commands_are_applied_in_their_order_and_share_entries_from_level_4_on() {
        for (level, entries) in [(FeatureLevel::THIRD, 300), (FeatureLevel::FOURTH, 2)] {
            let dir = tempfile::tempdir().unwrap();
            let raft = leader_at(level, dir.path()).await;
            let (_, before) = name_and_index(&raft);

            let is_even = |number| number % 2 == 0;
            let outcomes = raft.propose_all(&names(300, is_even)).await.unwrap();
            assert!(outcomes.iter().map(Result::is_ok).eq((0..300).map(is_even)));
            let expected = (Some("298".to_owned()), before + entries);
            assert_eq!(name_and_index(&raft), expected);
        }
    }

    #[tokio::test]
    async fn concurrent_proposals_share_entries_and_each_gets_its_own_outcome() {
        let alone = crate::gathering::ALONE_MAX as u64;
        for (level, entries) in [
            (FeatureLevel::THIRD, 300),
            (FeatureLevel::FOURTH, alone + 2),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let raft = leader_at(level, dir.path()).await;
            let (_, before) = name_and_index(&raft);

            let is_third = |number| number % 3 == 0;
            let commands = names(300, is_third);
            let mut proposals = Vec::from_iter(
                commands
                    .iter()
                    .map(|command| Box::pin(raft.propose(command))),
            );
            // All begin before any other task runs.
            for proposal in &mut proposals {
                assert!(proposal.now_or_never().is_none());
            }
            let outcomes = futures::future::try_join_all(proposals).await.unwrap();
            assert!(
                outcomes
                    .iter()
                    .map(Result::is_ok)
                    .eq((0..300).map(is_third))
            );
            assert_eq!(name_and_index(&raft).1, before + entries);
        }
    }

    #[tokio::test]
    async fn no_command_after_a_rejection_is_applied_if_the_writer_says_so() {
        for level in [FeatureLevel::THIRD, FeatureLevel::FOURTH] {
            let dir = tempfile::tempdir().unwrap();
            let raft = leader_at(level, dir.path()).await;
            let commands = names(300, |number| number != 3);
            let outcomes = raft.propose_until_rejection(&commands).await.unwrap();
            let accepted = Vec::from_iter(outcomes.iter().map(Result::is_ok));
            assert_eq!(accepted, [true, true, true, false]);
            assert_eq!(name_and_index(&raft).0.as_deref(), Some("2"));
        }
    }

    #[tokio::test]
    async fn a_batch_stays_out_of_a_log_that_release_0_3_0_may_read() {
        let dir = tempfile::tempdir().unwrap();
        let raft = leader_at(FeatureLevel::THIRD, dir.path()).await;
        let batch = Batch {
            commands: names(2, |_| true),
            stops_at_rejection: false,
        };
        let entry = batch.encode();
        let answer = propose_batch_locally(&raft.raft, &raft.machine, &raft.gate, entry).await;
        assert!(matches!(answer, Forwarded::Failed(_)), "{answer:?}");
        assert_eq!(name_and_index(&raft).0, None);
    }

    #[tokio::test]
    async fn many_commands_in_few_entries_lead_to_a_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let raft = leader_at(FeatureLevel::FOURTH, dir.path()).await;
        raft.propose_all(&names(20_000, |_| true)).await.unwrap();
        let waiting = raft.raft.wait(Some(Duration::from_secs(60)));
        let written = waiting.metrics(|metrics| metrics.snapshot.is_some(), "a snapshot");
        written.await.unwrap();
    }
}
