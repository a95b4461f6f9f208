//! Groups of one node in states that only a fault causes, for tests of the code that has to handle them.

mod light;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use blixard_core::{
    Actor, Capacity, Change, Client, ClientRole, ClusterId, Command, Node, Resources, Settings,
    UnixMs,
};
use blixard_transport::{SecretKey, TransportConfig};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage, RaftLogStorageExt};
use openraft::{EntryPayload, Membership, OptionalSend, RaftLogReader};

pub use light::LightMembers;

use super::environment::{Entry, Group, LogId, Vote};
use super::{
    Database, EndpointId, LOG_FILE, LogStore, Machine, Metrics, NodeId, Raft, RaftConfig, Real,
    STATE_FILE, Stores, Transport, prepare, settings,
};

/// Id of the node.
pub const NODE: NodeId = NodeId(1);
/// Time limit for a condition on a busy host.
const TIMEOUT: Duration = Duration::from_secs(60);

/// An endpoint on loopback.
pub async fn transport() -> Transport {
    let bind = vec![([127, 0, 0, 1], 0).into()];
    Transport::open(TransportConfig {
        key: SecretKey::generate(),
        bind,
        uses_relays: false,
    })
    .await
    .unwrap()
}

async fn wait_until(mut holds: impl FnMut() -> bool) {
    let waiting = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    assert!(
        tokio::time::timeout(TIMEOUT, waiting).await.is_ok(),
        "the condition did not hold in time"
    );
}

async fn start(dir: &Path, transport: &Transport, config: RaftConfig) -> Raft {
    Raft::start(dir, NODE, config, transport.clone(), Arc::default())
        .await
        .unwrap()
}

fn open_log(dir: &Path) -> LogStore<Real> {
    let path = dir.join(LOG_FILE);
    LogStore::open(Database::open(&path).unwrap(), path, Arc::default()).unwrap()
}

/// Key of a node that does not exist.
pub fn absent() -> EndpointId {
    SecretKey::generate().id()
}

/// A group of one node, which leads.
pub async fn single_leader(dir: &Path, transport: &Transport) -> Raft {
    prepare(dir, false).unwrap();
    let raft = start(dir, transport, RaftConfig::default()).await;
    raft.create_group().await.unwrap();
    wait_until(|| raft.view().is_leader()).await;
    // The membership cannot change before the first one is committed.
    raft.barrier().await.unwrap();
    raft
}

/// Record of a small node.
pub fn node(id: NodeId, endpoint: EndpointId, version: &str) -> Node {
    Node {
        id,
        endpoint,
        addresses: vec![],
        relay_url: None,
        capacity: Capacity {
            physical: Resources {
                vcpus: 1,
                memory_mib: 1,
                disk_mib: 1,
            },
            overcommit_vcpus_percent: 100,
            overcommit_memory_percent: 100,
            overcommit_disk_percent: 100,
        },
        labels: BTreeMap::new(),
        shares_images: true,
        version: version.into(),
        joined_at: UnixMs(0),
    }
}

/// A command of [`NODE`].
pub fn command(change: Change) -> Command {
    Command {
        request: None,
        at: UnixMs(0),
        by: Actor::Node(NODE),
        change,
    }
}

/// Writes the first command of a cluster with this member, and returns the id of the cluster.
pub async fn create_cluster(raft: &Raft, node: Node) -> ClusterId {
    let cluster = ClusterId([1; 32]);
    let client = Client {
        key: absent(),
        name: "user".into(),
        added_at: UnixMs(0),
        role: ClientRole::Admin,
    };
    let change = Change::InitCluster {
        cluster,
        node,
        client,
        settings: Settings::default(),
    };
    raft.propose(&command(change)).await.unwrap().unwrap();
    cluster
}

/// A group whose leader ended during a change of voters: the last entry of its log has both the old and the new ones.
/// From feature level 5 on, its cluster has a feed.
pub async fn leader_with_incomplete_voter_change(dir: &Path, transport: &Transport) -> Raft {
    let raft = single_leader(dir, transport).await;
    let member = openraft::BasicNode::new(transport.id());
    let log = raft.held_log();
    let state = raft.held_state();
    raft.shutdown().await;
    drop(raft);
    wait_until(|| log.strong_count() + state.strong_count() == 0).await;

    let mut log = open_log(dir);
    let last = log.get_log_state().await.unwrap().last_log_id.unwrap();
    let both = Membership::new(
        vec![BTreeSet::from([NODE.0]); 2],
        BTreeMap::from([(NODE.0, member)]),
    )
    .unwrap();
    let log_id = LogId::new(last.leader_id, last.index + 1);
    log.blocking_append([Entry {
        log_id,
        payload: EntryPayload::Membership(both),
    }])
    .await
    .unwrap();
    let held = log.held();
    drop(log);
    wait_until(|| held.strong_count() == 0).await;
    let config = RaftConfig {
        direct_members: 0,
        ..RaftConfig::default()
    };
    let raft = start(dir, transport, config).await;
    wait_until(|| raft.view().is_leader()).await;
    raft
}

/// A group that leads, and a flag that makes its core panic at the next write.
pub async fn panicking_leader(dir: &Path, transport: &Transport) -> (Raft, Arc<AtomicBool>) {
    prepare(dir, false).unwrap();
    let path = dir.join(STATE_FILE);
    let machine = Machine::open(Database::open(&path).unwrap(), path).unwrap();
    let log = PanickingLog {
        log: open_log(dir),
        must_panic: Arc::default(),
    };
    let must_panic = log.must_panic.clone();
    let stores = Stores {
        log: log.log.clone(),
        machine: machine.clone(),
    };
    let link = Arc::new(transport.clone());
    let metrics = Arc::new(Metrics::default());
    let settings = settings(RaftConfig::default());
    let raft = Raft::assemble(NODE, settings, link, stores, machine, log, metrics)
        .await
        .unwrap();
    raft.create_group().await.unwrap();
    wait_until(|| raft.view().is_leader()).await;
    (raft, must_panic)
}

/// A log that panics in Raft's own task.
#[derive(Clone)]
struct PanickingLog {
    log: LogStore<Real>,
    must_panic: Arc<AtomicBool>,
}

impl RaftLogReader<Group<Real>> for PanickingLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        self.log.try_get_log_entries(range).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.log.read_vote().await
    }
}

impl RaftLogStorage<Group<Real>> for PanickingLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Group<Real>>> {
        self.log.get_log_state().await
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.log.save_vote(vote).await
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Group<Real>>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        assert!(
            !self.must_panic.load(Ordering::Relaxed),
            "a panic that a test planted"
        );
        self.log.append(entries, callback).await
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.log.truncate_after(last).await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.log.purge(upto).await
    }
}
