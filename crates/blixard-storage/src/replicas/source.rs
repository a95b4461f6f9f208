//! Serves the replicas of this node's VMs and volumes, and reports those that fall behind.
//!
//! Only a node that the state names for a replica gets data. What this node knows of a replica is in memory, and the
//! replica's next confirmation restores it.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use blixard_api::ReplicaView;
use blixard_core::{
    BlobHash, DiskGroup, DiskId, EndpointId, NodeId, PointLogin, State, StorageReport, UnixMs, VmId,
};
use blixard_hypervisor::{Launch, Piece, Place, StoredDisk, Tracking};
use blixard_repository::{Object, Progress, VmStore, stream};
use blixard_runtime::{clock, tasks};
use blixard_transport::{Connection, RecvStream, SendStream};
use tokio::task::JoinSet;

use super::flow::{Channels, Outgoing};
use super::wire::{self, ChunkHash, Held, News, PointInfo, Request, Status};
use super::{Inner, Replicas, ids_of};
use crate::points::{
    SCRATCH_RESERVE_BYTES, check_space, driver_error, random_id, receivers_of, replica_receiver,
};
use blixard_agent::login_authority;

/// Time limit for receiving a request, which may have the hashes of a large disk.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);
/// Interval at which the ages of a group's replicas are checked.
const WATCH_EVERY: Duration = Duration::from_secs(2);
/// Interval at which a replica is asked for a last point.
const REFRESH_EVERY: Duration = Duration::from_millis(500);
/// A replica has fallen behind when it is older than twice the RPO and this time, which covers a restart of a node.
const BEHIND_MARGIN_MS: u64 = 10_000;

/// What this node knows of a replica.
pub(super) struct Receiver {
    news: News,
    /// Last time at which the replica lacked nothing, if it has a point.
    current_at: Option<UnixMs>,
    /// Last time at which the first copy made progress, or at which this node began to wait for the replica.
    heard_at: UnixMs,
    progress: Option<Progress>,
    /// Held while a point for it is read.
    turn: Arc<tokio::sync::Mutex<()>>,
}

pub(super) type Receivers = BTreeMap<(DiskId, NodeId), Receiver>;

impl Receiver {
    fn new() -> Self {
        Self {
            news: News::default(),
            current_at: None,
            heard_at: clock::now(),
            progress: None,
            turn: Arc::default(),
        }
    }

    /// Returns the time for which the replica has lacked writes, if its point is known.
    fn age_ms(&mut self, version: Option<BlobHash>) -> Option<u64> {
        let point = self.news.point?;
        let now = clock::now();
        let current_at = if point.is_current(version) {
            now
        } else {
            point.at.max(self.current_at.unwrap_or(point.at))
        };
        self.current_at = Some(current_at);
        Some(now.since_ms(current_at))
    }
}

/// A point that may be read.
struct Planned {
    group: DiskGroup,
    launch: Option<Launch>,
    info: PointInfo,
    tracking: Tracking,
    /// Hashes of the chunks that the replica has, by the serial number of the disk.
    hashes: BTreeMap<Option<String>, BTreeMap<u64, ChunkHash>>,
}

fn login_of(state: &State, group: &DiskGroup) -> Option<PointLogin> {
    login_authority::for_point(state, state.vms.get(&group.vm()?)?)
}

impl Replicas {
    fn receivers(&self) -> MutexGuard<'_, Receivers> {
        self.inner
            .receivers
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn with_receiver<T>(
        &self,
        group: DiskId,
        node: NodeId,
        act: impl FnOnce(&mut Receiver) -> T,
    ) -> T {
        act(self
            .receivers()
            .entry((group, node))
            .or_insert_with(Receiver::new))
    }

    /// Forgets the replicas that the state no longer has.
    pub(super) fn forget_receivers(&self, state: &State) {
        let is_replica = |id: &DiskId, node: &NodeId| self.group_for(state, *id, *node).is_ok();
        self.receivers().retain(|(id, node), receiver| {
            is_replica(id, node) || Arc::strong_count(&receiver.turn) > 1
        });
    }

