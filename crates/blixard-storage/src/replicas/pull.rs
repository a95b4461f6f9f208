//! Keeps the replica of a group up to date: asks the group's node for a point twice within the RPO, and copies the VM's
//! snapshots in between.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use blixard_core::{BlobHash, DiskGroup, DiskId, NodeId, PointId, State, StorageReport, VmId};
use blixard_hypervisor::{Piece, Place, StoredDisk};
use blixard_repository::{Object, Progress, VmStore, stream};
use blixard_runtime::{backoff, clock, tasks};
use blixard_transport::Connection;
use tokio_util::sync::CancellationToken;

use super::files::{JournalHead, content_until_next_disk};
use super::flow::{Incoming, Link};
use super::wire::{self, ChunkHash, Held, News, PointInfo, Request};
use super::{Replicas, ids_of};
use crate::points::{RESERVE_BYTES, check_space, driver_error, random_id};

/// Interval at which a waiting or working replica looks for changes of its group.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Interval at which a replica that works on one point for long tells the group's node that it is alive.
const HEARTBEAT_EVERY: Duration = Duration::from_secs(5);
/// Wait after each MiB of a whole copy while the node fetches an urgent image. A longer one could end the point.
const YIELD_FOR: Duration = Duration::from_secs(1);
/// Kind of the error with which the copy of a snapshot makes way for the next point.
const TIME_IS_OVER: io::ErrorKind = io::ErrorKind::WouldBlock;
/// Shortest and longest wait after a failure.
const RETRY_WAITS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(15));

/// What the state says about the group of a replica. A change ends the wait for the next point.
#[derive(Clone, PartialEq)]
pub(super) struct Wanted {
    pub(super) group: DiskGroup,
    source: NodeId,
    pub(super) version: Option<BlobHash>,
    snapshots: Vec<PointId>,
    /// Snapshots that only this node has so far.
    uncollected: Vec<PointId>,
    pub(super) is_listed_as_whole: bool,
}

impl Wanted {
    /// Returns none while no node can give the replica a point.
    pub(super) fn of(state: &State, id: DiskId, me: NodeId) -> Option<Self> {
        let group = state
            .disk_group(id)
            .filter(|group| state.promotion_of(group).is_none())?;
        let has_all = group
            .disks
            .iter()
            .all(|disk| state.replica(disk.id, me).is_some_and(|it| it.is_wanted()));
        let source = group.node.filter(|node| *node != me && has_all)?;
        let snapshots = group
            .vm()
            .iter()
            .flat_map(|vm| &state.points_of(*vm).snapshots)
            .map(|it| it.point.id)
            .collect();
        let uncollected = group
            .vm()
            .map(|vm| state.uncollected_snapshots(vm, me))
            .unwrap_or_default();
        let is_listed_as_whole = state.replicas_of(&group).get(&me)?.is_whole();
        Some(Self {
            version: state.version_at_rest(&group),
            group,
            source,
            snapshots,
            uncollected,
            is_listed_as_whole,
        })
    }

    fn period(&self) -> Duration {
        Duration::from_millis(self.group.rpo.ms() / 2)
    }
}

impl Replicas {
    /// Never returns.
    pub(super) async fn replicate(&self, id: DiskId) {
        let wanted = || {
            self.inner
                .raft
                .read(|state| Wanted::of(state, id, self.inner.me))
        };
        let mut failures = 0;
        loop {
            let Some(now) = wanted() else {
                tokio::time::sleep(LOOK_EVERY).await;
                continue;
            };

            let started = Instant::now();
            let delay = Mutex::new(None);
            let superseded = async {
                let mut told_at = started;
                while wanted().is_some_and(|it| {
                    it.source == now.source && ids_of(&it.group) == ids_of(&now.group)
                }) {
                    if told_at.elapsed() >= HEARTBEAT_EVERY {
                        let delay = delay
                            .lock()
                            .unwrap_or_else(PoisonError::into_inner)
                            .map(str::to_owned);
                        self.confirm(&now, delay, false).await;
                        told_at = Instant::now();
                    }
                    tokio::time::sleep(LOOK_EVERY).await;
                }
            };
            let show = |text| *delay.lock().unwrap_or_else(PoisonError::into_inner) = text;
            let result = tokio::select! {
                result = self.round(&now, started, &show) => result,
                () = superseded => continue,
            };

            let mut next = started + now.period();
            if let Err(error) = &result {
                if failures == 0 {
                    tracing::warn!(of = %now.group.name, node = now.source.0, %error, "cannot update a replica; retrying");
                }
                failures += 1;
                next = Instant::now() + backoff::after(failures, RETRY_WAITS.0, RETRY_WAITS.1);
                self.confirm(&now, Some(error.to_string()), true).await;
                // The report of the first point may have been lost, and no later point may ever come.
                if self.own_point(&now.group).await.is_some() {
                    self.report_whole(&now.group).await;
                }
            } else if std::mem::take(&mut failures) > 0 {
                tracing::info!(of = %now.group.name, "a replica is being updated again");
            }
            let is_same = |it: Wanted| {
                Wanted {
                    is_listed_as_whole: now.is_listed_as_whole,
                    ..it
                } == now
            };
            while Instant::now() < next
                && wanted().is_some_and(is_same)
                && !self.refreshes().remove(&id)
            {
                tokio::time::sleep_until(next.min(Instant::now() + LOOK_EVERY).into()).await;
            }
        }
    }

