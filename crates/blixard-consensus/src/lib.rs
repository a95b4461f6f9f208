//! Consensus: the replicated log, the state that it produces, and a handle to propose commands, read and watch.
//!
//! This crate owns the Raft group, its log and snapshots on disk, and its traffic. It hides openraft: besides it, only
//! the simulator uses openraft's types. It makes no decisions about the cluster: [`blixard_core`] does, and `leader/`
//! proposes membership changes. In a large cluster, `feed/` has members pass the log on. A follower forwards proposals to the leader. Every proposal succeeds or fails; none is
//! dropped. [`Raft::shutdown`] stops this node's member.

mod applied;
mod batch;
mod blocks;
mod changed_vms;
mod environment;
mod erasure;
mod failure_detector;
mod feed;
mod fence;
mod files;
mod gathering;
mod heartbeats;
pub mod leader;
pub mod lease;
mod level_gate;
mod link;
mod log;
mod machine;
mod member_list;
mod membership;
mod network;
mod partial;
mod prepare;
mod raft_clock;
mod read_index;
mod real;
mod recovery;
mod requests;
#[doc(hidden)]
pub mod runner;
mod server;
mod settings;
#[doc(hidden)]
#[allow(clippy::unwrap_used)]
pub mod testing;
mod timing;
mod view;
mod wire;
mod wire_forms;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Context;
use blixard_core::limits::CONSENSUS_TIMEOUT_S;
use blixard_core::{EndpointId, NodeId, State, VmId};
use blixard_runtime::metrics::Metrics;
use blixard_runtime::trace::TraceContext;
use blixard_transport::{Handler, Transport};
use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use openraft::storage::RaftLogStorage;
use redb::Database;
use tokio::sync::watch;

pub use applied::AppliedWatch;
#[doc(hidden)]
pub use batch::Batch;
pub use blocks::reread_append;
// Name of release 0.2.0.
#[doc(hidden)]
pub use environment::ApplyResponse as Answer;
#[doc(hidden)]
pub use environment::FeedBug;
pub use environment::{
    ApplyResponse, Elapsed, Entry, Environment, Group, LogId, Logged, Snapshot, SnapshotMeta,
    StoredMembership, Vote,
};
use feed::Feed;
#[doc(hidden)]
pub use feed::messages::reread_feed;
use fence::Fence;
use files::{LOG_FILE, STATE_FILE, storage_error};
use heartbeats::Voters;
use level_gate::LevelGate;
pub use link::{Incoming, Link, Outgoing};
use log::{LogRequests, LogView};
pub use log::{LogStore, Rewrite};
pub use machine::Machine;
use machine::OpenRaft;
use network::{Learners, Network};
use partial::Partial;
pub use prepare::prepare;
use read_index::ReadRounds;
pub use real::Real;
pub use recovery::rewrite;
pub use settings::{RaftConfig, request_timeout, settings};
pub use view::GroupView;
pub use wire::reread_requests;

/// Time limit for a proposal or a linearizable read, including the search for a leader.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(CONSENSUS_TIMEOUT_S);
/// Wait before a request is sent again when no leader is known or reachable.
const RETRY_WAIT: Duration = Duration::from_millis(50);
/// A leader counts as lost after a silence of this many longest election timeouts. After two, the other voters have
/// stood for election; the rest allows for a busy host that misses a few more.
const SILENT_ELECTIONS_MAX: u32 = 6;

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
    log_requests: LogRequests<E>,
    fence: Fence,
    /// Entries and vote of a planned recovery, which are added to the log once it is closed.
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
    /// Received part of an interrupted snapshot.
    partial: Partial,
    reads: ReadRounds,
    proposals: Arc<gathering::Proposals>,
    feed: Arc<Feed>,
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
        Self::start_boxed(dir, node, config, transport, metrics).await
    }

    /// Boxes the future of `open`. A future is compiled in the crate that polls it, and this future includes the core
    /// of openraft. The box keeps that code in this crate, which is optimised for speed.
    #[inline(never)]
    fn start_boxed(
        dir: &Path,
        node: NodeId,
        config: RaftConfig,
        transport: Transport,
        metrics: Arc<Metrics>,
    ) -> BoxFuture<'_, anyhow::Result<Self>> {
        Box::pin(Self::open(dir, node, config, transport, metrics))
    }

    async fn open(
        dir: &Path,
        node: NodeId,
        config: RaftConfig,
        transport: Transport,
        metrics: Arc<Metrics>,
    ) -> anyhow::Result<Self> {
        let (state, path) = open_database(dir, STATE_FILE)?;
        let machine = Machine::open(state, path)?;
        let (log, path) = open_database(dir, LOG_FILE)?;
        let log = LogStore::open(log, path, metrics.clone())?;
        let stores = Stores {
            log: log.clone(),
            machine: machine.clone(),
        };
        let link: Arc<dyn Link> = Arc::new(transport);
        let raft = Self::assemble(
            node,
            settings(config),
            link.clone(),
            stores,
            machine,
            log,
            metrics,
        )
        .await?;
        raft.start_feed(config.direct_members);
        tokio::spawn(raft_clock::adapt(
            raft.raft.clone(),
            link,
            Duration::from_millis(config.heartbeat_ms),
        ));
        Ok(raft)
    }
}

fn open_database(dir: &Path, name: &str) -> io::Result<(Database, PathBuf)> {
    let path = dir.join(name);
    let db = Database::open(&path).map_err(|error| storage_error(&path, "open", error))?;
    Ok((db, path))
}

