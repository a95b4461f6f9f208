//! Proposals and linearizable reads. This node sends them to the leader, and finds it again after a change.

use blixard_core::{Command, ConsensusError, FeatureLevel, Outcome};
use blixard_runtime::metrics::{observe, outcome};
use blixard_runtime::trace::{self, TraceContext};
use bytes::Bytes;
use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use tracing::{Instrument, info_span};

use super::environment::Environment;
use super::network::{self, AskError};
use super::wire::{Forwarded, Request};
use super::{ANSWER_TIMEOUT, RETRY_WAIT, Raft, batch, server};

/// Attempt to ask a leader that has ended without an answer.
enum Unanswered {
    /// The leader has not got the request.
    NotSent(String),
    /// The leader may have carried out the request.
    Lost(String),
}

impl Unanswered {
    fn of(leader: u64, error: AskError) -> Self {
        match error {
            AskError::NotSent(error) => Self::NotSent(format!("node {leader} leads: {error}")),
            AskError::Lost(error) => Self::Lost(format!("node {leader} leads: {error}")),
        }
    }
}

/// Returns the node to ask next without a wait, after `asked` said that it does not lead and gave this hint. Returns
/// `None` if the hinted node has said the same since the last wait: during a transfer of leadership, the old and the
/// new leader name each other.
fn next_to_ask(not_leading: &mut Vec<u64>, asked: u64, hint: Option<u64>) -> Option<u64> {
    not_leading.push(asked);
    hint.filter(|hint| !not_leading.contains(hint))
}

fn encode_all(commands: &[Command]) -> Vec<Bytes> {
    Vec::from_iter(commands.iter().map(|command| Bytes::from(command.encode())))
}

impl<E: Environment> Raft<E> {
    /// Has the leader write a command, and waits until it is applied on the leader and on this node. Later reads on
    /// this node include its effect.
    ///
    /// # Errors
    /// When no leader answers in time, or this node does not catch up. The error says whether the command may have
    /// been written.
    pub async fn propose(&self, command: &Command) -> Result<Outcome, ConsensusError> {
        let bytes = Bytes::from(command.encode());
        let (_counted, is_busy) = self.proposals.begin();
        // While many proposals are in progress, commands share a log entry. A traced command gets an entry of its own,
        // because an entry has only one trace context.
        if is_busy && TraceContext::current().is_none() && self.may_gather(&command.change, &bytes)
        {
            return self.gather(bytes).await;
        }
        // Every command may be sent again after a lost answer. One with a request id takes effect once, however often
        // it arrives; the others are derived from the current state each time.
        let start = E::now();
        let propose = async {
            let trace = TraceContext::current();
            let request = Request::Propose(bytes.clone(), trace);
            let written = self
                .with_leader(&request, || {
                    server::propose_locally(&self.raft, &self.gate, bytes.clone(), trace)
                })
                .await?;
            let (index, outcome) = written;
            self.caught_up(index)
                .await
                .map_err(|reason| ConsensusError::Unknown { reason })?;
            Ok(outcome)
        };
        // On the heap, because callers nest this future deeply in their own.
        let propose: BoxFuture<'_, _> = Box::pin(propose);
        let answer = propose
            .instrument(trace::here(|| info_span!(target: trace::TARGET, "propose")))
            .await;
        observe(&self.metrics.proposal_times, start.elapsed());
        self.metrics
            .proposals
            .get_or_create(&outcome(answer.is_ok()))
            .inc();
        answer
    }

    /// Proposes commands in their order, like [`Raft::propose`]. They share requests from feature level 3 on, and log
    /// entries from level 4 on.
    ///
    /// # Errors
    /// As for a single command. Some of them may have been written then, and any may be written twice.
    pub async fn propose_all(&self, commands: &[Command]) -> Result<Vec<Outcome>, ConsensusError> {
        self.propose_in_order(commands, false).await
    }

    /// Proposes commands like [`Raft::propose_all`]. Those after a rejected one are not applied, and have no outcome.
    ///
    /// # Errors
    /// As for [`Raft::propose_all`].
    #[doc(hidden)]
    pub async fn propose_until_rejection(
        &self,
        commands: &[Command],
    ) -> Result<Vec<Outcome>, ConsensusError> {
        self.propose_in_order(commands, true).await
    }

