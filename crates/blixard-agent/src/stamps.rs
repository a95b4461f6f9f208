//! Reads and writes the stamps of this node's disks. `blixard_core::copies` decides what they are. Calls block.
//!
//! A stamp is open while a guest may write to its disk, and closed otherwise. An "own disk" is a disk itself, as
//! opposed to a replica of it.
//!
//! A stamp never makes its copy look newer than it is: a disk is flushed before its stamp is closed, and gets the
//! position after a point only when the content of that point is fixed. No write of a guest waits for a stamp.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use blixard_consensus::Raft;
use blixard_core::copies::{FoundStamps, Occasion, StampFile};
use blixard_core::stamp::{DiskUse, StampReport};
use blixard_core::{Actor, BranchId, Change, Command, DiskId, NodeId, Stamp, State};
use blixard_hypervisor::{Place, stamp_file};
use blixard_runtime::{clock, tasks};
use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;

use crate::pools::{DISK_FILE, NodePools};

/// The stamps of one node. Clones share their state.
#[derive(Clone)]
pub struct Stamps {
    inner: Arc<Inner>,
}

struct Inner {
    me: NodeId,
    raft: Raft,
    /// Root folder of the driver.
    root: PathBuf,
    pools: NodePools,
    /// Own disks whose stamps a thread is changing.
    locked: Mutex<BTreeSet<DiskId>>,
    unlocked: Condvar,
    /// Own disks with a stream, which has to learn of their other points.
    watched: Mutex<BTreeMap<DiskId, watch::Sender<()>>>,
}

/// The right to change the stamps of some own disks.
pub struct StampLock {
    stamps: Stamps,
    disks: Vec<DiskId>,
}

/// Point that is about to be taken of own disks. It holds their lock until the point is fixed, so that no other point
/// and no start of a guest changes their stamps in between.
pub struct PendingPoint {
    /// Stamps of the point.
    pub stamps: Vec<Stamp>,
    /// Stamp files that the open disks get once the point is fixed.
    later: Vec<StampFile>,
    lock: Option<StampLock>,
}

/// Returns the facts for a stamp that is written now.
pub fn occasion(branch: BranchId) -> Occasion {
    Occasion {
        branch,
        boot: clock::uptime().boot,
        at: clock::now(),
    }
}

/// Decodes a stamp file. Returns `None` for a damaged file, so that its disk counts as unknown.
fn decode(json: Option<Vec<u8>>) -> Option<StampFile> {
    serde_json::from_slice(&json?).ok()
}

/// Reads the stamps of the disk in a folder. Fails while its pool is unavailable.
pub fn read_in(pools: &NodePools, folder: &Path) -> io::Result<FoundStamps> {
    let mut found = FoundStamps::default();
    // The note is a second copy of the stamp, which stays in the data directory when the disk is in a pool. It is
    // written after the stamp and read before it, so a concurrent write never makes the stamp look older.
    let note = decode(stamp_file::read_note(folder)?);
    if pools.exists(&folder.join(DISK_FILE))? {
        found.noted_point = note.as_ref().and_then(|file| file.point);
        found.noted = note.map(|file| file.stamp);
        found.beside = decode(stamp_file::read(folder)?);
    }
    Ok(found)
}

/// Reads the stamp of the disk in a folder, or the note of that stamp if its pool is unavailable.
pub(crate) fn last_known_in(pools: &NodePools, folder: &Path) -> Option<Stamp> {
    let file = match read_in(pools, folder) {
        Ok(found) => found.beside,
        Err(_) => decode(stamp_file::read_note(folder).ok()?),
    };
    Some(file?.stamp)
}

/// Writes the stamp of the disk in a folder.
pub fn write_in(folder: &Path, file: &StampFile) -> io::Result<()> {
    let written = stamp_file::write(folder, &serde_json::to_vec(file)?);
    written.map_err(|error| {
        let path = folder.display();
        io::Error::new(error.kind(), format!("write the stamp in {path}: {error}"))
    })
}

