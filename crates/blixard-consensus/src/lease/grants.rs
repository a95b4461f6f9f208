//! The leader's side of leases.

use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_core::{
    Actor, AvailabilityChange, Change, Command, EndpointId, Grantor, LeaseRequest, NodeId, lease_ms,
};
use futures::future::join_all;
use openraft::LinearizerOption;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::impls::ProgressResponder;
use openraft::vote::leader_id_std::CommittedLeaderId;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::environment::{Environment, Logged};
use crate::failure_detector::FailureDetector;
use crate::machine::{Machine, OpenRaft};
use crate::wire::Forwarded;
use crate::{ANSWER_TIMEOUT, RETRY_WAIT, Raft};

/// Longest time between two decisions of the leader.
const DECIDE_EVERY: Duration = Duration::from_millis(500);
/// Longest time between two checks of a follower whether it has become the leader.
const FOLLOWER_TICK: Duration = Duration::from_secs(5);
/// Shortest time between two checks of a state without leases.
const IDLE_WAIT: Duration = Duration::from_millis(100);
/// Time limit for a majority to confirm the leader, in longest election timeouts. On a full link, that takes the rest of
/// one slow round trip and another one.
const CONFIRM_ELECTIONS: u32 = 8;

/// Grants of this node as a leader. Clones share them.
#[derive(Clone)]
pub(crate) struct Grants<E: Environment> {
    raft: OpenRaft<E>,
    machine: Machine<E>,
    detector: FailureDetector,
    election_max: Duration,
    /// Instant from which the milliseconds that the grantor gets are counted.
    origin: Instant,
    grantor: Arc<Mutex<Grantor>>,
    /// Signals a request that needs a write.
    needs_write: Arc<Notify>,
}

