//! Carries out this node's duties for volumes and replicas.
//!
//! [`State::disk_duties`](blixard_core::State::disk_duties) lists them. Each runs as a task until the state no longer
//! lists it, and can be repeated after a crash.
//!
//! ```text
//! mod.rs       runs the duties; creates and releases volumes
//! promote.rs   turns replicas, and entries of the trash, into disks
//! discard.rs   gives dropped replicas and stray folders to the trash; asks other nodes about theirs
//! pull.rs      keeps a replica up to date
//! source.rs    serves the replicas of this node's disks, and reports those that fall behind
//! salvage.rs   saves the disks that a failover has left behind
//! moves/       moves VMs between nodes, by way of a replica
//! files.rs     records and journals of replicas
//! wire.rs      the messages between the two nodes
//! flow.rs      the streams of long answers
//! ```

mod discard;
mod files;
mod flow;
mod moves;
mod promote;
mod pull;
mod salvage;
mod source;
pub mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use blixard_consensus::Raft;
use blixard_core::{
    Actor, Change, Command, CopyAge, DiskDuty, DiskGroup, DiskId, EndpointId, NodeId,
    StorageReport, VmId,
};
use blixard_hypervisor::{BaseDisk, Place, VmDriver, Volume};
use blixard_repository::{Progress, VmStore};
use blixard_runtime::tasks::{self, TaskGuard};
use blixard_runtime::{backoff, clock};
use blixard_transport::{Connection, Handler, Protocol, Transport};
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;
use tokio::sync::{OwnedMutexGuard, Semaphore};

use crate::points::{PointWorker, driver_error};
use blixard_agent::agent::Agent;
use blixard_agent::transfers::Transfers;
use blixard_agent::trash::Trash;
use files::ReplicaFiles;
use flow::Link;
use wire::{PointInfo, Request, Status};

/// Replicas of one node that get a whole disk at a time, and those that get changes. More would only share the same disk
/// and link.
const WHOLE_COPIES_MAX: usize = 2;
const UPDATES_MAX: usize = 8;
/// Minimum time between two looks at the state.
const LOOK_WAIT_MIN: Duration = Duration::from_millis(50);
/// Shortest and longest wait before a duty is repeated.
const RETRY_WAITS: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));

/// Modules that the duties use.
pub struct ReplicaServices {
    pub me: NodeId,
    pub raft: Raft,
    pub transport: Transport,
    pub transfers: Transfers,
    pub agent: Agent,
    pub points: PointWorker,
    pub trash: Trash,
    pub driver: Arc<dyn VmDriver>,
    /// Root folder of the driver.
    pub vms: PathBuf,
}

/// Worker for the volumes and replicas of one node. Clones share their state.
#[derive(Clone)]
pub struct Replicas {
    inner: Arc<Inner>,
}

struct Inner {
    me: NodeId,
    raft: Raft,
    transport: Transport,
    transfers: Transfers,
    agent: Agent,
    points: PointWorker,
    files: ReplicaFiles,
    whole_copies: Semaphore,
    updates: Semaphore,
    locks: Mutex<BTreeMap<DiskId, Weak<tokio::sync::Mutex<()>>>>,
    receivers: Mutex<source::Receivers>,
    /// Groups whose node waits for the next point.
    refreshes: Mutex<BTreeSet<DiskId>>,
    /// Last failure of each duty that is being repeated.
    failures: Mutex<BTreeMap<DiskDuty, String>>,
    sides: moves::Sides,
}

fn ids_of(group: &DiskGroup) -> Vec<DiskId> {
    group.disks.iter().map(|disk| disk.id).collect()
}

