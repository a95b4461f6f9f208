//! Heartbeats to the learners of a large group.
//!
//! openraft asks for a heartbeat at each of its intervals, and `heartbeat.rs` drops the call after about as long. A task sends
//! each heartbeat, and a later call picks its answer up. Calls in between return nothing until they are dropped, because
//! each answer costs openraft a search through all members.
//!
//! A request of openraft's replication may look like a heartbeat. openraft sets no time limit for such a call, so
//! `paced_heartbeat` must return by itself, even if no caller drops it.

use std::time::{Duration, Instant};

use bytes::Bytes;
use openraft::errors::RPCError;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use tokio::sync::oneshot;

use super::{Peer, UnaryStream};
use crate::environment::{Environment, Group, LogId};
use crate::heartbeats::REPEAT_EVERY;
use crate::wire::Request;
use crate::wire_forms::AppendAnswer;

/// Time limit for an answer, on a LAN.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The answer of the member, and the stream for the next heartbeat.
type Answered<E> = (
    Result<AppendAnswer, RPCError<Group<E>>>,
    Option<UnaryStream>,
);

/// The last heartbeat to one member.
#[derive(Default)]
pub(super) struct PacedHeartbeat<E: Environment> {
    sent_at: Option<Instant>,
    /// The `prev_log_id` of the heartbeat, and the receiver of its answer. `None` once a call has picked the answer up.
    awaited: Option<(Option<LogId>, oneshot::Receiver<Answered<E>>)>,
}

impl<E: Environment> Peer<E> {
    /// Returns the answer to the last heartbeat, or sends one when it is due.
    pub(super) async fn paced_heartbeat(
        &mut self,
        request: AppendEntriesRequest<Group<E>>,
        pause: Duration,
    ) -> Result<AppendResult<Group<E>>, RPCError<Group<E>>> {
        let known = request.prev_log_id;
        loop {
            let Some((named, answer)) = &mut self.paced.awaited else {
                let waited = self
                    .paced
                    .sent_at
                    .map_or(Duration::MAX, |at| E::now().saturating_duration_since(at));
                if let Some(wait) = pause.max(REPEAT_EVERY).checked_sub(waited) {
                    E::sleep(wait).await;
                }
                self.send_paced(request.clone());
                continue;
            };

            let named = *named;
            let answered = answer.await;
            self.paced.awaited = None;
            if let Ok((answer, stream)) = answered {
                self.stream = stream;
                let answer = answer?.into_result(known, known);
                // openraft would take a refusal as the answer to the present request. So a refusal of an earlier
                // heartbeat with another `prev_log_id` is dropped, and a new heartbeat is sent.
                if answer.is_ok() || named == known {
                    return Ok(answer);
                }
            }
        }
    }

    fn send_paced(&mut self, request: AppendEntriesRequest<Group<E>>) {
        let link = self.link.clone();
        let heartbeats = self.heartbeats.clone();
        let paced = PacedHeartbeat::default();
        let stream = self.stream.take();
        let learners = self.learners.clone();
        let mut sender = Self {
            link,
            endpoint: self.endpoint,
            stream,
            heartbeats,
            learners,
            paced,
            is_for_heartbeats: false,
        };
        let (done, answer) = oneshot::channel();
        self.paced = PacedHeartbeat {
            sent_at: Some(E::now()),
            awaited: Some((request.prev_log_id, answer)),
        };
        E::spawn(async move {
            let answer = sender
                .call(
                    Request::Append(request),
                    Bytes::new(),
                    E::answer_timeout(TIMEOUT),
                )
                .await;
            // The member may have been removed meanwhile.
            let _ = done.send((answer, sender.stream));
        });
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use blixard_transport::{Protocol, handler};
    use bytes::BytesMut;
    use futures::FutureExt;
    use openraft::network::RaftNetworkFactory;
    use tokio::io::AsyncReadExt;

    use super::super::{Learners, Network};
    use super::*;
    use crate::wire::{put_frame, read_frame};
    use crate::{Real, Vote, testing};

    #[tokio::test]
    async fn dropped_calls_send_one_heartbeat_and_a_later_call_gets_its_answer() {
        let leader = testing::transport().await;
        let member = testing::transport().await;
        let received = Arc::new(AtomicUsize::new(0));
        let counted = received.clone();
        let answer = handler(move |connection| {
            let counted = counted.clone();
            async move {
                let (mut send, mut recv) = connection.accept_bi().await.unwrap();
                let mut buffer = BytesMut::new();
                recv.read_u8().await.unwrap();
                while let Ok(Some(_)) = read_frame::<Real>(&mut recv, &mut buffer).await {
                    counted.fetch_add(1, Ordering::Relaxed);
                    let mut out = BytesMut::new();
                    put_frame(&mut out, &Ok::<_, String>(AppendAnswer::Success)).unwrap();
                    send.write_all(&out).await.unwrap();
                }
            }
        });
        member.access().add_members([leader.id()]);
        member.serve(vec![(Protocol::Raft, answer)]);
        leader.learn(&member.address());
        leader.connect(member.id(), Protocol::Raft).await.unwrap();

        let mut network = Network::<Real>::new(
            Arc::new(leader),
            Default::default(),
            Learners::new(Arc::default()),
        );
        let mut peer = network
            .new_client(2, &openraft::BasicNode::new(member.id()))
            .await;
        let request = || AppendEntriesRequest {
            vote: Vote::new(1, 1),
            prev_log_id: None,
            leader_commit: None,
            entries: vec![],
        };
        let pause = Duration::from_secs(3600);
        (0..20).for_each(|_| {
            assert!(
                peer.paced_heartbeat(request(), pause)
                    .now_or_never()
                    .is_none()
            )
        });
        assert!(matches!(
            peer.paced_heartbeat(request(), pause).await,
            Ok(Ok(None))
        ));
        assert!(
            peer.paced_heartbeat(request(), pause)
                .now_or_never()
                .is_none()
                && peer.paced.awaited.is_none()
        );
        assert_eq!(received.load(Ordering::Relaxed), 1);

        let early = tokio::time::timeout(
            Duration::from_secs(60),
            peer.paced_heartbeat(request(), REPEAT_EVERY),
        );
        assert!(
            matches!(early.await, Ok(Ok(Ok(None)))),
            "a call before the next heartbeat is due never ends"
        );
    }
}
