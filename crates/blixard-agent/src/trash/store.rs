//! Folders and records of the trash.
//!
//! ```text
//! vms/trash/ENTRY/DISK/          the folder that a VM, volume or replica had
//! vms/trash/ENTRY/DISK.json      its record, which is written first
//! vms/trash/ENTRY/DISK.image     a hard link to the image below a VM's disk
//! vms/trash/.deleted-N/          a folder that is being deleted
//! ```

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use blixard_api::TrashReason;
use blixard_core::stamp::KeptTime;
use blixard_core::{DiskId, DiskOwner, EntryId, UnixMs};
use blixard_hypervisor::pools::{has_entry, pool_of};
use blixard_runtime::clock;
use blixard_runtime::private_file::write_private;
use serde::{Deserialize, Serialize};

use crate::pools::{DISK_FILE, NodePools};

const DELETED_PREFIX: &str = ".deleted-";
const RECORD: &str = "json";
const IMAGE: &str = "image";

/// Entry and disk of an item.
pub(crate) type Key = (EntryId, DiskId);

/// Record of one disk in the trash.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Item {
    /// Entry to which the disk belongs.
    pub entry: EntryId,
    /// The disk.
    pub disk: DiskId,
    /// Reason why it is in the trash.
    pub reason: TrashReason,
    /// Time at which it came there.
    pub trashed_at: UnixMs,
    /// Instant of its content.
    pub content_at: UnixMs,
    /// Space that its files take.
    pub bytes: u64,
    /// Its VM or volume, unless the cluster did not know that.
    pub owner: Option<DiskOwner>,
    /// Time for which the node has kept it. The entries of release 0.4.0 have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) kept: Option<KeptTime>,
}

impl Item {
    pub(super) fn key(&self) -> Key {
        (self.entry, self.disk)
    }
}

pub(super) struct Store {
    path: PathBuf,
    pub(super) pools: NodePools,
    deletions: AtomicU64,
}

fn create_parent(path: &Path) -> io::Result<()> {
    let Some(parent) = path.parent() else {
        return Ok(());
    };
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(parent)
}

/// Renames durably, and creates the folder that gets the new name.
pub(super) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    create_parent(to)?;
    fs::rename(from, to)?;
    // Flush three levels, because `create_parent` may have created the folders of the entry and of the trash itself.
    let new_parents = to.ancestors().skip(1).take(3);
    new_parents
        .chain(from.parent())
        .try_for_each(|folder| File::open(folder)?.sync_all())
}

/// Returns the folders in a folder, which need not exist.
pub(super) fn folders_in(path: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let paths = entries.map(|entry| Ok(entry?.path()));
    let mut paths = paths.collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| path.is_dir());
    Ok(paths)
}

fn name_as<T: std::str::FromStr>(path: &Path) -> Option<T> {
    path.file_name()?.to_str()?.parse().ok()
}

impl Store {
    /// Describes the trash in the root folder of a driver.
    pub(super) fn new(root: &Path, pools: NodePools) -> Self {
        Self {
            path: root.join("trash"),
            pools,
            deletions: AtomicU64::new(clock::now().0),
        }
    }

    pub(super) fn folder(&self, (entry, disk): Key) -> PathBuf {
        self.path.join(entry.to_string()).join(disk.to_string())
    }

    /// Returns the space that the files below a folder take in all pools, as far as they can be read.
    pub(super) fn bytes_below(&self, folder: &Path) -> u64 {
        let Ok(entries) = fs::read_dir(folder) else {
            return 0;
        };
        entries
            .flatten()
            .filter_map(|entry| self.bytes_of(&entry))
            .sum()
    }

    /// Returns the space that a file or folder takes. A link counts only if it leads into a pool that is available.
    fn bytes_of(&self, entry: &fs::DirEntry) -> Option<u64> {
        let mut path = entry.path();
        if entry.file_type().ok()?.is_symlink() {
            pool_of(&path)?;
            path = self.pools.readable(&path)?;
        }
        let facts = fs::symlink_metadata(&path).ok()?;
        if facts.is_dir() {
            return Some(self.bytes_below(&path));
        }
        Some(facts.blocks() * 512)
    }

    /// Returns the time of the last write to the disk in a folder.
    pub(super) fn written_at(&self, folder: &Path) -> Option<UnixMs> {
        let file = self.pools.readable(&folder.join(DISK_FILE))?;
        let modified = fs::metadata(file).ok()?.modified().ok()?;
        let since_epoch = modified.duration_since(std::time::UNIX_EPOCH).ok()?;
        Some(UnixMs(u64::try_from(since_epoch.as_millis()).ok()?))
    }

    /// Returns the folder of the pool that has the disk of an item; `None` if the disk is in the data directory.
    pub(super) fn pool_of(&self, key: Key) -> Option<PathBuf> {
        pool_of(&self.folder(key).join(DISK_FILE))
    }

