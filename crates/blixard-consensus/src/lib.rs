//! Consensus: the replicated log, the state that it produces, and a handle to propose commands, read and watch.
//!
//! This crate owns the Raft group, its log and snapshots on disk, and its traffic. It hides openraft: besides it, only
//! the simulator uses openraft's types. It makes no decisions about the cluster: [`blixard_core`] does, and `leader/`
//! orders membership changes. A follower forwards proposals to the leader. Every proposal succeeds or fails; none is
//! dropped. [`Raft::shutdown`] stops this node's member.

mod applied;
mod environment;
mod failure_detector;
mod fence;
mod files;
mod heartbeats;
pub mod leader;
pub mod lease;
mod level_gate;
mod link;
mod log;
mod machine;
mod membership;
mod network;
mod partial;
mod raft_clock;
mod read_index;
mod real;
mod recovery;
mod server;
mod settings;
#[doc(hidden)]
#[allow(clippy::unwrap_used)]
pub mod testing;
mod timing;
mod view;
mod wire;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Context;
use blixard_core::limits::CONSENSUS_TIMEOUT_S;
use blixard_core::{Command, ConsensusError, EndpointId, NodeId, Outcome, State, VmId};
use blixard_runtime::metrics::{Metrics, observe, outcome};
use blixard_runtime::trace::{self, TraceContext};
use blixard_transport::{Handler, Transport};
use bytes::Bytes;
use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use openraft::storage::RaftLogStorage;
use redb::Database;
use tokio::sync::watch;
use tracing::{Instrument, info_span};

pub use applied::AppliedWatch;
// Name of release 0.2.0.
#[doc(hidden)]
pub use environment::ApplyResponse as Answer;
pub use environment::{
    ApplyResponse, Elapsed, Entry, Environment, Group, LogId, Logged, Snapshot, SnapshotMeta, StoredMembership, Vote,
};
use fence::Fence;
pub use files::prepare;
use files::{LOG_FILE, STATE_FILE, storage_error};
use heartbeats::Voters;
use level_gate::LevelGate;
pub use link::{Incoming, Link, Outgoing};
use log::{CommitMark, LogView};
pub use log::{LogStore, Rewrite};
pub use machine::Machine;
use machine::OpenRaft;
use network::{AskError, Network};
use partial::Partial;
use read_index::ReadRounds;
pub use real::Real;
pub use recovery::rewrite;
pub use settings::{RaftConfig, settings};
pub use view::GroupView;
pub use wire::reread_requests;
use wire::{Forwarded, Request};

/// Time limit for a proposal or a linearizable read, including the search for a leader.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(CONSENSUS_TIMEOUT_S);
/// Wait before a request is sent again when no leader is known or reachable.
const RETRY_WAIT: Duration = Duration::from_millis(50);

/// A leader counts as lost after a silence of this many longest election timeouts. After two, the other voters have
/// stood for election; the rest allows for a busy host that misses a few more.
const SILENT_ELECTIONS_MAX: u32 = 6;

/// Returns the node to ask next without a wait, after `asked` said that it does not lead and gave this hint. Returns no
/// node that has said so since the last wait: the two nodes of a transfer of leadership name each other.
fn next_to_ask(not_leading: &mut Vec<u64>, asked: u64, hint: Option<u64>) -> Option<u64> {
    not_leading.push(asked);
    hint.filter(|hint| !not_leading.contains(hint))
}

/// The opened stores of a member.
pub struct Stores<E: Environment> {
    /// Log and vote.
    pub log: LogStore<E>,
    /// State and last snapshot.
    pub machine: Machine<E>,
}

/// This node's member of the Raft group. Cheap to clone.
#[derive(Clone)]
pub struct Raft<E: Environment = Real> {
    node: NodeId,
    raft: OpenRaft<E>,
    machine: Machine<E>,
    gate: LevelGate<E>,
    held_log: Weak<()>,
    log_view: LogView,
    commit_mark: CommitMark<E>,
    fence: Fence,
    rewrite: watch::Sender<Option<Rewrite>>,
    link: Arc<dyn Link>,
    metrics: Arc<Metrics>,
    detector: failure_detector::FailureDetector,
    grants: lease::Grants<E>,
    voters: Voters,
    /// Silence after which a leader counts as lost, measured by openraft's clock.
    silence_max: Duration,
    /// Closes when openraft's core ends. The metrics do not show this: a core that panicked leaves the last ones
    /// unchanged.
    runs: watch::Receiver<()>,
    partial: Partial,
    reads: ReadRounds,
}