    pub(super) async fn serve(self, connection: Connection) {
        let peer = EndpointId(*connection.remote_id().as_bytes());
        let mut requests = JoinSet::new();
        let channels = Channels::default();
        while let Ok((send, recv)) = connection.accept_bi().await {
            while requests.try_join_next().is_some() {}
            let replicas = self.clone();
            let channels = channels.clone();
            requests.spawn(async move {
                if let Err(error) = replicas.answer(peer, send, recv, channels).await {
                    tracing::debug!(peer = %peer.short(), %error, "a request for a replica has failed");
                }
            });
        }
    }

    async fn answer(
        &self,
        peer: EndpointId,
        mut send: SendStream,
        mut recv: RecvStream,
        channels: Channels,
    ) -> io::Result<()> {
        let request = tokio::time::timeout(REQUEST_TIMEOUT, wire::receive(&mut recv)).await??;
        let node = self
            .inner
            .raft
            .read(|state| state.node_of(&peer).map(|node| node.id));
        let node = node.ok_or_else(|| io::Error::other("the peer is not a member"))?;
        let own_group = |id| {
            self.inner
                .raft
                .read(|state| self.group_for(state, id, node))
        };

        let answer = match request {
            Request::Status { group } => wire::answer(Ok(self.status(group).await)),
            Request::Confirm { group, news } => wire::answer(
                own_group(group)
                    .map(|_| self.note(group, node, news))
                    .as_ref(),
            ),
            Request::Refresh { group } => {
                self.note_refresh(group, node);
                wire::answer(Ok(()))
            }
            Request::Channel { of, number } => {
                channels.offer(of, number, send);
                return Ok(());
            }
            Request::Hardware { vm } => wire::answer(self.own_hardware(vm).await.as_ref()),
            Request::Arrival { vm } => wire::answer(Ok(self.own_progress(vm))),
            Request::Guest { vm, id } => {
                wire::answer(self.describe_for(vm, id, node).await.as_ref())
            }
            Request::Memory { vm, id, guest } => {
                return self
                    .send_memory((vm, id, *guest), (node, peer), (send, recv, channels))
                    .await;
            }
            Request::Departure { vm, id } => {
                wire::answer(self.departure(vm, id, node).await.as_ref())
            }
            Request::Complete { vm, id } => {
                wire::answer(self.complete(vm, id, node).await.as_ref())
            }
            Request::Trash {} => wire::answer(self.trash_at(self.inner.me).await.as_ref()),
            Request::ChooseEntry { entry } => {
                wire::answer(self.choose_at(self.inner.me, entry).await.as_ref())
            }
            Request::EmptyTrash { items } => {
                wire::answer(self.empty_at(self.inner.me, items).await.as_ref())
            }
            Request::Copies {} => wire::answer(self.copies_at(self.inner.me).await.as_ref()),
            Request::Objects { vm, objects } => match self.folder_for(vm, node) {
                Ok(folder) => {
                    return self
                        .send_objects(&folder, objects, peer, (send, recv, channels))
                        .await;
                }
                Err(error) => wire::answer::<()>(Err(&error)),
            },
            Request::Point { group, disks, held } => match own_group(group) {
                Ok(_) => {
                    return self
                        .send_point(group, node, (disks, held), peer, (send, recv, channels))
                        .await;
                }
                Err(error) => wire::answer::<()>(Err(&error)),
            },
        };
        send.write_all(&answer?).await.map_err(wire::lost)
    }

    /// Returns a group of this node, if the other node has to keep a replica of all its disks.
    fn group_for(&self, state: &State, id: DiskId, node: NodeId) -> io::Result<DiskGroup> {
        let has_all = |group: &DiskGroup| {
            group
                .disks
                .iter()
                .all(|it| state.replica(it.id, node).is_some_and(|it| it.is_wanted()))
        };
        let group = state
            .disk_group(id)
            .filter(|group| group.node == Some(self.inner.me) && has_all(group));
        group.ok_or_else(|| {
            io::Error::other(format!(
                "node {} does not know of this replica yet",
                self.inner.me
            ))
        })
    }

