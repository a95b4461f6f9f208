//! A node in the simulator: the product's code for consensus and the leader, and the code that connects them.
//!
//! Three parts are stand-ins for the product's code: the admission of joining nodes (the same rules in a few lines),
//! learning the members from other nodes, and the agent's loop around the product's `reconcile`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use blixard_consensus::{RaftConfig, leader};
use blixard_core::{
    Actor, BlobHash, Capacity, Change, Client, ClientRole, ClusterId, Command, DiskFormat,
    DiskPart, EndpointId, Image, Manifest, Node, Part, Resources, SITE_LABEL, SecretHash, Settings,
    Token, TokenId, UnixMs,
};
use blixard_runtime::metrics::Metrics;

use super::agent;
use super::member::{self, Hooks, Raft};
use super::planted::Planted;
use super::process::Process;
use super::runtime::{self, wall_clock};
use super::world::{Running, SimLink, World, id};

/// Client with the role of an administrator, which sends all requests.
pub(crate) const USER: EndpointId = EndpointId([0xAD; 32]);
/// First network address of the clients, above the numbers of all hosts. Their connections are never cut.
pub(crate) const OUTSIDE: u64 = 1000;
/// Size of the largest cluster without a feed, in a run that has one.
pub(crate) const DIRECT_MEMBERS: usize = 3;
const TOKEN: (TokenId, SecretHash) = (TokenId([1; 8]), SecretHash([1; 32]));
/// Interval at which a node that knows no leader asks another node for the members.
const HELLO_EVERY: Duration = Duration::from_millis(1500);
/// Longest wait for that answer.
const HELLO_WAIT: Duration = Duration::from_millis(1500);
/// Longest interval between two checks of a node's leadership when nothing changes.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Wait of a joining node before it asks again.
const RETRY_WAIT: Duration = Duration::from_millis(300);

/// Behaviour of a process that belongs to no cluster yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StartMode {
    /// Creates the cluster, unless the node has done so before.
    Create,
    /// Joins the cluster, unless the node has joined before.
    Join,
}

/// Returns the only image of the cluster.
pub(crate) fn image() -> Image {
    let part = Part {
        hash: BlobHash([7; 32]),
        bytes: 1000,
    };
    let manifest = Manifest::Disk(DiskPart {
        part,
        format: DiskFormat::Qcow2,
        virtual_bytes: 1 << 30,
        chunks: None,
    });
    let name = "tiny".parse().expect("an image name");
    let holders = [id(1)].into();
    Image {
        id: manifest.id(),
        name,
        manifest,
        added_at: UnixMs(0),
        holders,
        wanted: [].into(),
    }
}

fn record(number: u64, key: EndpointId) -> Node {
    let physical = Resources {
        vcpus: 4,
        memory_mib: 4096,
        disk_mib: 20_000,
    };
    let overcommit = 100;
    Node {
        id: id(number),
        endpoint: key,
        addresses: Vec::new(),
        relay_url: None,
        capacity: Capacity {
            physical,
            overcommit_vcpus_percent: 200,
            overcommit_memory_percent: overcommit,
            overcommit_disk_percent: overcommit,
        },
        labels: [(
            SITE_LABEL.to_owned(),
            if number.is_multiple_of(2) {
                "even"
            } else {
                "odd"
            }
            .to_owned(),
        )]
        .into(),
        shares_images: true,
        version: env!("CARGO_PKG_VERSION").into(),
        joined_at: UnixMs(0),
    }
}

/// Differs from the product's defaults only in its sizes, so that snapshots and the feed matter in a short run.
fn raft_config(world: &World) -> RaftConfig {
    let mut config = RaftConfig {
        snapshot_entries: 120,
        keep_entries: 20,
        ..RaftConfig::default()
    };
    if world.has_feed {
        config.direct_members = DIRECT_MEMBERS;
    }
    config
}

/// Starts the process of a host.
pub(crate) fn start(world: &Arc<World>, number: u64, start_mode: StartMode) {
    let (process, key) = world.with_host(number, |host| {
        let process = Process::begin(host.hardware.clone());
        host.running = Some(Running {
            process: process.clone(),
            raft: None,
            known_members: [].into(),
        });
        (process, host.key)
    });
    world.with_oracle(|oracle| oracle.note(&format!("node {number} starts")));
    drop(
        process
            .clone()
            .spawn(run(world.clone(), number, key, process, start_mode)),
    );
}