impl Replicas {
    pub fn new(services: ReplicaServices) -> Self {
        let ReplicaServices {
            me,
            raft,
            transport,
            transfers,
            agent,
            points,
            trash,
            driver,
            vms,
        } = services;
        let files = ReplicaFiles {
            root: vms,
            driver,
            trash,
            recovery: Mutex::default(),
            promised_bytes: Default::default(),
        };
        let whole_copies = Semaphore::new(WHOLE_COPIES_MAX);
        let updates = Semaphore::new(UPDATES_MAX);
        let (locks, receivers, refreshes, failures, sides) = Default::default();
        let inner = Inner {
            me,
            raft,
            transport,
            transfers,
            agent,
            points,
            files,
            whole_copies,
            updates,
            locks,
            receivers,
            refreshes,
            failures,
            sides,
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    pub fn handler(&self) -> Handler {
        let replicas = self.clone();
        blixard_transport::handler(move |connection| replicas.clone().serve(connection))
    }

    /// Runs the duties of this node. Never returns.
    pub async fn run(self) {
        let replicas = self.clone();
        if let Ok(Err(error)) =
            tasks::blocking(move || replicas.inner.files.remove_partial_journals()).await
        {
            tracing::warn!(%error, "cannot delete the incomplete journals of replicas");
        }
        // An older state may order the deletion of what has become a replica again.
        while self.inner.raft.barrier().await.is_err() {
            tokio::time::sleep(LOOK_WAIT_MIN).await;
        }

        let mut applied = self.inner.raft.watch();
        let mut running = BTreeMap::<DiskDuty, TaskGuard>::new();
        loop {
            applied.notice();
            let duties = self.inner.raft.read(|state| {
                self.forget_receivers(state);
                state.disk_duties(self.inner.me)
            });
            running.retain(|duty, _| duties.contains(duty));
            self.inner
                .failures
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .retain(|duty, _| duties.contains(duty));
            for duty in duties {
                running
                    .entry(duty)
                    .or_insert_with(|| tasks::spawn_tied(self.clone().carry_out(duty)));
            }
            tasks::pause(LOOK_WAIT_MIN, running.len()).await;
            applied.changed().await;
        }
    }

    /// Repeats a duty until it is dropped. The state may list it again before the loop has seen it disappear.
    async fn carry_out(self, duty: DiskDuty) {
        for tries in 1.. {
            let report = match duty {
                DiskDuty::Replicate(group) => return self.replicate(group).await,
                DiskDuty::Watch(group) => return self.watch(group).await,
                DiskDuty::Create(volume) => self.create(volume).await,
                DiskDuty::Release(volume, vm) => self.release(volume, vm).await,
                DiskDuty::Promote(group) => self.try_promotion(group, tries).await,
                DiskDuty::Vacate(id) => self.vacate(id).await.map(|()| None),
                DiskDuty::Delete(disk) => self.delete(disk).await,
                DiskDuty::Salvage(id) => self.salvage(id).await,
                DiskDuty::Collect(id) => self.collect(id).await,
                _ => return,
            };
            match report {
                Ok(Some(report)) => _ = self.report(report).await,
                Ok(None) => {}
                Err(error) => {
                    let failures = &self.inner.failures;
                    let text = error.to_string();
                    if failures
                        .lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .insert(duty, text.clone())
                        != Some(text)
                    {
                        tracing::warn!(?duty, %error, "work on a volume or replica has failed; retrying");
                    }
                }
            }
            match duty {
                DiskDuty::Collect(id) => self.wait_to_collect(id, tries).await,
                _ => tokio::time::sleep(backoff::after(tries, RETRY_WAITS.0, RETRY_WAITS.1)).await,
            }
        }
    }

    /// Returns the failures of the duties that create, release, promote or delete a disk.
    pub fn failures(&self) -> Vec<(DiskDuty, String)> {
        self.inner
            .failures
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
            .into_iter()
            .collect()
    }

    /// Returns true if the cluster has accepted a report.
    async fn report(&self, report: StorageReport) -> bool {
        let node = self.inner.me;
        let at = clock::now();
        let command = Command {
            request: None,
            at,
            by: Actor::Node(node),
            change: Change::ReportStorage { node, report },
        };
        matches!(self.inner.raft.propose(&command).await, Ok(Ok(_)))
    }

    async fn create(&self, id: DiskId) -> io::Result<Option<StorageReport>> {
        let volume = self.inner.raft.read(|state| {
            let volume = state
                .storage
                .volumes
                .get(&id)
                .filter(|volume| !volume.is_made)?;
            Some((
                Volume::new(
                    id.to_string(),
                    volume.serial.as_str(),
                    volume.definition.size.0 << 20,
                ),
                volume.source,
            ))
        });
        let (Some((volume, source)), driver) = (volume, self.inner.files.driver.clone()) else {
            return Ok(None);
        };
        let image = match source {
            Some(image) => Some(
                self.inner
                    .agent
                    .complete_disk(image)
                    .await
                    .map_err(io::Error::other)?,
            ),
            None => None,
        };
        let create = move || {
            image.map_or_else(
                || driver.create_volume(&volume),
                |it| driver.copy_to_volume(&it, &volume),
            )
        };
        self.with_locks(&[id], move || create().map_err(driver_error))
            .await?;
        Ok(Some(StorageReport::VolumeMade(id)))
    }

    async fn release(&self, volume: DiskId, vm: VmId) -> io::Result<Option<StorageReport>> {
        let raft = &self.inner.raft;
        let is_forced = |state: &blixard_core::State| state.operations.is_detach_forced(volume);
        // An older state may have a forced detachment that has expired.
        let is_forced =
            raft.read(is_forced) && raft.barrier().await.is_ok() && raft.read(is_forced);
        let is_released = self
            .inner
            .agent
            .release_volume(vm, volume, is_forced)
            .await
            .map_err(driver_error)?;
        Ok(is_released.then_some(StorageReport::VolumeReleased(volume, vm)))
    }

    /// Takes the locks of the replicas of some disks.
    async fn lock(&self, disks: &[DiskId]) -> Vec<OwnedMutexGuard<()>> {
        let mut sorted = disks.to_vec();
        let mut guards = Vec::new();
        sorted.sort();
        for disk in sorted {
            let lock = {
                let mut locks = self
                    .inner
                    .locks
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner);
                locks.retain(|_, lock| lock.strong_count() > 0);
                let lock = locks.get(&disk).and_then(Weak::upgrade).unwrap_or_default();
                locks.insert(disk, Arc::downgrade(&lock));
                lock
            };
            guards.push(lock.lock_owned().await);
        }
        guards
    }

    /// Runs blocking work that keeps the locks until it ends, even if the caller has given up.
    async fn with_locks<T: Send + 'static>(
        &self,
        disks: &[DiskId],
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let locks = self.lock(disks).await;
        tasks::blocking(move || {
            let _locks = locks;
            work()
        })
        .await?
    }