impl Raft {
    /// Opens the log and the state in `dir`, which [`prepare`] has checked, and joins the group that they name, if
    /// any.
    ///
    /// # Errors
    /// When a file is damaged or cannot be opened, or when the settings are invalid.
    pub async fn start(
        dir: &Path,
        node: NodeId,
        config: RaftConfig,
        transport: Transport,
        metrics: Arc<Metrics>,
    ) -> anyhow::Result<Self> {
        let open = |name: &str| {
            let path = dir.join(name);
            let db = Database::open(&path).map_err(|error| storage_error(&path, "open", error))?;
            anyhow::Ok((db, path))
        };
        let (state, path) = open(STATE_FILE)?;
        let machine = Machine::open(state, path)?;
        let (log, path) = open(LOG_FILE)?;
        let log = LogStore::open(log, path, metrics.clone())?;
        let stores = Stores { log: log.clone(), machine: machine.clone() };
        let link: Arc<dyn Link> = Arc::new(transport);
        let raft = Self::assemble(node, settings(config), link.clone(), stores, machine, log, metrics).await?;
        tokio::spawn(raft_clock::adapt(raft.raft.clone(), link, Duration::from_millis(config.heartbeat_ms)));
        Ok(raft)
    }
}

impl<E: Environment> Raft<E> {
    /// Starts a member with opened stores and a link of any kind. openraft uses `applier` and `log`, which are the
    /// stores or wrappers around them.
    ///
    /// # Errors
    /// When the settings are invalid, or the log cannot be read.
    pub async fn assemble(
        node: NodeId,
        settings: openraft::Config,
        link: Arc<dyn Link>,
        stores: Stores<E>,
        applier: E::StateMachine,
        log: impl RaftLogStorage<Group<E>>,
        metrics: Arc<Metrics>,
    ) -> anyhow::Result<Self> {
        let timing = timing::Timing::of(&settings);
        let silence_max = timing.election_max.saturating_mul(SILENT_ELECTIONS_MAX);
        let (machine, held_log, log_view) = (stores.machine, stores.log.held(), stores.log.log_view());
        let commit_mark = CommitMark::of(&stores.log);
        // A clone of the log keeps its file open.
        drop(stores.log);
        let fence = Fence::new(log_view.vote(), log_view.ends(machine.last_applied()).0);
        let settings = Arc::new(settings.validate().context("read the Raft settings")?);
        let voters = Voters::default();
        let network = Network::<E>::new(link.clone(), voters.clone());
        let raft = OpenRaft::<E>::new(node.0, settings, network, log, applier);
        let raft = raft.await.context("start Raft from its log")?;
        let (running, runs) = watch::channel(());
        view::monitor(&raft, metrics.clone(), voters.clone(), running);
        let detector = failure_detector::FailureDetector::default();
        E::spawn(failure_detector::control_elections(raft.clone(), detector.clone(), timing));
        let rewrite = watch::Sender::new(None);
        Ok(Self {
            node,
            grants: lease::Grants::new(raft.clone(), machine.clone(), detector.clone(), timing.election_max),
            raft,
            gate: LevelGate::new(machine.clone()),
            machine,
            held_log,
            log_view,
            commit_mark,
            fence,
            rewrite,
            link,
            metrics,
            detector,
            voters,
            silence_max,
            runs,
            partial: Partial::default(),
            reads: ReadRounds::default(),
        })
    }

    /// Handler of the Raft protocol.
    pub fn handler(&self) -> Handler {
        server::handler(self.server_context())
    }

    /// Serves one stream of the member with this key until it ends.
    ///
    /// # Errors
    /// When the stream fails, is too slow, or holds an invalid frame.
    pub async fn serve_stream_of(&self, peer: EndpointId, send: Outgoing, recv: Incoming) -> io::Result<()> {
        server::serve_stream(self.server_context(), peer, send, recv).await
    }

    /// Serves a stream like [`Raft::serve_stream_of`], for an unknown peer. That gets no lease.
    #[deprecated(since = "0.3.0", note = "use `serve_stream_of`")]
    pub async fn serve_stream(&self, send: Outgoing, recv: Incoming) -> io::Result<()> {
        self.serve_stream_of(EndpointId([0; 32]), send, recv).await
    }

    fn server_context(&self) -> server::ServerContext<E> {
        let Self { raft, gate, grants, detector, fence, link, partial, reads, .. } = self.clone();
        server::ServerContext { raft, gate, grants, detector, fence, link, partial, reads }
    }