/// Ends the process of a host, with `power_lost` together with the host's power.
pub(crate) fn crash(world: &Arc<World>, number: u64, power_lost: bool) {
    let Some(running) = world.with_host(number, |host| host.running.take()) else {
        return;
    };
    let lost = world.with_host(number, |host| {
        host.hardware.disk.crash(power_lost, &world.rng)
    });
    running.process.end();
    world.network.stop_answering(&running.process);
    gather_panics(world, number, &running.process);
    if power_lost {
        agent::power_lost(world, number);
    }
    world.with_oracle(|oracle| {
        oracle.tally.crashes += 1;
        oracle.tally.torn += u64::from(lost);
        oracle.note(&format!(
            "node {number} crashed, power lost: {power_lost}, torn: {lost}"
        ));
    });
}

/// Reports the panics of a process as violations: no input may make a node panic.
pub(crate) fn gather_panics(world: &World, number: u64, process: &Process) {
    for panic in process.take_panics() {
        world.with_oracle(|oracle| oracle.violation(format!("node {number} panicked: {panic}")));
    }
}

async fn run(
    world: Arc<World>,
    number: u64,
    key: EndpointId,
    process: Arc<Process>,
    start_mode: StartMode,
) {
    let link = SimLink {
        world: Arc::downgrade(&world),
        process: Arc::downgrade(&process),
        key,
    };
    let files = world.with_host(number, |host| {
        ["log", "journal", "state"].map(|name| host.hardware.disk.open(name))
    });
    let weak_world = Arc::downgrade(&world);
    let observer = Arc::new(
        move |index: u64, entry: [u8; 32], state: &blixard_core::State| {
            if let Some(world) = weak_world.upgrade() {
                world.with_oracle(|oracle| oracle.applied(id(number), index, entry, state));
                world.with_fleet(|fleet| fleet.applied(index, state));
            }
        },
    );
    let weak_world = Arc::downgrade(&world);
    let on_append = Arc::new(move |command| {
        if let Some((hooks, world)) = weak_world
            .upgrade()
            .and_then(|world| Some((world.failover?, world)))
        {
            (hooks.on_append)(&world, number, command);
        }
    });
    let hooks = Hooks {
        planted: world.planted,
        observer,
        on_append,
    };
    let raft = match member::start(
        id(number),
        raft_config(&world),
        Arc::new(link),
        files,
        hooks,
    )
    .await
    {
        Ok(raft) => raft,
        Err(error) => {
            world.with_oracle(|oracle| {
                oracle.violation(format!("node {number} failed to start: {error:#}"))
            });
            return;
        }
    };
    let is_known = raft.is_initialized().await.unwrap_or(false);
    world.with_host(number, |host| {
        if let Some(running) = &mut host.running {
            running.raft = Some(raft.clone());
        }
    });
    drop(process.spawn(watch_terms(world.clone(), raft.clone(), number, key)));
    drop(process.spawn(discover_members(world.clone(), raft.clone(), number)));
    match start_mode {
        StartMode::Create if !is_known => create_cluster(&world, &raft, number, key).await,
        StartMode::Create => {}
        StartMode::Join => join(&world, &raft, number, key).await,
    }
    world.with_host(number, |host| host.is_member = true);
    drop(process.spawn(raft.clone().keep_commit_mark()));
    drop(process.spawn(leader::run(raft.clone(), Arc::new(Metrics::default()))));
    if let Some(hooks) = world.failover {
        (hooks.start_tasks)(&world, &raft, number);
    }
    drop(process.spawn(agent::run(world.clone(), raft, number)));
}

async fn propose(raft: &Raft, by: Actor, change: Change) {
    let command = Command {
        request: None,
        at: wall_clock(),
        by,
        change,
    };
    while raft.propose(&command).await.is_err() {}
}

/// Proposes a change in the name of a node. Returns true if it was applied or rejected, and false if the proposal got
/// no such answer.
pub(crate) async fn propose_once(raft: &Raft, change: Change) -> bool {
    raft.propose(&Command {
        request: None,
        at: wall_clock(),
        by: Actor::Node(raft.view().node),
        change,
    })
    .await
    .is_ok()
}

async fn create_cluster(world: &Arc<World>, raft: &Raft, number: u64, key: EndpointId) {
    if let Err(error) = raft.create_group().await {
        world.with_oracle(|oracle| {
            oracle.note(&format!(
                "node {number} did not create the cluster: {error:#}"
            ))
        });
        return;
    }
    let client = Client {
        key: USER,
        name: "0".into(),
        added_at: UnixMs(0),
        role: ClientRole::Admin,
    };
    let settings = Settings {
        voters: if !world.has_feed && world.rng.percent(30) {
            5
        } else {
            3
        },
        copies: 2,
    };
    let by = Actor::Node(id(number));
    let cluster = ClusterId(key.0);
    propose(
        raft,
        by,
        Change::InitCluster {
            cluster,
            node: record(number, key),
            client,
            settings,
        },
    )
    .await;
    let (token, secret_hash) = TOKEN;
    let created_at = wall_clock();
    let token = Token {
        id: token,
        secret_hash,
        uses_left: None,
        expires_at: None,
        revoked: false,
        created_at,
    };
    propose(raft, by, Change::CreateToken(token)).await;
    propose(
        raft,
        by,
        Change::AddImage(Image {
            holders: [id(number)].into(),
            ..image()
        }),
    )
    .await;
}