    /// Writes the record of an item, and has `take` move its folder into the trash.
    pub(super) fn add(
        &self,
        item: &Item,
        take: impl FnOnce(&Path) -> io::Result<()>,
    ) -> io::Result<()> {
        let folder = self.folder(item.key());
        create_parent(&folder)?;
        self.write_record(item)?;
        take(&folder).inspect_err(|_| self.forget(item.key()))?;

        // The disk is of no use without its image, which the node may evict or a user may delete.
        if let Some(image) = blixard_hypervisor::image_below(&folder) {
            let _ = fs::hard_link(image, folder.with_extension(IMAGE));
        }
        Ok(())
    }

    pub(super) fn write_record(&self, item: &Item) -> io::Result<()> {
        let record = self.folder(item.key()).with_extension(RECORD);
        write_private(&record, &serde_json::to_vec(item)?).map_err(io::Error::other)
    }

    /// Returns all items.
    pub(super) fn items(&self) -> io::Result<Vec<Item>> {
        let mut items = Vec::new();
        for entry in folders_in(&self.path)?
            .iter()
            .filter_map(|folder| name_as(folder))
        {
            items.extend(self.items_of(entry)?);
        }
        Ok(items)
    }

    /// Returns the items of an entry, with the own disk of a VM first.
    pub(super) fn items_of(&self, entry: EntryId) -> io::Result<Vec<Item>> {
        let folders = folders_in(&self.path.join(entry.to_string()))?;
        let disks = folders.iter().filter_map(|folder| name_as(folder));
        let mut items: Vec<Item> = disks.map(|disk| self.item((entry, disk))).collect();
        items.sort_by_key(|item| (!matches!(item.owner, Some(DiskOwner::Vm(_))), item.disk));
        Ok(items)
    }

    /// Reads a record. A folder whose record is damaged counts as forgotten, so that only a user deletes it.
    fn item(&self, key: Key) -> Item {
        let folder = self.folder(key);
        let json = fs::read(folder.with_extension(RECORD)).unwrap_or_default();
        if let Ok(item) = serde_json::from_slice::<Item>(&json)
            && item.key() == key
        {
            return item;
        }

        let written_at = self.written_at(&folder).unwrap_or(UnixMs(0));
        Item {
            entry: key.0,
            disk: key.1,
            reason: TrashReason::Forgotten,
            trashed_at: written_at,
            content_at: written_at,
            bytes: self.bytes_below(&folder),
            owner: None,
            kept: None,
        }
    }

    /// Moves the folder of an item out of the trash.
    pub(super) fn take(&self, key: Key, to: &Path) -> io::Result<()> {
        rename(&self.folder(key), to)?;
        self.forget(key);
        Ok(())
    }

    /// Deletes the record and the image link of an item whose folder is gone. Errors are ignored, because such files
    /// without a folder do not count as an item.
    fn forget(&self, key: Key) {
        let folder = self.folder(key);
        let _ = fs::remove_file(folder.with_extension(IMAGE));
        let _ = fs::remove_file(folder.with_extension(RECORD));
        if let Some(entry_folder) = folder.parent() {
            // This fails while the entry has other items.
            let _ = fs::remove_dir(entry_folder);
        }
    }

    /// Returns a new name for a folder that is being deleted, so that a part of it never counts as a disk.
    fn path_for_deletion(&self) -> PathBuf {
        let number = self.deletions.fetch_add(1, Ordering::Relaxed);
        self.path.join(format!("{DELETED_PREFIX}{number}"))
    }

    /// Takes an item out of the trash, if it is there. Returns the folder that [`Self::delete_tree`] then has to delete.
    pub(super) fn begin_deletion(&self, key: Key) -> io::Result<Option<PathBuf>> {
        if !fs::exists(self.folder(key))? {
            return Ok(None);
        }
        let path = self.path_for_deletion();
        self.take(key, &path).map(|()| Some(path))
    }

    /// Deletes a folder at once, if it exists.
    pub(super) fn delete_folder(&self, folder: &Path) -> io::Result<()> {
        if !has_entry(folder)? {
            return Ok(());
        }
        let path = self.path_for_deletion();
        match rename(folder, &path) {
            Ok(()) => self.delete_tree(&path),
            // A full disk may have no room for another name.
            Err(error) if error.kind() == io::ErrorKind::StorageFull => self.delete_tree(folder),
            Err(error) => Err(error),
        }
    }

    /// Completes the deletions that have begun earlier. Tries all of them, and returns the first failure.
    pub(super) fn finish_deletions(&self) -> io::Result<()> {
        let mut result = Ok(());
        for folder in folders_in(&self.path)? {
            if name_as::<String>(&folder).is_some_and(|name| name.starts_with(DELETED_PREFIX)) {
                let deleted = self.delete_tree(&folder);
                result = result.and(deleted);
            }
        }
        result
    }

    /// Deletes a folder with its content, unless another thread has done so. Pools delete their files a moment later.
    pub(super) fn delete_tree(&self, folder: &Path) -> io::Result<()> {
        self.pools.files.release(folder)
    }
}