/// Has snapshots written after many commands in batches, because openraft counts only entries. Ends when Raft stops.
async fn snapshot_after_batches<E: Environment>(
    raft: OpenRaft<E>,
    machine: Machine<E>,
    mut runs: watch::Receiver<()>,
) {
    loop {
        tokio::select! {
            biased;
            _ = runs.changed() => return,
            () = machine.has_many_batches() => {}
        }
        if raft.trigger().snapshot().await.is_err() {
            return;
        }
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
        let machine = stores.machine;
        let held_log = stores.log.held();
        let log_view = stores.log.log_view();
        let log_requests = LogRequests::of(&stores.log);
        let learners = Learners::new(stores.log.has_third_level());
        // A clone of the log keeps its file open.
        drop(stores.log);
        let fence = Fence::new(log_view.vote(), log_view.ends(machine.last_applied()).0);
        let settings = Arc::new(settings.validate().context("read the Raft settings")?);
        let voters = Voters::default();
        let network = Network::<E>::new(link.clone(), voters.clone(), learners);
        let raft = OpenRaft::<E>::new(node.0, settings, network, log, applier);
        let raft = raft.await.context("start Raft from its log")?;
        let (running, runs) = watch::channel(());
        view::monitor(&raft, metrics.clone(), voters.clone(), running);
        let detector = failure_detector::FailureDetector::default();
        E::spawn(failure_detector::control_elections(
            raft.clone(),
            detector.clone(),
            voters.clone(),
            timing,
        ));
        E::spawn(snapshot_after_batches(
            raft.clone(),
            machine.clone(),
            runs.clone(),
        ));
        let rewrite = watch::Sender::new(None);
        Ok(Self {
            node,
            grants: lease::Grants::new(
                raft.clone(),
                machine.clone(),
                detector.clone(),
                timing.election_max,
            ),
            raft,
            gate: LevelGate::new(machine.clone()),
            machine,
            held_log,
            log_view,
            log_requests,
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
            proposals: Arc::default(),
            feed: Arc::default(),
        })
    }

    /// Handler of the Raft protocol.
    pub fn handler(&self) -> Handler {
        server::handler(self.clone())
    }

    /// Serves one stream of the member with this key until it ends.
    ///
    /// # Errors
    /// When the stream fails, is too slow, or holds an invalid frame.
    pub async fn serve_stream_of(
        &self,
        peer: EndpointId,
        send: Outgoing,
        recv: Incoming,
    ) -> io::Result<()> {
        server::serve_stream(self, peer, send, recv).await
    }

    /// Serves a stream like [`Raft::serve_stream_of`], for an unknown peer. Such a peer gets no lease.
    #[deprecated(since = "0.3.0", note = "use `serve_stream_of`")]
    pub async fn serve_stream(&self, send: Outgoing, recv: Incoming) -> io::Result<()> {
        self.serve_stream_of(EndpointId([0; 32]), send, recv).await
    }

    /// Returns the node id under which the group knows this node's key, if it differs from the id that this node was
    /// started with.
    ///
    /// # Errors
    /// When Raft has stopped.
    pub async fn conflicting_id(&self) -> anyhow::Result<Option<NodeId>> {
        // openraft answers this only after it has read the log.
        self.is_initialized().await?;
        let own = self.link.id();
        let in_group = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let mut nodes = metrics.membership_config.membership().nodes();
            let found = nodes.find(|(_, node)| node.addr == own.to_string());
            found.map(|(id, _)| NodeId(*id))
        };
        let known = in_group.or_else(|| self.read(|state| Some(state.node_of(&own)?.id)));
        Ok(known.filter(|id| *id != self.node))
    }

    /// Returns true when this node belongs to a group.
    ///
    /// # Errors
    /// When Raft has stopped.
    pub async fn is_initialized(&self) -> anyhow::Result<bool> {
        self.raft
            .is_initialized()
            .await
            .context("read whether this node belongs to a Raft group")
    }

    /// Starts a new group with this node as its only voter.
    ///
    /// # Errors
    /// When this node already belongs to a group.
    pub async fn create_group(&self) -> anyhow::Result<()> {
        let member = openraft::BasicNode::new(self.link.id());
        self.raft
            .initialize(BTreeMap::from([(self.node.0, member)]))
            .await
            .context("start a new Raft group")
    }

    /// Trace context of the latest command on a VM, while this process keeps it.
    pub fn trace_of(&self, vm: VmId) -> Option<TraceContext> {
        self.machine.trace_of(vm)
    }

    /// Returns the key of a node of the Raft group, or else of a member that the feed serves.
    fn endpoint_of(&self, node: u64) -> Option<EndpointId> {
        let in_group = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let known = metrics.membership_config.membership().get_node(&node);
            known.and_then(|known| known.addr.parse().ok())
        };
        in_group.or_else(|| self.read(|state| Some(state.nodes.get(&NodeId(node))?.endpoint)))
    }

    /// Keys of all members of the Raft group, voters and learners. In a large cluster, the group lacks the members that
    /// get the log from other members.
    pub fn members(&self) -> Vec<EndpointId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics
            .membership_config
            .membership()
            .nodes()
            .filter_map(|(_, node)| node.addr.parse().ok())
            .collect()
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

    /// Returns the index of the last applied entry, and the VMs that the entries after `since` have changed. The set is
    /// `None` if that is unknown: the caller must then look at all VMs.
    #[doc(hidden)]
    pub fn changed_vms(&self, since: u64) -> (u64, Option<BTreeSet<VmId>>) {
        self.machine.changed_vms(since)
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
