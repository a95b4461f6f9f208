//! All parts of a run: hosts, the processes on them, the network and the oracle.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use blixard_consensus::{Incoming, Link, Outgoing};
use blixard_core::{Command, EndpointId, ImageId, LocalVm, LocalVmState, NodeId, UnixMs, VmId};
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;

use super::disk::Disk;
use super::executor;
use super::fleet::Fleet;
use super::member::Raft;
use super::network::Network;
use super::oracle::Oracle;
use super::planted::Planted;
use super::process::{Hardware, Process, RIGHT_PPM};
use super::rng::SeededRng;

/// Largest error of a clock's rate, in parts per million. That is far worse than any quartz, as under a bad hypervisor.
/// In the scenario with protected VMs, most hosts get twice this error, to test the margins of leases.
const SKEW_PPM: u64 = 50_000;
/// Largest error of a wall clock, in milliseconds, as on a host without a time service.
const WALL_ERROR_MS: u64 = 600_000;
/// Longest time until dialling an unresponsive peer fails, in milliseconds.
const DIAL_MS_MAX: u64 = 2_000;

/// A running process.
#[derive(Clone)]
pub(crate) struct Running {
    pub(crate) process: Arc<Process>,
    /// `None` until its stores are open.
    pub(crate) raft: Option<Raft>,
    /// Members that other nodes named, before this node's own replica shows them.
    pub(crate) known_members: BTreeSet<EndpointId>,
}

/// Guests and images on a host. They exist independently of the node's process.
#[derive(Default)]
pub(crate) struct Guests {
    pub(crate) vms: BTreeMap<VmId, LocalVm>,
    pub(crate) images: BTreeSet<ImageId>,
}

impl Guests {
    /// Adds a copy of an image to the host.
    pub(crate) fn hold(&mut self, image: ImageId) {
        self.images.insert(image);
    }
}

/// Returns the state of a guest that has ended.
pub(crate) fn exited(reason: &str, requested: bool, at: UnixMs) -> LocalVmState {
    LocalVmState::Exited {
        clean: requested,
        requested,
        reason: reason.into(),
        at,
        ran_ms: 60_000,
    }
}

/// A host and everything on it.
pub(crate) struct Host {
    pub(crate) hardware: Arc<Hardware>,
    /// Key of the node that is set up there. It changes when the host is set up again.
    pub(crate) key: EndpointId,
    /// Number of times that the host was set up again. It is a part of `key`.
    pub(crate) setups: u8,
    pub(crate) running: Option<Running>,
    /// True when the cluster has admitted its node, which then rejoins when it starts.
    pub(crate) is_member: bool,
    pub(crate) guests: Guests,
}

/// Additions to each node in the scenario with protected VMs. Tasks of the node's process call them, with its number.
#[derive(Clone, Copy)]
pub(crate) struct FailoverHooks {
    pub(crate) start_tasks: fn(&Arc<World>, &Raft, u64),
    pub(crate) on_append: fn(&Arc<World>, u64, Command),
}

pub(crate) struct World {
    pub(crate) planted: Option<Planted>,
    /// True if a cluster of these hosts counts as large, so that members pass the log on.
    pub(crate) has_feed: bool,
    pub(crate) rng: SeededRng,
    pub(crate) network: Arc<Network>,
    hosts: Mutex<BTreeMap<u64, Host>>,
    oracle: Mutex<Oracle>,
    faults_ended: Mutex<bool>,
    pub(crate) failover: Option<FailoverHooks>,
    fleet: Mutex<Fleet>,
}

/// Derives the key of a node.
fn key(number: u64, setups: u8) -> EndpointId {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&number.to_be_bytes());
    bytes[8] = setups;
    EndpointId(bytes)
}