    async fn propose_in_order(
        &self,
        commands: &[Command],
        stops_at_rejection: bool,
    ) -> Result<Vec<Outcome>, ConsensusError> {
        let level = self.read(|state| state.level);
        let may_share = commands.len() > 1
            && commands
                .iter()
                .all(|command| self.gate.is_open_for(&command.change));

        if may_share && level == FeatureLevel::THIRD && !stops_at_rejection {
            let encoded = encode_all(commands);
            let here = || server::propose_all_locally(&self.raft, &self.gate, encoded.clone());
            let request = Request::ProposeAll(encoded.clone());
            return self.propose_several(&request, commands.len(), here).await;
        }

        let mut proposals: Vec<BoxFuture<'_, Result<Vec<Outcome>, ConsensusError>>> = Vec::new();
        if may_share && level >= FeatureLevel::FOURTH {
            for (count, entry) in batch::entries(encode_all(commands), stops_at_rejection) {
                proposals.push(Box::pin(self.propose_batch(entry, count)));
            }
        } else {
            for command in commands {
                proposals.push(Box::pin(async { Ok(vec![self.propose(command).await?]) }));
            }
        }

        let mut outcomes = Vec::new();
        for proposal in proposals {
            match proposal.await {
                Ok(more) => outcomes.extend(more),
                // `NoLeader` would tell the caller that nothing was written, but earlier commands were.
                Err(ConsensusError::NoLeader { reason }) if !outcomes.is_empty() => {
                    return Err(ConsensusError::Unknown { reason });
                }
                Err(error) => return Err(error),
            }
            if stops_at_rejection && outcomes.last().is_some_and(Result::is_err) {
                break;
            }
        }
        Ok(outcomes)
    }

    pub(super) async fn propose_batch(
        &self,
        entry: Bytes,
        count: usize,
    ) -> Result<Vec<Outcome>, ConsensusError> {
        let here =
            || server::propose_batch_locally(&self.raft, &self.machine, &self.gate, entry.clone());
        let request = Request::ProposeBatch(entry.clone());
        self.propose_several(&request, count, here).await
    }