    fn refreshes(&self) -> MutexGuard<'_, BTreeSet<DiskId>> {
        self.inner
            .refreshes
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Ends the wait for the next point of a group, if its own node asks for that.
    pub(super) fn note_refresh(&self, id: DiskId, node: NodeId) {
        if self
            .inner
            .raft
            .read(|state| Wanted::of(state, id, self.inner.me))
            .is_some_and(|it| it.source == node)
        {
            self.refreshes().insert(id);
        }
    }

    /// Tells the node of a group how its replica is. After a failure, that node counts the replica as older.
    pub(super) async fn confirm(&self, wanted: &Wanted, delay: Option<String>, has_failed: bool) {
        let news = News {
            point: self.own_point(&wanted.group).await,
            delay,
            has_failed,
            snapshots: self.own_snapshots(wanted.group.id).await,
        };
        let _ = self
            .ask::<()>(
                wanted.source,
                &Request::Confirm {
                    group: wanted.group.id,
                    news,
                },
                HEARTBEAT_EVERY,
            )
            .await;
    }

    pub(super) async fn round(
        &self,
        wanted: &Wanted,
        started: Instant,
        show: &(dyn Fn(Option<&'static str>) + Sync),
    ) -> io::Result<()> {
        let group = &wanted.group;
        let mut point = self.own_point(group).await;
        if point.is_none() && wanted.is_listed_as_whole {
            self.report(StorageReport::Copied {
                disks: ids_of(group),
                is_whole: false,
            })
            .await;
        }
        while self.inner.agent.base_of(group.id).await.is_err() {
            show(Some("its node is fetching the VM's image"));
            tokio::time::sleep(LOOK_EVERY).await;
        }

        let mut compares = false;
        while !point.is_some_and(|point| point.is_current(wanted.version)) {
            show(Some("other replicas of its node come first"));
            let permits = if compares || point.is_none() {
                &self.inner.whole_copies
            } else {
                &self.inner.updates
            };
            let _permit = permits.acquire().await;
            show(compares.then_some("it is being compared with the disks"));
            let pull = move |replicas: &Self, wanted: &Wanted, session: &Session| {
                replicas.pull(&wanted.group, session, compares)
            };
            match self.with_source(wanted, pull).await? {
                Some(new) => {
                    point = Some(new);
                    break;
                }
                None => compares = true,
            }
        }
        show(None);

        self.confirm(wanted, None, false).await;
        self.report_whole(group).await;
        if group.vm().is_none() && group.destination == Some(self.inner.me) {
            self.report_arrival(group.id, point).await?;
        }

        let until = (started + wanted.period()).max(Instant::now() + wanted.period() / 2);
        match self.copy_snapshots(wanted, until).await {
            Err(error) if error.kind() == TIME_IS_OVER => Ok(()),
            copied => copied
                .map_err(|error| io::Error::new(error.kind(), format!("copy a snapshot: {error}"))),
        }
    }

    /// Reports that the replica has a complete point, unless the state says so.
    async fn report_whole(&self, group: &DiskGroup) {
        let wanted = self
            .inner
            .raft
            .read(|state| Wanted::of(state, group.id, self.inner.me));
        if wanted.is_some_and(|it| it.is_listed_as_whole) {
            return;
        }
        self.report(StorageReport::Copied {
            disks: ids_of(group),
            is_whole: true,
        })
        .await;
    }

    /// Gets the changes since the last point, and nothing else.
    pub(super) async fn pull_changes(&self, wanted: &Wanted) -> io::Result<PointInfo> {
        let pull = |replicas: &Self, wanted: &Wanted, session: &Session| {
            replicas.pull(&wanted.group, session, false)
        };
        self.with_source(wanted, pull)
            .await?
            .ok_or_else(|| io::Error::other("the record of its last writes is lost"))
    }

    /// Returns true if the replica has all snapshots of its VM.
    pub(super) async fn has_snapshots(&self, wanted: &Wanted) -> io::Result<bool> {
        let present = self.own_snapshots(wanted.group.id).await;
        let present = present.ok_or_else(|| io::Error::other("cannot list the snapshots"))?;
        Ok(wanted.snapshots.iter().all(|id| present.contains(id)))
    }

    /// Takes over a volume that moves here, if the replica has its last content.
    async fn report_arrival(&self, volume: DiskId, point: Option<PointInfo>) -> io::Result<()> {
        let releases = self.inner.raft.read(|state| {
            let is_current = point?.is_current(state.version_at_rest(&state.disk_group(volume)?));
            Some(state.storage.volumes.get(&volume)?.releases).filter(|_| is_current)
        });
        let releases =
            releases.ok_or_else(|| io::Error::other("the volume has changed meanwhile"))?;
        match self
            .report(StorageReport::VolumeArrived {
                volume,
                releases,
                promotion: random_id()?,
            })
            .await
        {
            true => Ok(()),
            false => Err(io::Error::other(
                "the cluster has not accepted the move of the volume",
            )),
        }
    }

    /// Runs blocking work with the locks of a group's disks and a connection to its node. It ends when it is dropped.
    async fn with_source<T: Send + 'static>(
        &self,
        wanted: &Wanted,
        work: impl FnOnce(&Self, &Wanted, &Session) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let locks = self.lock(&ids_of(&wanted.group)).await;
        let (peer, connection) = self.connect(wanted.source).await?;
        let cancel = CancellationToken::new();
        let me = self.inner.me;
        let root = self.inner.files.root.clone();
        let _cancel_on_drop = cancel.clone().drop_guard();
        let check = move || match cancel.is_cancelled() {
            true => Err(io::Error::other("it was interrupted")),
            false => check_space(me, &root, RESERVE_BYTES),
        };

        let replicas = self.clone();
        let wanted = wanted.clone();
        let session = Session {
            link: self.link(peer, Progress::new(check)),
            connection,
        };
        tasks::blocking(move || {
            let _locks = locks;
            work(&replicas, &wanted, &session)
        })
        .await?
    }

    /// Gets a point. Returns none if the group's node has no record of the changes, so that the disks must be compared.
    fn pull(
        &self,
        group: &DiskGroup,
        session: &Session,
        compares: bool,
    ) -> io::Result<Option<PointInfo>> {
        let files = &self.inner.files;
        let progress = &session.link.progress;
        let base_of = |disk| self.base_of(&session.link.runtime, disk);
        if files.recover(&ids_of(group), &base_of).is_err() {
            // The group's node answers, so it can replace what a damaged journal had.
            files.give_up_damaged_journals(&ids_of(group))?;
            files.recover(&ids_of(group), &base_of)?;
        }

        let mut held = BTreeMap::new();
        let mut stored = Vec::new();
        for disk in &group.disks {
            let mut file = StoredDisk::new(
                Place::Replicas,
                disk.id.to_string(),
                disk.serial.as_ref().map(|it| it.to_string()),
                0,
            );
            file.base = base_of(disk.id)?.flatten();
            let mark = files.record(disk.id)?.map(|record| record.point.mark);
            if mark.is_none() {
                files.remove_record(disk.id)?;
            }
            let needs_hashes = files.has_content(disk.id) && (compares || mark.is_none());
            let hashes = needs_hashes
                .then(|| self.hashes(&file, progress))
                .transpose()?;
            stored.push((file, mark.is_some(), needs_hashes));
            held.insert(disk.id, Held { mark, hashes });
        }

        let asked_at = Some(clock::now());
        let (point, mut incoming) = session.ask(&Request::Point {
            group: group.id,
            disks: ids_of(group),
            held,
        })?;
        let point = PointInfo { asked_at, ..point };
        let disks = group
            .disks
            .iter()
            .zip(&stored)
            .map(|(disk, (file, ..))| (disk.id, file.volume.clone()))
            .collect();
        let mut journal = files.begin_journal(group.id, &JournalHead { point, disks })?;
        let Some(growth_bytes) =
            self.receive(&mut incoming, stored, &mut journal.file, progress)?
        else {
            return Ok(None);
        };

        // A journal that cannot be applied would leave the replica without any usable point until space is freed.
        let others_bytes = files
            .promised_bytes
            .fetch_add(growth_bytes, Ordering::Relaxed);
        let applied = self
            .check_room_for(growth_bytes, others_bytes)
            .and_then(|()| files.apply(&journal.commit()?, &base_of));
        files
            .promised_bytes
            .fetch_sub(growth_bytes, Ordering::Relaxed);
        applied.map(|()| Some(point))
    }

    /// Checks that the disks of a replica can grow by some bytes, beside those of others, and still leave the reserve.
    fn check_room_for(&self, growth_bytes: u64, others_bytes: u64) -> io::Result<()> {
        let files = &self.inner.files;
        let needed_bytes = growth_bytes + others_bytes;
        files.trash.make_room(needed_bytes)?;
        check_space(self.inner.me, &files.root, RESERVE_BYTES + needed_bytes)
    }

    /// Writes the frames of a point: those of disks that have a point to the journal, and the others to their files. Each
    /// disk comes with whether it has a point, and whether its hashes were sent. Returns the bytes by which the
    /// journal may let the files grow, or none if hashes are missing.
    fn receive(
        &self,
        incoming: &mut Incoming,
        mut disks: Vec<(StoredDisk, bool, bool)>,
        journal: &mut dyn Write,
        progress: &Progress,
    ) -> io::Result<Option<u64>> {
        let mut growth_bytes = 0;
        let frame = std::cell::RefCell::new(Vec::new());
        let mut next = || {
            let mut frame = frame.borrow_mut();
            frame.clear();
            progress.advance(0)?;
            stream::decode(&mut |buffer| {
                incoming
                    .read_exact(buffer)
                    .map(|()| frame.extend_from_slice(buffer))
            })
        };
        let mut piece = next()?;
        for _ in blixard_hypervisor::FirmwareFile::ALL {
            let Some(Piece::Firmware(..)) = piece else {
                break;
            };
            journal.write_all(&frame.borrow())?;
            piece = next()?;
        }

        let unexpected = || {
            io::Error::new(
                io::ErrorKind::InvalidData,
                "the point has other disks than its group",
            )
        };
        while let Some(head) = piece.take() {
            let Piece::Disk {
                volume,
                bytes,
                is_incremental,
                ..
            } = head
            else {
                return Err(unexpected());
            };
            let position = disks
                .iter()
                .position(|(disk, ..)| disk.volume == volume)
                .ok_or_else(unexpected)?;
            let (mut disk, has_point, has_hashes) = disks.swap_remove(position);
            if has_point && !has_hashes && !is_incremental {
                return Ok(None);
            }

            // An empty part stands for a chunk that the replica has.
            let content = content_until_next_disk(&mut next, &mut piece).filter(
                |piece| !matches!(piece, Ok(Piece::Part(_, content)) if content.is_empty()),
            );
            let mut content = content.inspect(|piece| {
                if !is_incremental
                    && matches!(piece, Ok(Piece::Data(..)))
                    && self.inner.transfers.is_urgent()
                {
                    std::thread::sleep(YIELD_FOR);
                }
            });
            if has_point {
                journal.write_all(&frame.borrow())?;
                // The frames are compressed, so the size of the journal says nothing about that of its content.
                let mut content_bytes = 0;
                for piece in content {
                    if let Piece::Data(_, data) | Piece::Part(_, data) = piece? {
                        content_bytes += data.len() as u64;
                    }
                    journal.write_all(&frame.borrow())?;
                }
                let unallocated_bytes =
                    bytes.saturating_sub(self.inner.files.allocated_bytes(&disk));
                growth_bytes += content_bytes.min(unallocated_bytes);
            } else {
                disk.bytes = bytes;
                self.inner
                    .files
                    .driver
                    .write_stored(&disk, &mut content)
                    .map_err(driver_error)?;
            }
        }
        if disks.is_empty() {
            Ok(Some(growth_bytes))
        } else {
            Err(unexpected())
        }
    }

    fn hashes(&self, disk: &StoredDisk, progress: &Progress) -> io::Result<Vec<(u64, ChunkHash)>> {
        let mut hashes = Vec::new();
        let mut add = |piece| {
            match piece {
                Piece::Data(chunk, content) => hashes.push((chunk, wire::hash_of(&content))),
                Piece::Zeros(chunk) => hashes.push((chunk, wire::hash_of(&[]))),
                _ => {}
            }
            progress.advance(0)
        };
        self.inner
            .files
            .driver
            .read_stored(disk, None, &mut add)
            .map_err(driver_error)
            .map(|()| hashes)
    }

    /// Gives the replica of a VM exactly the snapshots of the VM, as far as the time allows.
    async fn copy_snapshots(&self, wanted: &Wanted, until: Instant) -> io::Result<()> {
        let Some(vm) = wanted.group.vm() else {
            return Ok(());
        };
        let store =
            VmStore::of_snapshots(&self.inner.files.folder(Place::Replicas, wanted.group.id));
        let listed = store.clone();
        let (present, mut unwanted) = tasks::blocking(move || {
            io::Result::Ok((listed.points()?, listed.points_with_lists()?))
        })
        .await??;
        unwanted.extend(&present);
        unwanted.retain(|id| !wanted.snapshots.contains(id) && !wanted.uncollected.contains(id));
        if unwanted.is_empty() && wanted.snapshots.iter().all(|id| present.contains(id)) {
            return Ok(());
        }

        let copy = move |_: &Self, wanted: &Wanted, session: &Session| {
            if !unwanted.is_empty() {
                store
                    .delete(&unwanted)
                    .and_then(|()| store.free_space(&Progress::new(|| Ok(()))))?;
            }
            let mut missing = wanted
                .snapshots
                .iter()
                .rev()
                .filter(|id| !present.contains(id));
            // Each round stores at least one chunk, and asks only for what it will store. So a snapshot arrives also over a
            // link on which a chunk takes longer than a round.
            let mut fetched = 0;
            let mut fetch =
                |mut objects: &[Object], each: &mut dyn FnMut(Vec<u8>) -> io::Result<()>| {
                    if !matches!(objects.first(), Some(Object::Chunk(_))) {
                        return session.fetch(vm, objects, each);
                    }
                    while !objects.is_empty() {
                        if fetched > 0 && Instant::now() >= until {
                            return Err(TIME_IS_OVER.into());
                        }
                        let (batch, rest) = objects.split_at(objects.len().min(fetched.max(1)));
                        session.fetch(vm, batch, each)?;
                        fetched += batch.len();
                        objects = rest;
                    }
                    Ok(())
                };
            missing.try_for_each(|id| store.copy_point(*id, &mut fetch))
        };
        self.with_source(wanted, copy).await?;
        self.confirm(wanted, None, false).await;
        Ok(())
    }
}

/// Connection to the node of a group, for a blocking thread.
pub(super) struct Session {
    pub(super) link: Link,
    pub(super) connection: Connection,
}

impl Session {
    pub(super) fn ask<T: serde::de::DeserializeOwned>(
        &self,
        request: &Request,
    ) -> io::Result<(T, Incoming)> {
        let (answer, send, recv) = self.link.wait(wire::ask(&self.connection, request))??;
        Ok((
            answer,
            Incoming::new(self.link.clone(), self.connection.clone(), send, recv),
        ))
    }

    pub(super) fn fetch(
        &self,
        vm: VmId,
        objects: &[Object],
        each: &mut dyn FnMut(Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()> {
        let ((), mut incoming) = self.ask(&Request::Objects {
            vm,
            objects: objects.to_vec(),
        })?;
        for object in objects {
            let is_present: Result<(), String> = wire::read_message(&mut incoming)?;
            is_present.map_err(io::Error::other)?;
            each(wire::read_counted(
                &mut incoming,
                object.stored_bytes_max(),
            )?)?;
            self.link.progress.advance(0)?;
        }
        Ok(())
    }
}