    /// Returns the folder with the snapshots of a VM, for one of its replicas, or for its node after a failover from here.
    fn folder_for(&self, vm: VmId, node: NodeId) -> io::Result<PathBuf> {
        let Inner {
            raft, me, files, ..
        } = &*self.inner;
        let id = DiskId::of_vm(vm);
        raft.read(|state| {
            let has_vm = state
                .vms
                .get(&vm)
                .and_then(|vm| vm.placement)
                .is_some_and(|at| at.node == node);
            if has_vm && !state.uncollected_snapshots(vm, *me).is_empty() {
                // The folder of a VM whose last writes could not be saved has not become a replica.
                let own = files.root.join(vm.to_string());
                let is_left = state.replica(id, *me).is_none_or(|it| !it.is_whole());
                return Ok(if is_left && own.exists() {
                    own
                } else {
                    files.folder(Place::Replicas, id)
                });
            }
            self.group_for(state, id, node)
                .map(|_| files.root.join(vm.to_string()))
        })
    }

    /// Waits until the whole replicas of a VM on nodes that answer have a point from after this call.
    pub async fn refresh(&self, vm: VmId) {
        let group = DiskId::of_vm(vm);
        let asked_at = clock::now();
        let nodes = self
            .inner
            .raft
            .read(|state| state.vms.get(&vm).map(|vm| state.whole_replicas(vm)));
        let wait_for = async |node| {
            let is_new = || {
                self.with_receiver(group, node, |it| {
                    it.news.point.is_some_and(|point| point.at > asked_at)
                })
            };
            while !is_new()
                && self
                    .ask::<()>(node, &Request::Refresh { group }, WATCH_EVERY)
                    .await
                    .is_ok()
            {
                tokio::time::sleep(REFRESH_EVERY).await;
            }
        };
        futures::future::join_all(nodes.into_iter().flatten().map(wait_for)).await;
    }

    fn note(&self, group: DiskId, node: NodeId, news: News) {
        self.with_receiver(group, node, |receiver| {
            if !news.has_failed {
                receiver.heard_at = clock::now();
            }
            receiver.news = news;
        });
    }

    async fn send_objects(
        &self,
        folder: &Path,
        objects: Vec<Object>,
        peer: EndpointId,
        (mut send, recv, channels): (SendStream, RecvStream, Channels),
    ) -> io::Result<()> {
        send.write_all(&wire::answer(Ok(()))?)
            .await
            .map_err(wire::lost)?;
        let store = VmStore::of_snapshots(folder);
        let mut outgoing = Outgoing::new(
            self.link(peer, Progress::new(|| Ok(()))),
            send,
            recv,
            channels,
        );
        tasks::blocking(move || {
            for object in objects {
                let stored = store.stored(object);
                outgoing.write_all(&wire::answer(stored.as_ref().map(drop))?)?;
                outgoing.write_all(&wire::counted(&stored?))?;
            }
            outgoing.flush()
        })
        .await?
    }

    async fn send_point(
        &self,
        id: DiskId,
        node: NodeId,
        (disks, held): (Vec<DiskId>, BTreeMap<DiskId, Held>),
        peer: EndpointId,
        (mut send, recv, channels): (SendStream, RecvStream, Channels),
    ) -> io::Result<()> {
        let turn = self
            .with_receiver(id, node, |receiver| receiver.turn.clone())
            .lock_owned()
            .await;
        let planned = self.plan_point(id, node, &disks, held).await;
        send.write_all(&wire::answer(planned.as_ref().map(|planned| planned.info))?)
            .await
            .map_err(wire::lost)?;

        let planned = planned?;
        let replicas = self.clone();
        let progress = self.interruption(&planned);
        self.with_receiver(id, node, |receiver| {
            receiver.progress = Some(progress.clone())
        });
        let mut outgoing = Outgoing::new(self.link(peer, progress.clone()), send, recv, channels);
        tasks::blocking(move || {
            let _turn = turn;
            let read = replicas.read_point(&planned, &progress, &mut outgoing);
            replicas.with_receiver(id, node, |receiver| receiver.progress = None);
            // After a frame that was sent in part, the last frame could be taken for content.
            let is_cut = read.as_ref().is_err_and(|(_, is_cut)| *is_cut);
            let read = read.map_err(|(error, _)| error);
            if is_cut {
                read
            } else {
                outgoing
                    .write_all(&stream::encode_end(&read))
                    .and_then(|()| outgoing.flush())
            }
        })
        .await?
    }