    /// Returns the node id under which the group knows this node's key, if it differs from the id that this node was
    /// started with.
    ///
    /// # Errors
    /// When Raft has stopped.
    pub async fn conflicting_id(&self) -> anyhow::Result<Option<NodeId>> {
        // openraft answers this only after it has read the log.
        self.is_initialized().await?;
        let own = self.link.id().to_string();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let mut nodes = metrics.membership_config.membership().nodes();
        let known = nodes.find_map(|(id, node)| (node.addr == own).then_some(*id));
        Ok(known.filter(|known| *known != self.node.0).map(NodeId))
    }

    /// Returns true when this node belongs to a group.
    ///
    /// # Errors
    /// When Raft has stopped.
    pub async fn is_initialized(&self) -> anyhow::Result<bool> {
        self.raft.is_initialized().await.context("read whether this node belongs to a Raft group")
    }

    /// Starts a new group with this node as its only voter.
    ///
    /// # Errors
    /// When this node already belongs to a group.
    pub async fn create_group(&self) -> anyhow::Result<()> {
        let member = openraft::BasicNode::new(self.link.id());
        self.raft.initialize(BTreeMap::from([(self.node.0, member)])).await.context("start a new Raft group")
    }

    /// Has the leader write a command, and waits until it is applied on the leader and on this node. Later reads on
    /// this node include its effect.
    ///
    /// # Errors
    /// When no leader answers in time, or this node does not catch up. The error says whether the command may have
    /// been written.
    pub async fn propose(&self, command: &Command) -> Result<Outcome, ConsensusError> {
        let bytes = Bytes::from(command.encode());
        // Every command may be sent again after a lost answer. One with a request id takes effect once, however often
        // it arrives; the others are derived from the current state each time.
        let start = E::now();
        let propose = async {
            let trace = TraceContext::current();
            let request = Request::Propose(bytes.clone(), trace);
            let written = self
                .with_leader(&request, || server::propose_locally(&self.raft, &self.gate, bytes.clone(), trace))
                .await?;
            let (index, outcome) = written;
            self.caught_up(index).await.map_err(|reason| ConsensusError::Unknown { reason })?;
            Ok(outcome)
        };
        // On the heap, because callers nest this future deeply in their own.
        let propose: BoxFuture<'_, _> = Box::pin(propose);
        let answer = propose.instrument(trace::here(|| info_span!(target: trace::TARGET, "propose"))).await;
        observe(&self.metrics.proposal_times, start.elapsed());
        self.metrics.proposals.get_or_create(&outcome(answer.is_ok())).inc();
        answer
    }