impl World {
    /// Creates the hosts, on which nothing runs yet.
    pub(crate) fn new(
        seed: u64,
        hosts: u64,
        planted: Option<Planted>,
        failover: Option<FailoverHooks>,
    ) -> Arc<Self> {
        let rng = SeededRng::new(seed);
        let network = Network::new(rng.between(0, u64::MAX - 1));
        let host = |number: u64| {
            let rate_ppm = rng.between(RIGHT_PPM - SKEW_PPM, RIGHT_PPM + SKEW_PPM);
            let is_extreme = failover.is_some() && rng.percent(80);
            let extreme_ppm = if rate_ppm < RIGHT_PPM {
                RIGHT_PPM - 2 * SKEW_PPM
            } else {
                RIGHT_PPM + 2 * SKEW_PPM
            };
            let rate_ppm = if is_extreme { extreme_ppm } else { rate_ppm };
            let ahead_ms = rng.between(0, WALL_ERROR_MS);
            let disk = Disk::new(
                rng.between(0, u64::MAX - 1),
                planted == Some(Planted::NoFsync),
            );
            let hardware = Arc::new(Hardware {
                number,
                rate_ppm,
                ahead_ms,
                disk,
                feed_bug: planted.and_then(Planted::in_feed),
            });
            let guests = Guests::default();
            (
                number,
                Host {
                    hardware,
                    key: key(number, 0),
                    setups: 0,
                    running: None,
                    is_member: false,
                    guests,
                },
            )
        };
        let hosts = (1..=hosts).map(host).collect();
        Arc::new(Self {
            planted,
            has_feed: planted.map_or(seed.is_multiple_of(2), |bug| bug.in_feed().is_some()),
            rng,
            network,
            hosts: Mutex::new(hosts),
            oracle: Mutex::default(),
            faults_ended: Mutex::default(),
            failover,
            fleet: Mutex::default(),
        })
    }

    pub(crate) fn is_planted(&self, bug: Planted) -> bool {
        self.planted == Some(bug)
    }

    /// Calls `work` with the oracle, which stays locked meanwhile: `work` must not wait for anything.
    pub(crate) fn with_oracle<T>(&self, work: impl FnOnce(&mut Oracle) -> T) -> T {
        work(&mut self.oracle.lock())
    }

    pub(crate) fn with_fleet<T>(&self, work: impl FnOnce(&mut Fleet) -> T) -> T {
        work(&mut self.fleet.lock())
    }

    pub(crate) fn with_host<T>(&self, number: u64, work: impl FnOnce(&mut Host) -> T) -> T {
        work(
            self.hosts
                .lock()
                .get_mut(&number)
                .expect("hosts are numbered from 1"),
        )
    }

    pub(crate) fn numbers(&self) -> Vec<u64> {
        self.hosts.lock().keys().copied().collect()
    }

    /// Ends the injection of faults.
    pub(crate) fn end_faults(&self) {
        *self.faults_ended.lock() = true;
    }

    pub(crate) fn faults_ended(&self) -> bool {
        *self.faults_ended.lock()
    }

    /// Returns the process on a host, or `None` while its stores are not open.
    pub(crate) fn raft_of(&self, number: u64) -> Option<(Raft, Arc<Process>)> {
        self.with_host(number, |host| {
            let running = host.running.as_ref()?;
            Some((running.raft.clone()?, running.process.clone()))
        })
    }

    pub(crate) fn number_of(&self, key: EndpointId) -> Option<u64> {
        self.hosts
            .lock()
            .iter()
            .find(|(_, host)| host.key == key)
            .map(|(number, _)| *number)
    }

    /// Sends a request to a node over the network. There is no answer when a packet is lost or the process dies
    /// meanwhile.
    pub(crate) async fn ask<T, Fut>(
        &self,
        from: u64,
        to: u64,
        question: impl FnOnce(Raft) -> Fut,
    ) -> Result<T, NoAnswer>
    where
        T: Send + 'static,
        Fut: Future<Output = T> + Send + 'static,
    {
        if !self.network.deliver(from, to).await {
            return Err(NoAnswer::NotSent);
        }
        let (raft, process) = self.raft_of(to).ok_or(NoAnswer::NotSent)?;
        let answer = process
            .spawn(question(raft))
            .await
            .map_err(|_| NoAnswer::Lost)?;
        if self.network.deliver(to, from).await {
            Ok(answer)
        } else {
            Err(NoAnswer::Lost)
        }
    }

