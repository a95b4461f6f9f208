//! The trash of this node. Every removal or replacement of the disk of a VM, a volume or a replica goes through this
//! module. An item is one disk in the trash; an entry is the items that came there together.
//!
//! Files go to the trash by a rename, and come back in the same way. Calls block, unless they are `async`.
//!
//! ```text
//! mod.rs       takes disks in, and gives them back
//! store.rs     the folders and records of the entries
//! expiry.rs    deletes entries that are old, or whose space is needed
//! ```

mod config;
mod expiry;
mod store;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use blixard_api::TrashReason;
use blixard_consensus::Raft;
use blixard_core::stamp::KeptTime;
use blixard_core::{DiskId, DiskOwner, EntryId, NodeId, PointId, PointLogin, Stamp, UnixMs, VmId};
use blixard_hypervisor::pools::{has_entry, pool_of};
use blixard_hypervisor::{GuestError, Launch, Piece, Place, REPLACED_PREFIX, VmDriver};
use blixard_runtime::clock;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::login_authority;
use crate::pools::{DISK_FILE, NodePools, SNAPSHOTS_FOLDER};
pub use config::TrashConfig;
pub use store::Item;
use store::{Store, rename};

/// Trash of one node. Clones share their state.
#[derive(Clone)]
pub struct Trash {
    inner: Arc<Inner>,
}

struct Inner {
    me: NodeId,
    raft: Raft,
    driver: Arc<dyn VmDriver>,
    /// Root folder of the driver.
    root: PathBuf,
    config: TrashConfig,
    store: Store,
    /// Held while folders enter or leave the trash.
    moving: Mutex<()>,
    /// Entries that a user is about to restore, with the time at which they were chosen.
    chosen: Mutex<BTreeMap<EntryId, Instant>>,
    added: Notify,
}

/// Circumstances under which a disk goes to the trash.
#[derive(Debug, Clone, Copy)]
pub struct Disposal {
    /// Reason that users see.
    pub reason: TrashReason,
    /// Id of the event that discards the disk. Disks with the same occasion form one entry. With `None`, the disk is an
    /// entry of its own.
    pub occasion: Option<PointId>,
    /// Instant of a replica's point, and the authority that its guest trusted then.
    pub point: Option<(UnixMs, Option<PointLogin>)>,
}

impl Disposal {
    /// Describes a disk that forms an entry of its own.
    pub fn new(reason: TrashReason) -> Self {
        Self {
            reason,
            occasion: None,
            point: None,
        }
    }

    /// Returns the id of the entry. A restore of the entry uses this id for its promotion. So the id of the occasion is
    /// hashed, and not used a second time.
    fn entry(&self) -> io::Result<EntryId> {
        if let Some(occasion) = self.occasion {
            return Ok(id_from(&occasion.0));
        }
        let mut id = EntryId([0; 8]);
        getrandom::fill(&mut id.0).map_err(|error| io::Error::other(error.to_string()))?;
        Ok(id)
    }
}

fn id_from(facts: &[u8]) -> EntryId {
    let mut id = EntryId([0; 8]);
    let mut hasher = blake3::Hasher::new();
    hasher.update(facts).finalize_xof().fill(&mut id.0);
    id
}

/// Returns false for a folder that has only records and logs.
fn has_data(folder: &Path) -> bool {
    // A folder that cannot be read may have anything.
    [DISK_FILE, SNAPSHOTS_FOLDER]
        .iter()
        .any(|name| has_entry(&folder.join(name)).unwrap_or(true))
}

/// Returns the disk that a folder is named after. A time may follow its id.
fn disk_of(folder: &Path) -> Option<DiskId> {
    let name = folder.file_name()?.to_str()?;
    name.split('-').next()?.parse().ok()
}

/// Returns the disks whose data is in the folders of a folder.
fn disks_in(parent: &Path) -> io::Result<BTreeSet<DiskId>> {
    let mut folders = store::folders_in(parent)?;
    folders.retain(|folder| has_data(folder));
    Ok(folders
        .iter()
        .filter_map(|folder| disk_of(folder))
        .collect())
}