    async fn plan_point(
        &self,
        id: DiskId,
        node: NodeId,
        disks: &[DiskId],
        mut held: BTreeMap<DiskId, Held>,
    ) -> io::Result<Planned> {
        let mark = random_id()?;
        let (group, info, receivers) = self.inner.raft.read(|state| {
            let group = self.group_for(state, id, node)?;
            state.check_source(&group).map_err(io::Error::other)?;
            if ids_of(&group) != disks {
                return Err(io::Error::other(format!(
                    "the disks of {} are being changed",
                    group.name
                )));
            }
            let version = state.version_at_rest(&group);
            let login = login_of(state, &group);
            Ok((
                group,
                PointInfo {
                    mark,
                    at: clock::now(),
                    version,
                    login,
                    asked_at: None,
                },
                receivers_of(state, id),
            ))
        })?;
        let mut launch = match group.vm() {
            Some(vm) => Some(
                self.inner
                    .agent
                    .describe_disks(vm)
                    .await
                    .map_err(io::Error::other)?,
            ),
            None => None,
        };
        if let Some(launch) = &mut launch {
            launch.disks.retain(|_| disks.contains(&id));
            launch
                .volumes
                .retain(|volume| disks.iter().any(|disk| disk.to_string() == volume.id));
        }

        let mut tracking = Tracking::new(replica_receiver(node), mark.to_string());
        let mut hashes = BTreeMap::new();
        tracking.is_replica = true;
        tracking.receivers = receivers;
        for disk in &group.disks {
            let serial = disk.serial.as_ref().map(ToString::to_string);
            let held = held.remove(&disk.id).unwrap_or_default();
            let own: BTreeMap<u64, ChunkHash> = held.hashes.into_iter().flatten().collect();
            tracking
                .since
                .extend(held.mark.map(|mark| (serial.clone(), mark.to_string())));
            tracking
                .extra_chunks
                .insert(serial.clone(), own.keys().copied().collect());
            hashes.insert(serial, own);
        }
        Ok(Planned {
            group,
            launch,
            info,
            tracking,
            hashes,
        })
    }

    /// Returns the progress of a point. It ends the point when other work needs disks that no guest has open.
    fn interruption(&self, planned: &Planned) -> Progress {
        let replicas = self.clone();
        let group = planned.group.clone();
        let version = planned.info.version;
        Progress::new(move || {
            let inner = &replicas.inner;
            let has_changed = || {
                inner
                    .raft
                    .read(|state| state.version_at_rest(&state.disk_group(group.id)?))
                    != version
            };
            let is_wanted = |vm| {
                inner.agent.needs_disk(vm) || version.is_some() && inner.points.is_disk_wanted(vm)
            };
            // A volume that a VM of this node gets is no longer a group.
            if group.vm().is_some_and(is_wanted) || version.is_some() && has_changed() {
                return Err(io::Error::other("other work needs the disks"));
            }
            check_space(inner.me, &inner.files.root, SCRATCH_RESERVE_BYTES)
        })
    }

    /// Sends the frames of a point. An error comes with true if it has cut a frame off.
    fn read_point(
        &self,
        planned: &Planned,
        progress: &Progress,
        outgoing: &mut Outgoing,
    ) -> Result<(), (io::Error, bool)> {
        let Planned {
            group,
            launch,
            info,
            tracking,
            hashes,
        } = planned;
        let mut known = None;
        let mut is_cut = false;
        let mut sink = |piece: Piece| {
            progress.count(&piece)?;
            let is_known = |chunk: &u64, content: &[u8]| {
                known
                    .and_then(|known: &BTreeMap<_, _>| known.get(chunk))
                    .is_some_and(|hash| *hash == wire::hash_of(content))
            };
            let piece = match &piece {
                Piece::Data(chunk, content) if is_known(chunk, content) => {
                    Piece::Part(0, Vec::new())
                }
                Piece::Zeros(chunk) if is_known(chunk, &[]) => Piece::Part(0, Vec::new()),
                Piece::Disk { volume, .. } => {
                    known = hashes.get(volume);
                    piece
                }
                _ => piece,
            };
            outgoing
                .write_all(&stream::encode(&piece)?)
                .inspect_err(|_| is_cut = true)
        };

        let driver = &self.inner.files.driver;
        let read = match (launch, &group.disks[..]) {
            (Some(launch), _) => driver
                .read_point(launch, Some(tracking), &mut sink)
                .map(drop),
            (None, disks) => disks.iter().try_for_each(|disk| {
                let serial = disk.serial.as_ref().map(ToString::to_string);
                let stored = StoredDisk::new(
                    Place::Volumes,
                    disk.id.to_string(),
                    serial,
                    disk.size.0 << 20,
                );
                driver.read_stored(&stored, Some(tracking), &mut sink)
            }),
        };
        read.map_err(|error| (driver_error(error), is_cut))?;

        // A rotation changes the state before it removes an authority from the guest.
        let trusted = |login: Option<PointLogin>| login.map(|login| login.trusted);
        if trusted(self.inner.raft.read(|state| login_of(state, group))) != trusted(info.login) {
            return Err((
                io::Error::other("the guest's logins were rotated meanwhile"),
                false,
            ));
        }
        Ok(())
    }