    /// Returns the image below a disk, or none if the state no longer has the disk. It blocks.
    fn base_of(&self, runtime: &Handle, disk: DiskId) -> io::Result<Option<Option<BaseDisk>>> {
        let exists = |state: &blixard_core::State| {
            state.storage.volumes.contains_key(&disk) || state.vm_with_disk(disk).is_some()
        };
        let base = runtime
            .block_on(self.inner.agent.base_of(disk))
            .map_err(io::Error::other)?;
        Ok(self.inner.raft.read(exists).then_some(base))
    }

    /// Returns the point that this node's replica of a group has.
    async fn own_point(&self, group: &DiskGroup) -> Option<PointInfo> {
        let replicas = self.clone();
        let disks = ids_of(group);
        tasks::blocking(move || replicas.inner.files.point_of(&disks))
            .await
            .ok()?
            .ok()?
    }

    /// Returns the snapshots that this node's replica of a group has, unless they cannot be listed.
    async fn own_snapshots(&self, group: DiskId) -> Option<Vec<blixard_core::PointId>> {
        let store = VmStore::of_snapshots(&self.inner.files.folder(Place::Replicas, group));
        tasks::blocking(move || store.points()).await.ok()?.ok()
    }

    fn link(&self, peer: EndpointId, progress: Progress) -> Link {
        let round_trip = self
            .inner
            .transport
            .round_trips()
            .get(&peer)
            .copied()
            .unwrap_or_default();
        Link {
            runtime: tasks::bulk(),
            limits: self.inner.transfers.limits().clone(),
            peer,
            round_trip,
            progress,
        }
    }

    async fn connect(&self, node: NodeId) -> io::Result<(EndpointId, Connection)> {
        let peer = self
            .inner
            .raft
            .read(|state| state.nodes.get(&node).map(|node| node.endpoint));
        let peer = peer.ok_or_else(|| io::Error::other(format!("node {node} was removed")))?;
        let connection = self.inner.transport.connect(peer, Protocol::Replicas).await;
        Ok((
            peer,
            connection.map_err(|error| {
                io::Error::other(format!("node {node} does not answer: {error}"))
            })?,
        ))
    }

    async fn ask<T: DeserializeOwned>(
        &self,
        node: NodeId,
        request: &Request,
        limit: Duration,
    ) -> io::Result<T> {
        let asked = async {
            wire::ask(&self.connect(node).await?.1, request)
                .await
                .map(|(answer, ..)| answer)
        };
        tokio::time::timeout(limit, asked).await?
    }

    /// Asks a node what it knows of the replicas of a group. Returns none if it does not answer in time.
    pub async fn status_at(&self, node: NodeId, group: DiskId, limit: Duration) -> Option<Status> {
        match node == self.inner.me {
            true => Some(self.status(group).await),
            false => self.ask(node, &Request::Status { group }, limit).await.ok(),
        }
    }

    /// Asks a node for the point of its replica of a VM.
    pub async fn copy_age(&self, node: NodeId, vm: VmId, limit: Duration) -> Option<CopyAge> {
        let status = self.status_at(node, DiskId::of_vm(vm), limit).await?;
        Some(CopyAge::new(status.point?.at, status.age_ms?))
    }
}