impl Trash {
    /// Opens the trash in the driver's root folder.
    pub fn new(
        me: NodeId,
        raft: Raft,
        driver: Arc<dyn VmDriver>,
        root: PathBuf,
        config: TrashConfig,
    ) -> Self {
        let inner = Inner {
            store: Store::new(&root, NodePools::new(me, raft.clone(), &root)),
            me,
            raft,
            driver,
            config,
            root,
            moving: Mutex::default(),
            chosen: Mutex::default(),
            added: Notify::new(),
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    fn lock(&self) -> MutexGuard<'_, ()> {
        self.inner.moving.lock()
    }

    fn is_purged(&self, disk: DiskId) -> bool {
        self.inner.raft.read(|state| state.is_purged(disk))
    }

    /// Returns the disks in the folders of VMs and volumes, also those that the state has forgotten.
    pub fn originals(&self) -> io::Result<BTreeSet<DiskId>> {
        let mut disks = disks_in(&self.inner.root)?;
        disks.extend(disks_in(&Place::Volumes.folder(&self.inner.root))?);
        Ok(disks)
    }

    /// Returns the disks in the trash, and those that the driver has set aside for it.
    pub fn discarded_disks(&self) -> io::Result<BTreeSet<DiskId>> {
        let set_aside = Place::SetAside.folder(&self.inner.root);
        let mut disks = disks_in(&set_aside)?;
        // The disks that one restore has replaced share a folder.
        for folder in store::folders_in(&set_aside)? {
            disks.extend(disks_in(&folder)?);
        }
        disks.extend(self.inner.store.items()?.iter().map(|item| item.disk));
        Ok(disks)
    }

    /// Ends the guest of a VM, and takes its folder. A folder without a disk has only records and logs, and is deleted.
    pub fn discard_vm(&self, vm: VmId, reason: TrashReason) -> io::Result<()> {
        let driver = &self.inner.driver;
        let name = vm.to_string();
        let disk = DiskId::of_vm(vm);
        let folder = self.inner.root.join(&name);
        if !(driver.has_disk(&name) || has_data(&folder)) || self.is_purged(disk) {
            driver.remove(&name).map_err(io::Error::other)?;
            return self.purge_earlier_entries(disk);
        }

        // The lock of the trash is not taken, because the removal waits for other work on the VM, and would block the
        // whole trash. That is safe: an item is not listed before its folder has arrived.
        let added = self.add(disk, &folder, Disposal::new(reason), |to| {
            driver.remove_to(&name, to).map_err(io::Error::other)
        });
        // If the move to the trash failed on a full disk, delete the VM outright. The user wants the space, and the
        // trash would delete the entry at once anyway.
        if added.is_err() && reason == TrashReason::Deleted && self.blocks_full_root(&folder)? {
            return driver.remove(&name).map_err(io::Error::other);
        }
        added
    }

    /// Takes the folder of a volume or replica, if it exists. The caller holds the lock of the disk.
    pub fn discard_stored(&self, place: Place, disk: DiskId, disposal: Disposal) -> io::Result<()> {
        let folder = place.folder(&self.inner.root).join(disk.to_string());
        if !fs::exists(&folder)? {
            return Ok(());
        }
        // A replica without a point is a part of a first copy, which no guest could use.
        let is_partial = place == Place::Replicas
            && disposal.reason == TrashReason::Dropped
            && disposal.point.is_none();
        if is_partial || !has_data(&folder) || self.is_purged(disk) {
            self.inner.store.delete_folder(&folder)?;
            return self.purge_earlier_entries(disk);
        }
        let added = {
            let _moving = self.lock();
            self.add(disk, &folder, disposal, |to| rename(&folder, to))
        };
        let is_spare = disposal.reason != TrashReason::Forgotten
            && !self.inner.raft.read(|state| state.needs_its_copies(disk));
        if added.is_err() && is_spare && self.blocks_full_root(&folder)? {
            return self.inner.store.delete_folder(&folder);
        }
        added
    }

    /// Returns true if the data directory is nearly full, and the disk in a folder takes its space.
    fn blocks_full_root(&self, folder: &Path) -> io::Result<bool> {
        Ok(pool_of(&folder.join(DISK_FILE)).is_none() && self.is_short_after(None, 0)?)
    }

    /// Deletes the items of a disk from the trash, if a user has deleted that disk for good.
    fn purge_earlier_entries(&self, disk: DiskId) -> io::Result<()> {
        if !self.is_purged(disk) {
            return Ok(());
        }
        let keys = Vec::from_iter(self.items_with(&[disk])?.iter().map(Item::key));
        self.delete(&keys)
    }

    /// Adds a folder to the trash. `take` moves it to the path that it gets.
    fn add(
        &self,
        disk: DiskId,
        folder: &Path,
        disposal: Disposal,
        take: impl FnOnce(&Path) -> io::Result<()>,
    ) -> io::Result<()> {
        let stamp = crate::stamps::last_known_in(&self.inner.store.pools, folder);
        let mut owner = self
            .inner
            .raft
            .read(|state| Some(state.owner_of_copy(state.owner_of(disk)?, stamp.as_ref())));
        let written_at = self
            .inner
            .store
            .written_at(folder)
            .unwrap_or_else(clock::now);
        if let Some(DiskOwner::Vm(vm)) = &mut owner {
            // Store only this VM's own key. The record must not have the cluster's login secret, from which the keys of
            // other VMs derive.
            let login = match disposal.point {
                Some((_, login)) => login,
                None => vm.login,
            };
            vm.login =
                login.map(|login| login_authority::in_form_of_point(login, disk.owning_vm()));
        }
        let item = Item {
            entry: disposal.entry()?,
            disk,
            reason: disposal.reason,
            trashed_at: clock::now(),
            content_at: match disposal.point {
                Some((at, _)) => at,
                None => written_at,
            },
            bytes: self.inner.store.bytes_below(folder),
            owner,
            kept: Some(KeptTime::new(clock::uptime())),
        };
        self.inner.store.add(&item, take)?;
        tracing::info!(%disk, entry = %item.entry, reason = %item.reason, "moved a disk to the trash");
        self.inner.added.notify_one();
        Ok(())
    }

    /// Adds a disk that was found in the folder `source` of a pool. Disks of one `group` form one entry. `fill` creates
    /// the item's folder, and must be repeatable.
    pub fn add_found(
        &self,
        group: &str,
        disk: DiskId,
        owner: DiskOwner,
        content_at: Option<UnixMs>,
        source: &Path,
        fill: impl FnOnce(&Path) -> io::Result<()>,
    ) -> io::Result<()> {
        let item = Item {
            entry: id_from(group.as_bytes()),
            disk,
            reason: TrashReason::Forgotten,
            trashed_at: clock::now(),
            content_at: content_at.unwrap_or_default(),
            bytes: self.inner.store.bytes_below(source),
            owner: Some(owner),
            kept: None,
        };
        let _moving = self.lock();
        self.inner.store.add(&item, fill)?;
        tracing::info!(%disk, entry = %item.entry, "found a disk in a pool");
        self.inner.added.notify_one();
        Ok(())
    }

    /// Takes the folders that the driver has set aside.
    pub fn take_set_aside(&self) -> io::Result<()> {
        let _moving = self.lock();
        self.take_set_aside_as(None)
    }

    /// Takes one folder that the driver has set aside. `known` overrides `disposal` if it names the folder's disk.
    fn take_folder(
        &self,
        folder: &Path,
        disposal: Disposal,
        known: Option<(DiskId, Disposal)>,
    ) -> io::Result<()> {
        let Some(disk) = disk_of(folder) else {
            return Ok(());
        };
        if !has_data(folder) {
            return self.inner.store.delete_folder(folder);
        }
        let disposal = match known {
            Some((replaced, known)) if replaced == disk => known,
            _ => disposal,
        };
        self.add(disk, folder, disposal, |to| rename(folder, to))
    }

    /// Takes the folders that the driver has set aside. `known` describes a disk that the caller has just replaced.
    fn take_set_aside_as(&self, known: Option<(DiskId, Disposal)>) -> io::Result<()> {
        for folder in store::folders_in(&Place::SetAside.folder(&self.inner.root))? {
            let name = folder.file_name().unwrap_or_default().as_encoded_bytes();
            if !name.starts_with(REPLACED_PREFIX.as_bytes()) {
                self.take_folder(&folder, Disposal::new(TrashReason::Forgotten), known)?;
                continue;
            }
            let disposal = Disposal {
                occasion: Some(id_from(name).into()),
                ..Disposal::new(TrashReason::Replaced)
            };
            for disk in store::folders_in(&folder)? {
                self.take_folder(&disk, disposal, known)?;
            }
            fs::remove_dir(&folder)?;
        }
        Ok(())
    }

    /// Replaces the disks of a stopped VM by a point, and takes the earlier ones.
    pub fn restore_point(
        &self,
        launch: &Launch,
        pieces: &mut dyn Iterator<Item = io::Result<Piece>>,
    ) -> Result<(), GuestError> {
        self.inner.driver.restore_point(launch, pieces)?;
        if let Err(error) = self.take_set_aside() {
            tracing::warn!(%error, "cannot move replaced disks to the trash yet");
        }
        Ok(())
    }

    /// Turns a replica into its disk, and takes a folder that is in the way.
    pub fn promote(
        &self,
        disk: DiskId,
        vm: Option<&Launch>,
        in_the_way: Disposal,
    ) -> Result<(), GuestError> {
        let _moving = self.lock();
        self.inner.driver.promote(&disk.to_string(), vm)?;
        if let Err(error) = self.take_set_aside_as(Some((disk, in_the_way))) {
            tracing::warn!(%error, "cannot move a replaced disk to the trash yet");
        }
        Ok(())
    }

    /// Turns a disk into a replica. An earlier replica is set aside, and comes to the trash with the next stray folders.
    pub fn demote(&self, disk: DiskId, is_vm: bool) -> Result<(), GuestError> {
        self.inner.driver.demote(&disk.to_string(), is_vm)
    }

    /// Returns the items with one of these disks.
    pub fn items_with(&self, disks: &[DiskId]) -> io::Result<Vec<Item>> {
        let mut items = self.inner.store.items()?;
        items.retain(|item| disks.contains(&item.disk));
        Ok(items)
    }

    /// Returns the folder of an item.
    pub fn folder_of(&self, item: &Item) -> PathBuf {
        self.inner.store.folder(item.key())
    }

    /// Reads the stamp of an item. Fails while its pool is unavailable, and for data that is incomplete or gone.
    pub fn stamp_of(&self, item: &Item) -> io::Result<Option<Stamp>> {
        let store = &self.inner.store;
        let folder = store.folder(item.key());
        if !store.pools.exists(&folder.join(DISK_FILE))? {
            return Err(io::Error::new(io::ErrorKind::NotFound, "its file is gone"));
        }
        let found = crate::stamps::read_in(&store.pools, &folder)?;
        if found.beside.as_ref().is_some_and(|file| file.is_changing) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "it is a mixture of two points",
            ));
        }
        Ok(found.stamp().cloned())
    }

    /// Returns the disks of an entry that are still in the trash, each with its folder.
    pub fn items_of(&self, entry: EntryId) -> io::Result<Vec<(Item, PathBuf)>> {
        let items = self.inner.store.items_of(entry)?.into_iter();
        Ok(items
            .map(|item| {
                let folder = self.inner.store.folder(item.key());
                (item, folder)
            })
            .collect())
    }

    /// Moves a disk from the trash to the folder of its replica, which must not exist. With `keeps_snapshots`, it gets the
    /// snapshots of the VM's present folder.
    pub fn give_back(&self, item: &Item, keeps_snapshots: bool) -> io::Result<()> {
        let Inner { root, store, .. } = &*self.inner;
        let _moving = self.lock();
        let name = item.disk.to_string();
        let present = root.join(&name).join(SNAPSHOTS_FOLDER);
        if keeps_snapshots && has_entry(&present)? {
            let snapshots = store.folder(item.key()).join(SNAPSHOTS_FOLDER);
            store.delete_folder(&snapshots)?;
            rename(&present, &snapshots)?;
        }
        store.take(item.key(), &Place::Replicas.folder(root).join(name))
    }

    /// Moves the own disk of a VM from the trash to the folder of another VM's replica, which must not exist. The disk
    /// begins a history of its own there. Snapshots belong to the first VM, and stay in the trash.
    pub fn give_to(&self, item: &Item, disk: DiskId) -> io::Result<()> {
        let Inner { root, store, .. } = &*self.inner;
        let _moving = self.lock();
        let folder = store.folder(item.key());
        let snapshots = folder.join(SNAPSHOTS_FOLDER);
        if has_entry(&snapshots)? {
            let disposal = Disposal::new(TrashReason::Forgotten);
            self.add(item.disk, &folder, disposal, |to| {
                rename(&snapshots, &to.join(SNAPSHOTS_FOLDER))
            })?;
        }
        store.take(
            item.key(),
            &Place::Replicas.folder(root).join(disk.to_string()),
        )
    }
}
