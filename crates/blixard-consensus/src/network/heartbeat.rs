//! Sends one heartbeat, and waits for its answer also on a full link.
//!
//! openraft suggests a wait of less than one heartbeat interval. If packets queue on the link for that long, every
//! answer comes too late, and the leader loses its lease and its leadership. So the wait here is longer. openraft sends
//! no other heartbeat in that time, and the member must not take that for silence, so the same heartbeat is repeated.
//! An answer to any repetition counts: each was sent after the time that openraft records for the heartbeat.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::errors::RPCError;
use openraft::raft::{AppendEntriesRequest, AppendResult};

use super::{Peer, ask, unreachable};
use crate::environment::{Environment, Group};
use crate::heartbeats::{Heartbeats, REPEAT_EVERY};
use crate::link::Link;
use crate::settings::{HEARTBEAT_TIMEOUT, request_timeout};
use crate::wire::Request;
use crate::wire_forms::AppendAnswer;

/// Time between two repetitions for a voter, as a multiple of the time limit that openraft suggests for the call. The
/// result is about two heartbeat intervals.
const REPEAT_TIMES: u32 = 3;

impl<E: Environment> Peer<E> {
    /// Sends a heartbeat, unless `heartbeats` says that it can be skipped. All heartbeats share one stream: opening a
    /// stream takes longer than sending one, and heartbeats are most of the work of an idle cluster.
    pub(super) async fn heartbeat(
        &mut self,
        request: AppendEntriesRequest<Group<E>>,
        suggested: Duration,
    ) -> Result<AppendResult<Group<E>>, RPCError<Group<E>>> {
        if let Some(pause) = self.heartbeats.pause() {
            if !self.is_for_heartbeats {
                return self.paced_heartbeat(request, pause).await;
            }
            let paced = self.paced_heartbeat(request, pause);
            let answer = E::timeout(E::answer_timeout(suggested), paced).await;
            return answer.unwrap_or_else(|_| Err(unreachable(io::ErrorKind::TimedOut.into())));
        }
        let heartbeat = match self.heartbeats.next(&request, E::now()) {
            Ok(answer) => return Ok(Ok(answer)),
            Err(heartbeat) => heartbeat,
        };

        let known = request.prev_log_id;
        let link = self.link.clone();
        let repetitions = Repetitions {
            link: &*link,
            peer: self.endpoint,
            heartbeats: self.heartbeats.clone(),
            request: Request::Append(request.clone()),
        };
        let timeout = E::answer_timeout(request_timeout(suggested));
        let first = self.call(Request::Append(request), Bytes::new(), timeout);
        let answer = tokio::select! {
            biased;
            answer = first => answer?,
            answer = repetitions.until_answered(suggested) => answer,
        };

        let answer = answer.into_result(known, known);
        if let Ok(answer) = &answer {
            heartbeat.answered(*answer);
        }
        Ok(answer)
    }
}

/// The repetitions of one heartbeat. Each has its own stream, so a lost packet delays no other.
struct Repetitions<'a, E: Environment> {
    link: &'a dyn Link,
    peer: blixard_core::EndpointId,
    heartbeats: Heartbeats,
    request: Request<E>,
}

impl<E: Environment> Repetitions<'_, E> {
    async fn until_answered(&self, suggested: Duration) -> AppendAnswer {
        let mut interval = E::stretched(suggested * REPEAT_TIMES);
        if self.heartbeats.is_learner() {
            interval = interval.max(REPEAT_EVERY);
        }

        let mut waiting = FuturesUnordered::new();
        loop {
            let first_success = async {
                loop {
                    match waiting.next().await {
                        Some(Some(answer)) => return answer,
                        Some(None) => {}
                        None => std::future::pending().await,
                    }
                }
            };
            if let Ok(answer) = E::timeout(interval, first_success).await {
                return answer;
            }
            if !self.heartbeats.is_silent() {
                waiting.push(self.send());
            }
        }
    }

    async fn send(&self) -> Option<AppendAnswer> {
        let deadline = E::now() + HEARTBEAT_TIMEOUT;
        let answer = ask::<E, Result<_, String>>(self.link, self.peer, &self.request, deadline);
        answer.await.ok()?.ok()
    }
}