    /// Proposes commands in their order, like [`Raft::propose`]. They share one request if the feature level allows it.
    ///
    /// # Errors
    /// As for a single command. Some of them may have been written then, and any may be written twice.
    pub async fn propose_all(&self, commands: &[Command]) -> Result<Vec<Outcome>, ConsensusError> {
        let is_batch = commands.len() > 1
            && self.read(|state| state.level >= blixard_core::FeatureLevel::THIRD)
            && commands.iter().all(|command| self.gate.is_open_for(&command.change));
        if !is_batch {
            let mut outcomes = Vec::new();
            for command in commands {
                outcomes.push(self.propose(command).await?);
            }
            return Ok(outcomes);
        }

        let (start, encoded) = (E::now(), Vec::from_iter(commands.iter().map(|command| Bytes::from(command.encode()))));
        let propose: BoxFuture<'_, _> = Box::pin(async {
            let here = || server::propose_all_locally(&self.raft, &self.gate, encoded.clone());
            let (index, outcomes) = self.with_leader(&Request::ProposeAll(encoded.clone()), here).await?;
            self.caught_up(index).await.map(|()| outcomes).map_err(|reason| ConsensusError::Unknown { reason })
        });
        let answer = propose.await;
        observe(&self.metrics.proposal_times, E::now().saturating_duration_since(start));
        self.metrics.proposals.get_or_create(&outcome(answer.is_ok())).inc_by(commands.len() as u64);
        answer
    }

    /// Trace context of the latest command on a VM, while this process keeps it.
    pub fn trace_of(&self, vm: VmId) -> Option<TraceContext> {
        self.machine.trace_of(vm)
    }

    /// Waits until this node can read everything that was acknowledged before the call.
    ///
    /// # Errors
    /// When no leader answers in time.
    pub async fn barrier(&self) -> Result<(), ConsensusError> {
        let answer = Box::pin(self.with_leader(&Request::ReadIndex, || self.reads.read_index(&self.raft))).await;
        let index = answer.map_err(ConsensusError::of_read)?;
        self.caught_up(index).await.map_err(|reason| ConsensusError::NoLeader { reason })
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
            Ok(false) => Err("this node's consensus has stopped".to_owned()),
            Err(_) => Err(format!("this node has not applied log index {index} in time")),
        }
    }

    async fn with_leader<T, Here, Fut>(&self, request: &Request<E>, here: Here) -> Result<T, ConsensusError>
    where
        T: serde::de::DeserializeOwned + Send,
        Here: Fn() -> Fut + Send + Sync,
        Fut: Future<Output = Forwarded<T>> + Send,
    {
        let deadline = E::now() + ANSWER_TIMEOUT;
        let mut lost = false;
        let mut hint = None;
        // Nodes that have said since the last wait that they do not lead.
        let mut not_leading = Vec::new();
        let mut reason = String::from("this node has no contact with a leader that a majority of the voters follows");
        loop {
            let seen = {
                let metrics = self.raft.metrics();
                let metrics = metrics.borrow_watched();
                match self.stopped(&metrics) {
                    Some(reason) => Err(ConsensusError::Stopped { reason }),
                    None => Ok(hint.take().or_else(|| self.leading(&metrics))),
                }
            };
            let leader = match seen {
                Ok(leader) => leader,
                Err(stopped) => {
                    // Delay the error: a caller that retries in a loop would take the time that stopping the node
                    // needs.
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
                        return Err((false, format!("node {leader} leads, but this node does not know its key")));
                    };
                    Box::pin(network::ask::<E, Forwarded<T>>(&*self.link, peer, request, deadline)).await.map_err(
                        |error| match error {
                            AskError::NotSent(error) => (false, format!("node {leader} leads: {error}")),
                            AskError::Lost(error) => (true, format!("node {leader} leads: {error}")),
                        },
                    )
                };
                // A dead leader does not answer, and its connection takes seconds to time out. Give up on it as soon
                // as another leader is elected.
                let attempt = async {
                    tokio::select! {
                        biased;
                        answer = attempt => answer,
                        () = Box::pin(self.leader_replaced(leader)) => Err((true, format!("node {leader} was replaced as leader"))),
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
                    Ok(Ok(Forwarded::Failed(error))) => {
                        lost = true;
                        reason = error;
                    }
                    Ok(Err((sent, error))) => {
                        lost |= sent;
                        reason = error;
                    }
                    Err(_) => {
                        let reason = format!("node {leader} did not answer in time");
                        return Err(ConsensusError::Unknown { reason });
                    }
                }
            }
            if E::now() + RETRY_WAIT >= deadline {
                return Err(if lost {
                    ConsensusError::Unknown { reason }
                } else {
                    ConsensusError::NoLeader { reason }
                });
            }
            E::sleep(RETRY_WAIT).await;
            not_leading.clear();
        }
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

    fn endpoint_of(&self, node: u64) -> Option<EndpointId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().get_node(&node)?.addr.parse().ok()
    }

    /// Keys of all members of the Raft group, voters and learners.
    pub fn members(&self) -> Vec<EndpointId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().nodes().filter_map(|(_, node)| node.addr.parse().ok()).collect()
    }

    /// Runs a closure on the state as applied on this node. The closure must be short, because applying waits for it.
    pub fn read<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        self.machine.read(look)
    }

    /// Runs a closure on the state and the index of the last entry applied to it.
    pub fn read_with_index<T>(&self, look: impl FnOnce(&State, u64) -> T) -> T {
        self.machine.read_with_index(look)
    }

    /// Runs a closure on the state and its index, on another thread. It may take long: commands wait for it, but
    /// heartbeats and other reads do not.
    ///
    /// # Errors
    /// When the closure panics, or the process is ending.
    pub async fn read_slowly<T: Send + 'static>(
        &self,
        look: impl FnOnce(&State, u64) -> T + Send + 'static,
    ) -> io::Result<T> {
        self.machine.read_slowly(look).await
    }

    /// Watches the last applied entry. When it changes, the state may have changed.
    pub fn watch(&self) -> AppliedWatch {
        self.machine.watch()
    }

    /// Weak reference that stays alive while the state's file is open.
    pub fn held_state(&self) -> Weak<()> {
        self.machine.held()
    }

    /// Weak reference that stays alive while the log's file is open.
    pub fn held_log(&self) -> Weak<()> {
        self.held_log.clone()
    }

    /// Stops Raft on this node. Everything that it acknowledged is on disk.
    pub async fn shutdown(&self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "Raft did not stop cleanly");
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
        assert_eq!(next_to_ask(&mut Vec::new(), 1, Some(1)), None, "a node that names itself is asked again");
    }
}
