//! The node, its settings, and the keys and tickets of a user.

use std::collections::BTreeMap;
use std::error::Error;
use std::ffi::OsString;
use std::fmt::{Debug, Display};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use blixard_core::{ClusterId, EndpointId, NodeId, Rejection, Settings};
use blixard_node::config::{
    CacheConfig, CacheMax, CapacityConfig, HTTP_PORT_OFFSET, HypervisorKind, Layers, LazyConfig,
    NodeConfig, Origin, RaftConfig, RelayConfig, RelayMode, TracingConfig, TransfersConfig,
};
use blixard_node::trace::TARGET;
use blixard_node::transport::{PeerAddress, Registry, SecretKey, Ticket};
use blixard_node::user::UserState;
use blixard_node::{
    Asked, Damage, Ended, Finding, JoinPlan, JoinRefusal, Node, Role, StartError, doctor,
    explain_join,
};
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;

fields! {
    Asked {
        endpoint_id: EndpointId, cluster_id: ClusterId, took_ms: u64, is_willing: bool, answer: String,
        refusal: Option<JoinRefusal>,
    }
    CacheConfig { max: CacheMax }
    CapacityConfig {
        vcpus: Option<u64>, memory_mib: Option<u64>, disk_mib: Option<u64>, overcommit_vcpus_percent: u32,
        overcommit_memory_percent: u32, overcommit_disk_percent: u32,
    }
    Damage { path: PathBuf, problem: String, next_step: String }
    Finding { by: String, endpoint_id: Option<EndpointId>, addresses: Vec<SocketAddr>, problem: Option<String> }
    JoinPlan { member_of: Option<ClusterId>, findings: Vec<Finding>, asked: Vec<Asked> }
    LazyConfig { patience_s: u32 }
    NodeConfig {
        id: NodeId, bind: SocketAddr, data_dir: PathBuf, peers: Vec<String>, join: Option<String>, p2p_enabled: bool,
        enable_mdns_discovery: bool, enable_port_mapping: bool, enable_dht_discovery: bool, dht_bootstrap: Vec<String>,
        carry_mbit: u32, relay: RelayConfig, labels: BTreeMap<String, String>, witness: bool,
        hypervisor: HypervisorKind, capacity: CapacityConfig, raft: RaftConfig, cluster: Settings,
        transfers: TransfersConfig, lazy: LazyConfig, cache: CacheConfig, tracing: TracingConfig,
    }
    RaftConfig {
        heartbeat_ms: u64, election_min_ms: u64, election_max_ms: u64, snapshot_entries: u64, keep_entries: u64,
    }
    RelayConfig { mode: RelayMode, urls: Vec<String>, serve: Option<String> }
    TracingConfig { otlp_endpoint: Option<String> }
    TransfersConfig { running_max: usize }
}

variants! {
    CacheMax { Unlimited, Bytes(u64), Percent(u8) }
    Ended { Removed(NodeId), Failed(String), Recovers }
    HypervisorKind { Qemu, Fake }
    JoinRefusal { Rejected(Rejection), OtherCluster { asked: ClusterId, found: ClusterId }, LogLost(NodeId), OtherKey }
    Origin { Default, File(PathBuf), Environment(String), Flag(String) }
    RelayMode { Off, Default, Custom }
    Role { Leader, Voter, Learner }
    StartError { Refused(JoinRefusal), OtherOwner(String), Removed(NodeId), Damaged(Damage), Failed(anyhow::Error) }
}

implements! {
    Clone + Debug + Default: Layers;
    Clone + Debug + Default + DeserializeOwned + Eq + Serialize: RelayConfig TracingConfig;
    Clone + Debug + DeserializeOwned + Eq + Serialize: NodeConfig;
    Clone + Debug + Display + Eq + Serialize: Origin;
    Clone + Debug + Eq: Ended UserState;
    Clone + Debug + Serialize: Asked Finding JoinPlan;
    Clone + DeserializeOwned + Eq + Error + Serialize: JoinRefusal;
    Clone + Eq + Error: Damage;
    Copy + Debug + Default + DeserializeOwned + Eq + Serialize:
        CacheConfig CapacityConfig LazyConfig RaftConfig RelayMode TransfersConfig;
    Copy + Debug + DeserializeOwned + Eq + JsonSchema + Serialize: Role;
    Copy + Debug + DeserializeOwned + Eq + Serialize: CacheMax HypervisorKind;
    Error: StartError;
}

parsed! { CacheMax: String }

const _: &str = TARGET;
const _: u16 = HTTP_PORT_OFFSET;
const _: fn(&NodeConfig) -> bool = NodeConfig::shares_images;
const _: fn(&RelayConfig) -> Option<u16> = RelayConfig::port;

const _: fn(&Node) -> &Path = Node::registry;
const _: fn(&Node) -> ClusterId = Node::cluster;
const _: fn(anyhow::Error) -> StartError = StartError::from;
const _: fn(&Path, &[OsString]) -> Vec<doctor::Finding> = doctor::check_host;

const _: fn() -> anyhow::Result<UserState> = UserState::locate;
const _: fn(PathBuf) -> UserState = UserState::at;
const _: fn(&UserState) -> &Path = UserState::dir;
const _: fn(&UserState) -> anyhow::Result<SecretKey> = UserState::client_key;
const _: fn(&UserState, ClusterId) -> Option<Ticket> = UserState::local_ticket;
const _: fn(&UserState, &Ticket) -> anyhow::Result<()> = UserState::save_local_ticket;
const _: fn(&UserState) -> Vec<PeerAddress> = UserState::known_peers;
const _: fn(&UserState, &Path) -> anyhow::Result<()> = UserState::remember_node;
const _: fn(&UserState) -> Vec<(PathBuf, Registry)> = UserState::nodes;
const _: fn(&UserState) -> String = UserState::user_name;

fn settings(file: &Path) -> anyhow::Result<NodeConfig> {
    let layers: Layers = Layers::defaults().file(file)?.text("id = 1", file)?;
    let layers: Layers = layers
        .environment(|name| std::env::var(name).ok())?
        .flag("--id", "id", "1")?;
    let _: Vec<(&'static str, &toml::Value, &Origin)> = layers.effective().collect();
    layers.config()
}

async fn run(config: NodeConfig, user: UserState) -> anyhow::Result<Ended> {
    let _: JoinPlan = explain_join(&config, &user).await?;
    let started: Result<Node, StartError> = Node::start(config, user).await;
    let node = started?;
    let ended: Ended = node.ended().await;
    node.shutdown().await;
    Ok(ended)
}