fn ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl<E: Environment> Grants<E> {
    pub(crate) fn new(
        raft: OpenRaft<E>,
        machine: Machine<E>,
        detector: FailureDetector,
        election_max: Duration,
    ) -> Self {
        Self {
            raft,
            machine,
            detector,
            election_max,
            origin: E::now(),
            grantor: Arc::default(),
            needs_write: Arc::default(),
        }
    }

    /// Returns the length that a lease needs at the present distance between the voters.
    pub(super) fn usual_length_ms(&self) -> u64 {
        lease_ms(ms(E::stretched(self.election_max)))
    }

    fn ms_at(&self, time: Instant) -> u64 {
        ms(time.saturating_duration_since(self.origin))
    }

    fn grantor(&self) -> MutexGuard<'_, Grantor> {
        self.grantor.lock()
    }

    /// Waits until a majority has answered a heartbeat that is sent after this call, and the state has all entries up to
    /// then. Returns the term.
    async fn confirm<T>(&self) -> Result<u64, Forwarded<T>> {
        let limit = E::stretched(self.election_max * CONFIRM_ELECTIONS);
        // Do not use openraft's leader lease in place of a heartbeat. It relies on the other voters waiting for their
        // timeouts, and they do not wait after a transfer of leadership.
        let option = LinearizerOption::new(Some(Duration::ZERO), false);
        let confirmed = async {
            let read = self.raft.get_read_linearizer(
                option.with_wait_timeout(self.election_max * CONFIRM_ELECTIONS),
            );
            let read = read.await.map_err(|error| match error {
                RaftError::APIError(LinearizableReadError::ForwardToLeader(other)) => {
                    other.leader_id
                }
                _ => None,
            })?;
            self.machine.reaches(read.read_log_id().index()).await;
            Ok(read.read_log_id().committed_leader_id().term)
        };
        E::timeout(limit, confirmed)
            .await
            .unwrap_or(Err(None))
            .map_err(Forwarded::NotLeader)
    }

    /// Runs a decision of the grantor in a confirmed term. Returns `None` if a later term has begun.
    fn decide<T>(
        &self,
        term: u64,
        decide: impl FnOnce(&mut Grantor, &blixard_core::State, u64) -> T,
    ) -> Option<T> {
        let heard = self
            .detector
            .record_confirmed(E::now(), |time| self.ms_at(time));
        self.machine.read(|state| {
            let mut grantor = self.grantor();
            let now_ms = self.ms_at(E::now());
            let is_current = grantor.confirm(state, term, now_ms, heard, self.usual_length_ms());
            is_current.then(|| decide(&mut grantor, state, now_ms))
        })
    }

    /// Answers the request of the member with this key. Returns the granted length, if any.
    pub(crate) async fn answer(
        &self,
        peer: EndpointId,
        request: LeaseRequest,
    ) -> Forwarded<Option<u64>> {
        let arrived_ms = self.ms_at(E::now());
        let term = match self.confirm().await {
            Ok(term) => term,
            Err(answer) => return answer,
        };
        let granted = self.decide(term, |grantor, state, now_ms| {
            grantor.grant(
                state,
                state.node_of(&peer)?.id,
                request,
                (arrived_ms, now_ms),
            )
        });
        // The node got less than it asked for, or nothing. Wake `fence_nodes`, which may have to change its lease in
        // the log.
        if granted.flatten() != Some(request.length_ms) {
            self.needs_write.notify_one();
        }
        Forwarded::Done(granted.flatten())
    }

    /// Writes a change only in the term in which it was decided. This bypasses `Raft::propose`, which would forward the
    /// change to the next leader.
    async fn write(&self, me: NodeId, term: u64, change: AvailabilityChange) {
        if let AvailabilityChange::SetHolder {
            node, holder: None, ..
        } = change
        {
            tracing::warn!(%node, "fencing a node whose lease has ended");
        }
        let at = E::wall_clock();
        let by = Actor::Node(me);
        let command = Command {
            request: None,
            at,
            by,
            change: Change::Availability(change.clone()),
        };
        let (responder, written) = ProgressResponder::complete_only();
        let write = self
            .raft
            .write(Logged(command.encode().into(), None))
            .responder(responder);

        // After a failure, the grantor returns the change again.
        let write = async {
            let sent = write.with_leader(CommittedLeaderId::new(term)).await;
            let answer = written.await;
            sent.is_ok() && matches!(answer, Ok(Ok(_)))
        };
        if let Ok(true) = E::timeout(ANSWER_TIMEOUT, write).await {
            self.grantor().applied(&change);
        }
    }
}

/// Fences nodes and changes their leases whenever this node leads. Never returns.
pub async fn fence_nodes<E: Environment>(raft: Raft<E>) {
    let grants = &raft.grants;
    let mut applied = raft.watch();
    loop {
        applied.notice();
        let (has_protections, has_fences) = raft.read(|state| {
            (
                !state.availability.protections.is_empty(),
                !state.fenced_nodes().is_empty(),
            )
        });
        // A lease has to outlast the detection of a lost leader, an election and a request. So the detection may take a
        // third of it.
        raft.detector.limit_silence(
            has_protections.then(|| Duration::from_millis(grants.usual_length_ms() / 3)),
        );
        if !has_protections && !has_fences {
            E::sleep(IDLE_WAIT).await;
            applied.changed().await;
            continue;
        }
        if raft.wait_as_follower(FOLLOWER_TICK).await {
            continue;
        }

        let Ok(term) = grants.confirm::<()>().await else {
            E::sleep(RETRY_WAIT).await;
            continue;
        };
        let (changes, fence_ms) = grants.decide(term, Grantor::decide).unwrap_or_default();
        if !changes.is_empty() {
            join_all(
                changes
                    .into_iter()
                    .map(|change| grants.write(raft.node, term, change)),
            )
            .await;
            continue;
        }
        let until_fence =
            fence_ms.map(|ms| Duration::from_millis(ms.saturating_sub(grants.ms_at(E::now()))));
        let _ = E::timeout(
            until_fence.unwrap_or(DECIDE_EVERY).min(DECIDE_EVERY),
            grants.needs_write.notified(),
        )
        .await;
    }
}