    /// Returns what this node knows of the replicas of a group.
    pub(super) async fn status(&self, id: DiskId) -> Status {
        let found = self.inner.raft.read(|state| {
            let group = state.disk_group(id)?;
            let needed = state.group_for_failover(id)?;
            Some((
                state.version_at_rest(&group),
                state.replicas_of(&group),
                group,
                needed,
            ))
        });
        let Some((version, replicas, group, needed)) = found else {
            return Status::default();
        };
        if group.node != Some(self.inner.me) {
            let point = self.own_point(&needed).await;
            let age_ms = point.map(|it| clock::now().since_ms(it.asked_at.unwrap_or(it.at)));
            return Status {
                point,
                age_ms,
                replicas: Vec::new(),
                snapshots: self.own_snapshots(id).await,
            };
        }

        let mut views = Vec::new();
        for (node, state) in replicas {
            let mut view = ReplicaView::new(node, state);
            let (point, snapshots) = self.with_receiver(id, node, |receiver| {
                view.age_ms = receiver.age_ms(version);
                view.delay = receiver.news.delay.clone();
                (view.bytes_done, view.bytes_total) =
                    receiver.progress.as_ref().map_or((0, 0), Progress::bytes);
                (receiver.news.point, receiver.news.snapshots.clone())
            });
            view.lacking_snapshots = self
                .inner
                .raft
                .read(|state| state.snapshots_lacked(&group, snapshots.as_deref()).len());
            view.bytes_at_risk = match point {
                Some(point) if point.is_current(version) => Some(0),
                Some(point) => {
                    let driver = self.inner.files.driver.clone();
                    let receiver = replica_receiver(node);
                    let count = move || {
                        driver.changed_bytes(&id.to_string(), &receiver, &point.mark.to_string())
                    };
                    tasks::blocking(count).await.ok().flatten()
                }
                None => None,
            };
            views.push(view);
        }
        Status {
            replicas: views,
            ..Status::default()
        }
    }

    /// Reports the replicas of an own group that fall behind, and those that catch up. Never returns.
    pub(super) async fn watch(&self, id: DiskId) {
        let started = clock::now();
        loop {
            tokio::time::sleep(WATCH_EVERY).await;
            let found = self.inner.raft.read(|state| {
                let group = state.disk_group(id)?;
                Some((
                    state.version_at_rest(&group),
                    state.replicas_of(&group),
                    group.rpo.ms(),
                ))
            });
            let Some((version, replicas, rpo_ms)) = found else {
                continue;
            };

            for (replica, state) in replicas {
                let (age_ms, is_heard) = self.with_receiver(id, replica, |receiver| {
                    let silent_ms = clock::now().since_ms(receiver.heard_at);
                    let is_heard = receiver.news.point.is_some()
                        || !state.is_whole() && receiver.progress.is_some();
                    (receiver.age_ms(version).unwrap_or(silent_ms), is_heard)
                });
                let limit_ms = 2 * rpo_ms + BEHIND_MARGIN_MS;
                let is_behind = match state.is_behind() {
                    true => !is_heard || age_ms > rpo_ms,
                    false => age_ms.min(clock::now().since_ms(started)) > limit_ms,
                };
                if is_behind != state.is_behind() {
                    self.report(StorageReport::Lag {
                        group: id,
                        replica,
                        is_behind,
                    })
                    .await;
                }
            }
        }
    }
}