    /// Sends the leader a request with `count` commands, and waits until this node has applied them.
    async fn propose_several<Fut>(
        &self,
        request: &Request<E>,
        count: usize,
        here: impl Fn() -> Fut + Send + Sync,
    ) -> Result<Vec<Outcome>, ConsensusError>
    where
        Fut: Future<Output = Forwarded<(u64, Vec<Outcome>)>> + Send,
    {
        let start = E::now();
        let propose: BoxFuture<'_, _> = Box::pin(async {
            let (index, outcomes) = self.with_leader(request, here).await?;
            self.caught_up(index)
                .await
                .map(|()| outcomes)
                .map_err(|reason| ConsensusError::Unknown { reason })
        });
        let answer = propose.await;
        observe(
            &self.metrics.proposal_times,
            E::now().saturating_duration_since(start),
        );
        self.metrics
            .proposals
            .get_or_create(&outcome(answer.is_ok()))
            .inc_by(answer.as_ref().map_or(count, Vec::len) as u64);
        answer
    }

    /// Waits until this node can read everything that was acknowledged before the call.
    ///
    /// # Errors
    /// When no leader answers in time.
    pub async fn barrier(&self) -> Result<(), ConsensusError> {
        let answer =
            Box::pin(self.with_leader(&Request::ReadIndex, || self.reads.read_index(&self.raft)))
                .await;
        let index = answer.map_err(ConsensusError::of_read)?;
        self.caught_up(index)
            .await
            .map_err(|reason| ConsensusError::NoLeader { reason })
    }

    /// Waits until this node has applied the log entry at `index`. Returns the reason when that takes too long.
    async fn caught_up(&self, index: u64) -> Result<(), String> {
        if self.read_with_index(|_, applied| applied >= index) {
            return Ok(());
        }
        let mut runs = self.runs.clone();
        let applied = async {
            tokio::select! {
                biased;
                () = self.machine.reaches(index) => true,
                // Nothing more will be applied. Return at once: the caller holds files and a port that have to be
                // released.
                _ = runs.changed() => false,
            }
        };
        match E::timeout(ANSWER_TIMEOUT, applied).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(ConsensusError::STOPPING.to_owned()),
            Err(_) => Err(format!(
                "this node has not applied log index {index} in time"
            )),
        }
    }

    /// Sends a request to the leader, or calls `here` if this node leads. Retries until a leader answers or the time is
    /// over.
    pub(super) async fn with_leader<T, Here, Fut>(
        &self,
        request: &Request<E>,
        here: Here,
    ) -> Result<T, ConsensusError>
    where
        T: serde::de::DeserializeOwned + Send,
        Here: Fn() -> Fut + Send + Sync,
        Fut: Future<Output = Forwarded<T>> + Send,
    {
        let deadline = E::now() + ANSWER_TIMEOUT;
        // True once a leader may have carried the request out.
        let mut may_be_done = false;
        let mut hint = None;
        // Nodes that have said since the last wait that they do not lead.
        let mut not_leading = Vec::new();
        let mut reason = String::from(
            "this node has no contact with a leader that a majority of the voters follows",
        );
        loop {
            let seen = {
                let metrics = self.raft.metrics();
                let metrics = metrics.borrow_watched();

                match self.stopped(&metrics) {
                    Some(reason) => Err(ConsensusError::Stopped { reason }),
                    None => Ok(hint
                        .take()
                        .or_else(|| self.leading(&metrics))
                        .or_else(|| self.unheard_leader_for(request, &metrics))),
                }
            };
            let leader = match seen {
                Ok(leader) => leader,
                Err(stopped) => {
                    // Delay the error: a caller that retries in a loop would otherwise keep the CPU busy while the node
                    // tries to stop.
                    E::sleep(RETRY_WAIT).await;
                    return Err(stopped);
                }
            };
            if let Some(leader) = leader {
                // Each future that wraps another one holds it twice, so the large ones are on the heap.
                let attempt = async {
                    if leader == self.node.0 {
                        return Ok(Box::pin(here()).await);
                    }
                    let Some(peer) = self.endpoint_of(leader) else {
                        return Err(Unanswered::NotSent(format!(
                            "node {leader} leads, but this node does not know its key"
                        )));
                    };
                    Box::pin(network::ask::<E, Forwarded<T>>(
                        &*self.link,
                        peer,
                        request,
                        deadline,
                    ))
                    .await
                    .map_err(|error| Unanswered::of(leader, error))
                };
                // A dead leader does not answer, and its connection takes seconds to time out. Give up on it as soon
                // as another leader is elected.
                let attempt = async {
                    tokio::select! {
                        biased;
                        answer = attempt => answer,
                        () = Box::pin(self.leader_replaced(leader)) => {
                            Err(Unanswered::Lost(format!("node {leader} was replaced as leader")))
                        }
                    }
                };
                match E::timeout_at(deadline, attempt).await {
                    Ok(Ok(Forwarded::Done(answer))) => return Ok(answer),
                    Ok(Ok(Forwarded::NotLeader(other))) => {
                        reason = format!("node {leader} is no longer the leader");
                        hint = next_to_ask(&mut not_leading, leader, other);
                        if hint.is_some() {
                            continue;
                        }
                    }
                    Ok(Ok(Forwarded::Failed(error)) | Err(Unanswered::Lost(error))) => {
                        may_be_done = true;
                        reason = error;
                    }
                    Ok(Err(Unanswered::NotSent(error))) => reason = error,
                    Err(_) => {
                        let reason = format!("node {leader} did not answer in time");
                        return Err(ConsensusError::Unknown { reason });
                    }
                }
            }
            if E::now() + RETRY_WAIT >= deadline {
                return Err(if may_be_done {
                    ConsensusError::Unknown { reason }
                } else {
                    ConsensusError::NoLeader { reason }
                });
            }
            E::sleep(RETRY_WAIT).await;
            not_leading.clear();
        }
    }

    /// Returns the last known leader for a lease request in a large cluster, although this node has not heard from that
    /// leader recently. After a restart, a learner of such a cluster may get its first heartbeat only after the learner's
    /// own lease has ended.
    fn unheard_leader_for(
        &self,
        request: &Request<E>,
        metrics: &openraft::RaftMetrics<crate::Group<E>>,
    ) -> Option<u64> {
        let members = metrics.membership_config.membership().nodes().count();
        let is_large = E::learner_pause(members).is_some() || self.members_of_feed().is_some();
        if !is_large || !matches!(request, Request::Lease(_)) {
            return None;
        }
        metrics
            .current_leader
            .filter(|leader| *leader != self.node.0)
    }

    /// Waits until this node learns of a new leader other than `asked`.
    async fn leader_replaced(&self, asked: u64) {
        let mut metrics = self.raft.metrics();
        let before = metrics.borrow_watched().current_leader;
        loop {
            let leader = metrics.borrow_watched().current_leader;
            if leader.is_some_and(|leader| leader != asked) && leader != before {
                return;
            }
            if metrics.changed().await.is_err() {
                // Raft has stopped. The request itself will report that.
                return std::future::pending().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_that_name_each_other_as_leader_are_asked_once_per_retry() {
        let mut not_leading = Vec::new();
        assert_eq!(next_to_ask(&mut not_leading, 1, Some(2)), Some(2));
        assert_eq!(next_to_ask(&mut not_leading, 2, Some(1)), None);
        assert_eq!(
            next_to_ask(&mut Vec::new(), 1, Some(1)),
            None,
            "a node that names itself is asked again"
        );
    }
}
