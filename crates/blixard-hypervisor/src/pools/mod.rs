//! Keeps large files in pools: folders outside of the root folder, on any file system.
//!
//! The folder of a VM, volume or replica stays in the root folder, where it moves by atomic renames. Its disk and its
//! snapshots are symbolic links into a pool:
//!
//! ```text
//! ROOT/ID/disk.qcow2      ->  PATH/blixard-POOL/ID-RANDOM/disk.qcow2
//! ROOT/released/ID-RANDOM ->  the same, until the pool has deleted it
//! ```
//!
//! A link is created before its file, and stays until the file is deleted. So no cleanup has to search a pool for files
//! without a link, and delete them. Only [`create_pool`] creates `blixard-POOL`, so nothing is written into the mount
//! point of a pool that is not mounted. A call that follows a link may hang if the pool's file system hangs.
//! [`has_entry`], [`pool_of`] and [`PoolFiles::release`] follow no link.

pub(crate) mod copy;
mod links;
mod mounts;
pub(crate) mod staging;

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

use blixard_core::POOL_FOLDER_PREFIX;

pub use links::{links_into, pools_at, relink};
pub use mounts::{
    FileSystemSpace, check_is_mounted, check_new_pool, create_pool, is_on_root_file_system,
    space_of, test_pool,
};

/// Callback that gets the number of bytes copied so far, and the total. An error from it ends the copy.
pub type MoveProgress<'a> = &'a mut dyn FnMut(u64, u64) -> io::Result<()>;

/// Folder in the root folder with the links whose files are to be deleted.
const RELEASED_FOLDER: &str = "released";

/// Pool in which a new file is created.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum PoolFolder {
    /// The root folder itself.
    #[default]
    Root,
    /// The pool with this folder.
    At(PathBuf),
    /// A pool that cannot be used, for this reason.
    Unusable(String),
}

/// Returns true if a path names a file, a folder or a link. A link counts even if its pool is not mounted.
pub fn has_entry(path: &Path) -> io::Result<bool> {
    Ok(unless_missing(fs::symlink_metadata(path))?.is_some())
}

/// Returns the folder of the pool into which a path links. Returns `None` for a path that is no link, and for a link to
/// another place, such as one that a user has made.
pub fn pool_of(path: &Path) -> Option<PathBuf> {
    let target = fs::read_link(path).ok()?;
    let pool = target.parent()?.parent()?;
    let id = pool
        .file_name()?
        .to_str()?
        .strip_prefix(POOL_FOLDER_PREFIX)?;
    id.parse::<blixard_core::PoolId>().ok()?;
    Some(pool.to_owned())
}

/// Returns true if the file or folder at a path exists. Fails if it is in a pool whose folder is missing.
pub fn exists(path: &Path) -> io::Result<bool> {
    let Some(pool) = pool_of(path) else {
        return fs::exists(path);
    };
    // The file is looked up through the open folder of the pool. With two lookups by path, a mount or unmount between
    // them could make the file seem lost.
    let folder = File::open(&pool).map_err(|error| unavailable(&pool, &error))?;
    let target = fs::read_link(path)?;
    let inside = target.strip_prefix(&pool).map_err(io::Error::other)?;
    let found = rustix::fs::statat(&folder, inside, rustix::fs::AtFlags::empty());
    Ok(unless_missing(found.map_err(io::Error::from))?.is_some())
}

/// Returns the error for a pool whose folder cannot be opened. Its kind is never `NotFound`, which callers take for a
/// file that does not exist.
fn unavailable(pool: &Path, error: &io::Error) -> io::Error {
    let path = pool.display();
    io::Error::other(match error.kind() {
        io::ErrorKind::NotFound => {
            format!("the folder {path} is missing, as if its file system is not mounted")
        }
        _ => format!("open {path}: {error}"),
    })
}

pub(crate) fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

pub(crate) fn sync_folder(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

pub(crate) fn parent_of(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new("."))
}

/// Creates and deletes the files of one root folder, in whichever pool they are.
#[derive(Debug, Clone)]
pub struct PoolFiles {
    released: PathBuf,
}

impl PoolFiles {
    /// Describes the files of a driver's root folder.
    pub fn new(root: &Path) -> Self {
        Self {
            released: root.join(RELEASED_FOLDER),
        }
    }