impl Stamps {
    /// Describes the stamps in the driver's root folder.
    pub fn new(me: NodeId, raft: Raft, root: PathBuf) -> Self {
        let inner = Inner {
            pools: NodePools::new(me, raft.clone(), &root),
            me,
            raft,
            root,
            locked: Mutex::default(),
            unlocked: Condvar::new(),
            watched: Mutex::default(),
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    /// Returns the folder of a volume, or of the VM whose own disk this is.
    pub fn folder_of(&self, disk: DiskId) -> PathBuf {
        let Inner { raft, root, .. } = &*self.inner;
        if raft.read(|state| state.storage.volumes.contains_key(&disk)) {
            return Place::Volumes.folder(root).join(disk.to_string());
        }
        root.join(disk.to_string())
    }

    /// Reads the stamps of an own disk.
    pub fn read(&self, disk: DiskId) -> io::Result<FoundStamps> {
        read_in(&self.inner.pools, &self.folder_of(disk))
    }

    /// Waits until no other thread changes the stamps of these disks.
    pub fn lock(&self, disks: &[DiskId]) -> StampLock {
        let Inner {
            locked, unlocked, ..
        } = &*self.inner;
        let mut locked = locked.lock();
        while disks.iter().any(|disk| locked.contains(disk)) {
            unlocked.wait(&mut locked);
        }
        locked.extend(disks);
        StampLock {
            stamps: self.clone(),
            disks: disks.to_vec(),
        }
    }

    /// Gives an own disk the stamp for its present use, and returns the report for the cluster. Returns `None` if the
    /// disk has no file, is not on this node or is being replaced, or if the cluster has no stamps yet.
    pub fn update(&self, disk: DiskId) -> io::Result<Option<StampReport>> {
        let _lock = self.lock(&[disk]);
        let Inner { me, raft, .. } = &*self.inner;
        // Other work may have begun to replace the disk during the wait.
        if !raft.read(|state| state.is_settled_on(disk, *me)) {
            return Ok(None);
        }
        let usage = raft.read(|state| state.use_of(disk));
        Ok(match self.stamp_for(disk, usage)? {
            Some(Ok(file)) => Some(StampReport::Current(file.stamp)),
            Some(Err(outdated)) => Some(outdated),
            None => None,
        })
    }

    /// Opens the stamps of the disks that a guest is about to get. Returns them.
    ///
    /// # Errors
    /// When a disk is older than it has been.
    pub fn open(&self, disks: &[DiskId]) -> io::Result<Vec<Stamp>> {
        let _lock = self.lock(disks);
        let mut opened = Vec::new();
        for disk in disks {
            let file = self.current(*disk, DiskUse::Open)?;
            opened.extend(file.map(|file| file.stamp));
        }
        Ok(opened)
    }

    /// Prepares a point of own disks. `held` has the stamps of the replica that asks for it.
    ///
    /// # Errors
    /// When a disk is older than it has been.
    pub fn begin_point(&self, disks: &[DiskId], held: &[Stamp]) -> io::Result<PendingPoint> {
        let pending = self.begin_checkpoint(disks, held)?;
        // A checkpoint that this causes waits for the lock, and so gets a later stamp.
        let watched = self.inner.watched.lock();
        for sender in disks.iter().filter_map(|disk| watched.get(disk)) {
            sender.send_replace(());
        }
        Ok(pending)
    }

    /// Returns a receiver that changes at each point of an own disk, apart from the checkpoints of its stream.
    pub fn watch_points(&self, disk: DiskId) -> watch::Receiver<()> {
        let mut watched = self.inner.watched.lock();
        watched.retain(|_, sender| !sender.is_closed());
        watched.entry(disk).or_default().subscribe()
    }

    /// Prepares a point like [`Self::begin_point`], for the stream of these disks.
    ///
    /// # Errors
    /// When a disk is older than it has been.
    pub fn begin_checkpoint(&self, disks: &[DiskId], held: &[Stamp]) -> io::Result<PendingPoint> {
        let mut pending = PendingPoint {
            stamps: Vec::new(),
            later: Vec::new(),
            lock: Some(self.lock(disks)),
        };
        for disk in disks.iter().copied() {
            let usage = self.inner.raft.read(|state| state.use_of(disk));
            let Some(file) = self.current(disk, usage)? else {
                continue;
            };
            if let Some(replica) = held.iter().find(|stamp| stamp.disk() == disk) {
                State::check_source_stamp(&file.stamp, replica)
                    .map_err(|report| self.refuse(report))?;
            }

            let (point, stamp) = file.stamp.split_at_point(clock::now());
            pending.stamps.push(point);
            if stamp != file.stamp {
                pending.later.push(StampFile { stamp, ..file });
            }
        }
        Ok(pending)
    }

    /// Returns the stamp that a disk has for a use, or fails if the disk is outdated. The caller holds its lock.
    fn current(&self, disk: DiskId, usage: DiskUse) -> io::Result<Option<StampFile>> {
        let judged = self.stamp_for(disk, usage)?;
        let Some(file) = judged.transpose().map_err(|report| self.refuse(report))? else {
            return Ok(None);
        };

        let raft = &self.inner.raft;
        if !raft.read(|state| state.is_on_present_image(&file.stamp)) {
            self.report_soon(StampReport::Current(file.stamp));
            return Err(io::Error::other(
                "the disk lies on another image, to which its VM is about to change: try again",
            ));
        }
        Ok(Some(file))
    }

    /// Reports without waiting. The next use of the disk repeats a report that is lost.
    fn report_soon(&self, report: StampReport) {
        let stamps = self.clone();
        tasks::bulk().spawn(async move { stamps.report(report).await });
    }

    /// Tells the cluster that a disk is outdated, and returns the error for the work that has found it.
    fn refuse(&self, report: StampReport) -> io::Error {
        let disk = report.stamp().disk();
        self.report_soon(report);

        let text = self.inner.raft.read(|state| state.describe_outdated(disk));
        io::Error::new(io::ErrorKind::InvalidData, text)
    }

    /// Writes the stamp that a disk needs for a use. The inner error is the report of an outdated disk.
    fn stamp_for(
        &self,
        disk: DiskId,
        usage: DiskUse,
    ) -> io::Result<Option<Result<StampFile, StampReport>>> {
        let Inner { raft, pools, .. } = &*self.inner;
        let folder = self.folder_of(disk);
        let data = folder.join(DISK_FILE);
        if !raft.read(State::has_stamps) || !pools.exists(&data)? {
            return Ok(None);
        }

        let found = read_in(pools, &folder)?;
        let mut branch = BranchId([0; 8]);
        getrandom::fill(&mut branch.0).map_err(|error| io::Error::other(error.to_string()))?;
        let judged = raft.read(|state| state.stamp_own_disk(disk, &found, usage, occasion(branch)));

        if let Ok(file) = &judged
            && found.beside.as_ref() != Some(file)
        {
            // A guest that was killed has left writes in the page cache.
            if usage == DiskUse::AtRest {
                File::open(&data)?.sync_all()?;
            }
            write_in(&folder, file)?;
        }
        Ok(Some(judged))
    }

    /// Proposes a report once. Returns false if the cluster has not answered.
    pub async fn report(&self, report: StampReport) -> bool {
        let Inner { me, raft, .. } = &*self.inner;
        let command = Command {
            request: None,
            at: clock::now(),
            by: Actor::Node(*me),
            change: Change::ReportStamp(*me, Box::new(report)),
        };
        raft.propose(&command).await.is_ok()
    }
}

impl PendingPoint {
    /// Records that the point is fixed, and lets the next one begin. Call this before any of its content leaves the node.
    pub fn fix(&mut self) -> io::Result<()> {
        let Some(lock) = self.lock.take() else {
            return Ok(());
        };
        for file in &self.later {
            write_in(&lock.stamps.folder_of(file.stamp.disk()), file)?;
        }
        Ok(())
    }
}

impl Drop for StampLock {
    fn drop(&mut self) {
        let Inner {
            locked, unlocked, ..
        } = &*self.stamps.inner;
        let mut locked = locked.lock();
        locked.retain(|disk| !self.disks.contains(disk));
        unlocked.notify_all();
    }
}
