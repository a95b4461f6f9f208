//! The task that writes a stream of append requests.

use std::time::Duration;

use bytes::BytesMut;
use futures::{FutureExt, Stream, StreamExt};
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use tokio::io::AsyncWriteExt;
use tokio::sync::{mpsc, oneshot};

use super::learners::{Learners, awaited_for};
use super::transfer_time;
use crate::environment::{Environment, Group};
use crate::heartbeats::Heartbeats;
use crate::link::Outgoing;
use crate::wire::put_frame;

/// Size up to which requests are collected into one write.
const BATCH_BYTES: usize = 512 << 10;

/// A request on the wire. The reader drops it after the answer.
pub(super) struct Sent {
    pub(super) transfer_time: Duration,
    /// Dropping this sender tells the writer that the answer has arrived. Only the last request of a paced write has
    /// one.
    answered: Option<oneshot::Sender<()>>,
}

/// Writes requests as they come, and announces each on `sent`. Requests that come fast share a write.
pub(super) async fn write_appends<E: Environment>(
    mut send: Outgoing,
    input: impl Stream<Item = AppendEntriesRequest<Group<E>>> + Unpin,
    sent: mpsc::Sender<Sent>,
    to: Heartbeats,
    learners: Learners,
) {
    let mut input = input.fuse();
    let mut out = BytesMut::new();
    while let Some(first) = input.next().await {
        // Only writes to the learners of a large group are paced. Such a write holds a permit until its answer arrives
        // or is overdue, and a pause follows.
        let paced = match to.pause() {
            Some(pause) => Some((pause, learners.await_answer().await)),
            None => None,
        };
        let mut turn = if to.is_learner() {
            Some(learners.turn::<E>().await)
        } else {
            None
        };
        let mut next = Some(first);
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        while let Some(request) = next {
            let start = out.len();
            let command_bytes = command_bytes(&request);
            let encoded = match &mut turn {
                Some(turn) => turn.put(&mut out, request),
                None => put_frame(&mut out, &request),
            };
            if let Err(error) = encoded {
                tracing::error!(%error, "failed to encode log entries");
                return;
            }
            // Compression does not lessen what the member has to hold and to write.
            let bytes = command_bytes.max(out.len() - start);
            batch.push(Sent {
                transfer_time: transfer_time(bytes as u64),
                answered: None,
            });
            batch_bytes += bytes;
            next = if batch_bytes < BATCH_BYTES {
                input.next().now_or_never().flatten()
            } else {
                None
            };
        }
        if let Some(turn) = turn {
            turn.end(out.len(), E::now());
        }

        let written = match paced {
            Some((pause, permit)) => {
                let (answered, answer) = oneshot::channel();
                batch.last_mut().expect("a batch has a request").answered = Some(answered);
                // A member that catches up gets full batches as fast as the rate allows.
                let pause = if batch_bytes < BATCH_BYTES {
                    pause
                } else {
                    Duration::ZERO
                };
                let waiting = async {
                    let _ = E::timeout(awaited_for(out.len()), answer).await;
                    drop(permit);
                    E::sleep(pause).await;
                };
                let (written, ()) =
                    futures::future::join(write(&mut send, &out, batch, &sent), waiting).await;
                out = BytesMut::new();
                written
            }
            None => write(&mut send, &out, batch, &sent).await,
        };
        if written.is_none() {
            // The task that reads answers fails as well, and reports the error.
            return;
        }
        out.clear();
    }
}

fn command_bytes<E: Environment>(request: &AppendEntriesRequest<Group<E>>) -> usize {
    let sizes = request.entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Normal(logged) => logged.0.len(),
        _ => 0,
    });
    sizes.sum()
}