    /// Returns whether a node accepts a connection from this key. As in the product's access list, it accepts the
    /// members in its replica, the members of the Raft group, and those that other nodes named.
    fn admits(&self, number: u64, key: EndpointId) -> bool {
        if self.is_planted(Planted::RemovedNodeLetIn) {
            return true;
        }
        let Some((raft, _)) = self.raft_of(number) else {
            return false;
        };
        let is_named = self.with_host(number, |host| {
            host.running
                .as_ref()
                .is_some_and(|running| running.known_members.contains(&key))
        });
        let is_removed = raft.read(|state| state.removed.contains(&key));
        raft.read(|state| state.node_of(&key).is_some())
            || raft.members().contains(&key)
            || (is_named && !is_removed)
    }
}

/// Reason why a request has no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NoAnswer {
    /// The request did not arrive.
    NotSent,
    /// The node may have acted on the request.
    Lost,
}

/// A node's connection to its peers.
pub(crate) struct SimLink {
    pub(crate) world: Weak<World>,
    pub(crate) process: Weak<Process>,
    pub(crate) key: EndpointId,
}

impl Link for SimLink {
    fn id(&self) -> EndpointId {
        self.key
    }

    /// All hosts are equally near, so no round trip times are needed.
    fn round_trips(&self) -> BTreeMap<EndpointId, Duration> {
        BTreeMap::new()
    }

    fn incarnation(&self) -> u64 {
        0
    }

    fn open(&self, peer: EndpointId, kind: u8) -> BoxFuture<'_, io::Result<(Outgoing, Incoming)>> {
        let world = self.world.upgrade();
        let process = self.process.upgrade();
        let opening = async move {
            let (Some(world), Some(process)) = (world, process) else {
                return Err(io::ErrorKind::NotConnected.into());
            };
            let own = process.hardware.number;
            let unreachable = async |world: &World| {
                executor::sleep(world.rng.millis(50, DIAL_MS_MAX)).await;
                Err(io::ErrorKind::TimedOut.into())
            };
            let Some(number) = world.number_of(peer) else {
                return unreachable(&world).await;
            };
            if !world.network.deliver(own, number).await
                || !world.network.deliver(number, own).await
            {
                return unreachable(&world).await;
            }
            let Some((raft, there)) = world
                .raft_of(number)
                .filter(|(_, there)| !there.is_paused())
            else {
                return unreachable(&world).await;
            };
            if !world.admits(number, self.key) {
                return Err(io::Error::new(
                    io::ErrorKind::PermissionDenied,
                    "not a member of this cluster",
                ));
            }
            let [(mut send, receive), (answer, request)] = world.network.stream(&process, &there);
            send.write_u8(kind).await?;
            let key = self.key;
            drop(there.spawn(async move {
                raft.serve_stream_of(key, Box::new(answer), Box::new(request))
                    .await
            }));
            Ok((Box::new(send) as Outgoing, Box::new(receive) as Incoming))
        };
        opening.boxed()
    }
}

/// Waits for an answer for at most `time`; without one, the answer counts as lost.
pub(crate) async fn within<T>(
    time: Duration,
    answer: impl Future<Output = Result<T, NoAnswer>> + Send,
) -> Result<T, NoAnswer> {
    executor::timeout(time, answer)
        .await
        .unwrap_or(Err(NoAnswer::Lost))
}

/// Converts a node's number to the product's type.
pub(crate) fn id(number: u64) -> NodeId {
    NodeId(number)
}