    fn create_released_folder(&self) -> io::Result<()> {
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(0o700).create(&self.released)
    }

    /// Releases what is at `path`, and returns the path at which the caller creates the new file or folder. For the
    /// root folder, that is `path` itself. For a pool, it is `name` in a new folder of the pool, and `path` becomes a
    /// link to it.
    pub(crate) fn prepare(
        &self,
        path: &Path,
        name: &str,
        pool: &PoolFolder,
    ) -> io::Result<PathBuf> {
        self.release(path)?;
        let pool = match pool {
            PoolFolder::Root => return Ok(path.to_owned()),
            PoolFolder::At(pool) => pool,
            PoolFolder::Unusable(reason) => return Err(io::Error::other(reason.clone())),
        };
        let opened = File::open(pool).map_err(|error| unavailable(pool, &error))?;

        // The folder for released links is created now, so that a later release works on a full disk too.
        self.create_released_folder()?;
        let owner = parent_of(path)
            .file_name()
            .unwrap_or_default()
            .to_string_lossy();
        let entry = pool.join(format!("{owner}-{:016x}", RandomState::new().hash_one(())));
        symlink(entry.join(name), path)?;
        DirBuilder::new().mode(0o700).create(&entry)?;
        opened.sync_all()?;
        Ok(entry.join(name))
    }

    /// Creates a file or folder at a path that does not exist yet. `make` must create it completely or not at all.
    pub fn create(
        &self,
        path: &Path,
        pool: &PoolFolder,
        make: impl FnOnce(&Path) -> io::Result<()>,
    ) -> io::Result<()> {
        if *pool == PoolFolder::Root {
            return make(path);
        }
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let staged = path.with_file_name(format!("new-{name}"));
        let made = self.prepare(&staged, &name, pool).and_then(|real| {
            make(&real)?;
            sync_folder(parent_of(&real))
        });
        if let Err(error) = made {
            // The next attempt releases a link that remains.
            let _ = self.release(&staged);
            return Err(error);
        }
        fs::rename(&staged, path)?;
        sync_folder(parent_of(path))
    }

    /// Deletes the file or folder at a path, if there is one. Links into pools are only moved to `released/`;
    /// [`Self::free_released`] deletes their files later.
    pub fn release(&self, path: &Path) -> io::Result<()> {
        let Some(facts) = unless_missing(fs::symlink_metadata(path))? else {
            return Ok(());
        };
        if facts.is_dir() {
            unless_missing(self.release_links_below(path))?;
            return unless_missing(fs::remove_dir_all(path)).map(drop);
        }
        if pool_of(path).is_none() {
            return unless_missing(fs::remove_file(path)).map(drop);
        }

        let Some(target) = unless_missing(fs::read_link(path))? else {
            return Ok(());
        };
        let entry = parent_of(&target).file_name().unwrap_or_default();
        self.create_released_folder()?;
        unless_missing(fs::rename(path, self.released.join(entry))).map(drop)
    }

    fn release_links_below(&self, folder: &Path) -> io::Result<()> {
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            let kind = entry.file_type()?;
            if kind.is_symlink() {
                self.release(&entry.path())?;
            } else if kind.is_dir() {
                self.release_links_below(&entry.path())?;
            }
        }
        Ok(())
    }

    fn released_links(&self) -> impl Iterator<Item = PathBuf> {
        let entries = fs::read_dir(&self.released).into_iter().flatten();
        entries.flatten().map(|entry| entry.path())
    }

    /// Returns the folders of the pools that have files to delete.
    pub fn pools_with_released(&self) -> BTreeSet<PathBuf> {
        self.released_links()
            .filter_map(|link| pool_of(&link))
            .collect()
    }

    /// Deletes the released files of a pool.
    pub fn free_released(&self, pool: &Path) -> io::Result<()> {
        for link in self.released_links() {
            if pool_of(&link).as_deref() != Some(pool) {
                continue;
            }
            let opened = File::open(pool).map_err(|error| unavailable(pool, &error))?;
            // Another thread may delete the same files.
            let Some(target) = unless_missing(fs::read_link(&link))? else {
                continue;
            };
            // After a power loss, the link must not be back at the place from which it was released.
            sync_folder(&self.released)?;
            unless_missing(fs::remove_dir_all(parent_of(&target)))?;
            opened.sync_all()?;
            unless_missing(fs::remove_file(&link))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