async fn write(
    send: &mut Outgoing,
    frames: &[u8],
    batch: Vec<Sent>,
    sent: &mpsc::Sender<Sent>,
) -> Option<()> {
    for request in batch {
        sent.send(request).await.ok()?;
    }
    send.write_all(frames).await.ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use openraft::vote::leader_id_std::CommittedLeaderId;

    use super::super::learners::AWAITED_MAX;
    use super::super::{SNAPSHOT_TIMEOUT, snapshot_timeout};
    use super::*;
    use crate::blocks::Received;
    use crate::heartbeats::Voters;
    use crate::wire::read_frame;
    use crate::{Entry, LogId, Logged, Real, Vote};

    fn request(entries: u64, bytes: usize) -> AppendEntriesRequest<Group<Real>> {
        let payload = EntryPayload::Normal(Logged(Bytes::from(vec![0; bytes]), None));
        let entry = |index| Entry {
            log_id: LogId::new(CommittedLeaderId::new(1), index),
            payload: payload.clone(),
        };
        let entries = (0..entries).map(entry).collect();
        AppendEntriesRequest {
            vote: Vote::new(1, 1),
            prev_log_id: None,
            leader_commit: None,
            entries,
        }
    }

    /// Returns the heartbeats to a member of a group whose voters are 1 and 2.
    fn to(node: u64, pause: Option<Duration>) -> Heartbeats {
        let voters = Voters::default();
        voters.set_current([1, 2].into_iter(), pause);
        Heartbeats::to(node, voters)
    }

    #[tokio::test]
    async fn the_time_limit_grows_with_the_size_of_a_request() {
        let (sent, mut times) = mpsc::channel(2);
        let sink = Box::new(tokio::io::sink());
        let input = futures::stream::iter([request(1, 1), request(1, 1 << 20)]);
        write_appends(
            sink,
            input,
            sent,
            to(2, None),
            Learners::new(Arc::default()),
        )
        .await;
        assert_eq!(times.recv().await.unwrap().transfer_time.as_secs(), 0);
        assert_eq!(
            times.recv().await.unwrap().transfer_time.as_secs(),
            32,
            "1 MiB at 32 KiB/s"
        );
        assert_eq!(
            snapshot_timeout(1 << 20),
            SNAPSHOT_TIMEOUT + Duration::from_secs(32)
        );
    }

    #[tokio::test]
    async fn entries_that_compress_well_count_with_their_full_size() {
        let (send, _recv) = tokio::io::duplex(1);
        let (sent, mut times) = mpsc::channel(2);
        let input = [(); 2].map(|()| request(16, 64 << 10));
        let learners = Learners::new(Arc::new(true.into()));
        let writing = write_appends(
            Box::new(send),
            futures::stream::iter(input),
            sent,
            to(3, None),
            learners,
        );
        // Nothing reads, so it stops in its first write.
        assert!(writing.now_or_never().is_none());
        assert_eq!(times.recv().await.unwrap().transfer_time.as_secs(), 32);
        assert!(times.recv().await.is_none(), "2 MiB were sent in one batch");
    }

    #[tokio::test]
    async fn only_learners_get_compressed_entries_and_only_from_level_3_on() {
        for (node, has_third_level, blocks) in [(2, true, 0), (3, false, 0), (3, true, 4)] {
            let (send, mut recv) = tokio::io::duplex(1 << 20);
            let (sent, _times) = mpsc::channel(1);
            let input = [request(200, 50)];
            let learners = Learners::new(Arc::new(has_third_level.into()));
            write_appends(
                Box::new(send),
                futures::stream::iter(input),
                sent,
                to(node, None),
                learners,
            )
            .await;

            let frame = read_frame::<Real>(&mut recv, &mut BytesMut::new())
                .await
                .unwrap()
                .unwrap();
            let received = Received::<Real>::decode(&frame).unwrap();
            assert_eq!(received.blocks.len(), blocks, "node {node}");
            assert_eq!(received.expand().unwrap().entries, request(200, 50).entries);
        }
    }

    #[tokio::test]
    async fn silent_learners_of_a_large_group_delay_the_others_only_briefly() {
        let (sent, mut announced) = mpsc::channel(AWAITED_MAX + 1);
        let learners = Learners::new(Arc::default());
        let start = std::time::Instant::now();
        for _ in 0..=AWAITED_MAX {
            // Nothing reads from it, so the write never ends.
            let (send, recv) = tokio::io::duplex(1);
            let input = futures::stream::iter([request(1, 1)]);
            let writing = write_appends(
                Box::new(send),
                input,
                sent.clone(),
                to(3, Some(Duration::ZERO)),
                learners.clone(),
            );
            tokio::spawn(async move { (writing.await, recv) });
        }

        let mut unanswered = Vec::new();
        while unanswered.len() <= AWAITED_MAX {
            let next = tokio::time::timeout(Duration::from_secs(60), announced.recv()).await;
            unanswered.push(next.expect("silent learners keep their places").unwrap());
        }
        assert!(
            start.elapsed() >= awaited_for(0),
            "more answers were awaited than allowed"
        );
    }
}