fn member_keys(raft: &Raft) -> Vec<EndpointId> {
    raft.read(|state| state.nodes.values().map(|node| node.endpoint).collect())
}

/// Admits a node by the product's rules, and returns the members. Returns `None` when the node is refused.
async fn admit(raft: Raft, node: Node) -> Option<Vec<EndpointId>> {
    if raft.read(|state| {
        state
            .nodes
            .get(&node.id)
            .is_some_and(|known| known.endpoint == node.endpoint)
    }) {
        return Some(member_keys(&raft));
    }
    raft.barrier().await.ok()?;
    let is_new = raft.read(|state| !state.nodes.contains_key(&node.id));
    // The Raft group still counts a removed node with this id.
    if is_new && raft.view().role(node.id).is_some() {
        return None;
    }
    let by = Actor::Node(raft.view().node);
    let change = Change::AdmitNode {
        node,
        token: Some(TOKEN),
    };
    let outcome = raft
        .propose(&Command {
            request: None,
            at: wall_clock(),
            by,
            change,
        })
        .await
        .ok()?;
    outcome.ok()?;
    raft.barrier().await.ok()?;
    Some(member_keys(&raft))
}

/// Asks other nodes until one admits this node.
async fn join(world: &Arc<World>, raft: &Raft, number: u64, key: EndpointId) {
    loop {
        // A returning member is admitted by its own replica. In the product a record on its disk has this effect.
        if raft.read(|state| state.node_of(&key).is_some()) {
            return;
        }
        let others: Vec<u64> = world
            .numbers()
            .into_iter()
            .filter(|other| *other != number)
            .collect();
        let members: Vec<u64> = others
            .into_iter()
            .filter(|other| world.with_host(*other, |host| host.is_member))
            .collect();
        if let Some(peer) = world.rng.pick(&members).copied() {
            let node = record(number, key);
            let asking = world.ask(number, peer, |raft| admit(raft, node));
            match runtime::timeout(HELLO_WAIT * 3, asking).await {
                Ok(Ok(Some(members))) => {
                    add_known_members(world, number, members);
                    world.with_oracle(|oracle| {
                        oracle.tally.joins += 1;
                        oracle.note(&format!("node {number} joined"));
                    });
                    return;
                }
                _ if world.is_planted(Planted::TwoBootstraps) && world.rng.percent(20) => {
                    return create_cluster(world, raft, number, key).await;
                }
                _ => {}
            }
        }
        runtime::sleep(RETRY_WAIT).await;
    }
}

fn add_known_members(world: &World, number: u64, members: Vec<EndpointId>) {
    world.with_host(number, |host| {
        if let Some(running) = &mut host.running {
            running.known_members.extend(members);
        }
    });
}

/// Asks other nodes for the members while no leader is known: the leader may have joined in the meantime.
async fn discover_members(world: Arc<World>, raft: Raft, number: u64) {
    loop {
        runtime::sleep(HELLO_EVERY).await;
        if raft.view().leader.is_some() {
            continue;
        }
        let own = world.with_host(number, |host| host.key);
        let keys = BTreeSet::from_iter(raft.members().into_iter().chain(member_keys(&raft)));
        let peers: Vec<u64> = keys
            .into_iter()
            .filter(|key| *key != own)
            .filter_map(|key| world.number_of(key))
            .collect();
        let Some(peer) = world.rng.pick(&peers).copied() else {
            continue;
        };
        let asking = world.ask(number, peer, |raft| async move {
            // Only members get an answer.
            let is_known = raft.read(|state| state.node_of(&own).is_some());
            is_known.then(|| member_keys(&raft))
        });
        if let Ok(Ok(Some(members))) = runtime::timeout(HELLO_WAIT, asking).await {
            add_known_members(&world, number, members);
        }
    }
}

/// Reports each term that this node leads to the oracle, and a violation when its consensus stops.
async fn watch_terms(world: Arc<World>, raft: Raft, number: u64, key: EndpointId) {
    let mut last = 0;
    loop {
        let view = raft.view();
        if view.is_leader() && view.term != last {
            last = view.term;
            world.with_oracle(|oracle| {
                oracle.note(&format!("node {number} leads in term {last}"));
                oracle.leads(id(number), key, last);
            });
        }
        let _ = runtime::timeout(CHECK_EVERY, raft.group_changed()).await;
        if let Some(reason) = view.stopped {
            world.with_oracle(|oracle| {
                oracle.violation(format!(
                    "the consensus of node {number} has stopped: {reason}"
                ))
            });
            return;
        }
    }
}
