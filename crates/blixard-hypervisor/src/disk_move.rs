//! Replaces the file of a disk by a copy in another pool.
//!
//! ```text
//! stage      moved.qcow2 is the new file, and previous.qcow2 a second link to the old one
//! commit     moved.qcow2 -> disk.qcow2        one of these two renames wins
//! withdraw   moved.qcow2 -> abandoned.qcow2
//! tidy       releases the file that has lost
//! ```
//!
//! The driver commits the copy of a disk that no QEMU has open. For a running guest, its guard commits while QEMU holds
//! all writes back. So `disk.qcow2` has each acknowledged write, whichever process dies.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use crate::folder::DISK_FILE;
use crate::point::Place;
use crate::pools::copy::copy_file;
use crate::pools::staging::{ABANDONED_FILE, PREVIOUS_FILE, STAGED_FILE, has_leftovers};
use crate::pools::{
    MoveProgress, PoolFiles, PoolFolder, parent_of, pool_of, sync_folder, unless_missing,
};
use crate::spec::BaseDisk;

/// Request to move a disk to another pool.
#[derive(Debug, Clone)]
pub struct DiskMove {
    /// Id of the disk, which is the name of its folder.
    pub disk: String,
    /// Kind of that folder; `None` for the folder of a VM.
    pub place: Option<Place>,
    /// VM whose guest may use the disk.
    pub vm: Option<String>,
    /// Complete image below the own disk of a VM.
    pub base: Option<BaseDisk>,
    /// The new pool.
    pub to: PoolFolder,
}

/// Record in the folder of a VM whose QEMU may be copying a disk.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct MirrorRecord {
    /// Id of the disk.
    pub(crate) disk: String,
    /// Its folder.
    pub(crate) folder: PathBuf,
    /// Logical unit of a volume.
    pub(crate) lun: Option<u8>,
}

/// Makes the staged copy the disk of the folder. Fails if the copy was withdrawn. The caller flushes the folder.
pub(crate) fn commit(folder: &Path) -> io::Result<()> {
    fs::rename(folder.join(STAGED_FILE), folder.join(DISK_FILE))
}

/// Prevents a later commit.
pub(crate) fn withdraw(folder: &Path) -> io::Result<()> {
    unless_missing(fs::rename(
        folder.join(STAGED_FILE),
        folder.join(ABANDONED_FILE),
    ))
    .map(drop)
}

impl PoolFiles {
    /// Returns the path at which the caller creates the new file of a disk.
    pub(crate) fn stage(&self, folder: &Path, pool: &PoolFolder) -> io::Result<PathBuf> {
        self.tidy(folder)?;
        let disk = folder.join(DISK_FILE);
        if pool_of(&disk).is_some() {
            symlink(fs::read_link(&disk)?, folder.join(PREVIOUS_FILE))?;
        }
        let real = self.prepare(&folder.join(STAGED_FILE), DISK_FILE, pool)?;
        crate::stamp_file::copy_to(folder, parent_of(&real))?;
        Ok(real)
    }

    /// Ends a change of pool, and deletes the file that is not the disk. Call this before a disk leaves its folder.
    pub(crate) fn tidy(&self, folder: &Path) -> io::Result<()> {
        if !has_leftovers(folder) {
            return Ok(());
        }
        // After this, no commit changes the disk any more.
        self.release(&folder.join(STAGED_FILE))?;
        self.release(&folder.join(ABANDONED_FILE))?;
        // A power loss must not take a commit back after the old file is deleted.
        sync_folder(folder)?;

        let previous = folder.join(PREVIOUS_FILE);
        let Some(old) = unless_missing(fs::read_link(&previous))? else {
            return Ok(());
        };
        let disk = folder.join(DISK_FILE);
        // A disk in a pool is a symlink, and `previous` links to the old file. If the disk still links there too, the
        // move was not committed, and only the extra link is removed.
        let is_replaced = if fs::symlink_metadata(&disk).is_ok_and(|metadata| metadata.is_file()) {
            true
        } else {
            unless_missing(fs::read_link(&disk))?.is_some_and(|new| new != old)
        };
        if is_replaced {
            self.release(&previous)
        } else {
            fs::remove_file(&previous)
        }
    }

    /// Moves a disk that no QEMU has open.
    pub(crate) fn move_idle_disk(
        &self,
        folder: &Path,
        claim: &MoveClaim<'_>,
        pool: &PoolFolder,
        progress: MoveProgress<'_>,
    ) -> io::Result<()> {
        claim.check_unopened()?;
        let source = File::open(folder.join(DISK_FILE))?;
        if is_locked(&source)? {
            return Err(in_use());
        }

        let moved = self
            .stage(folder, pool)
            .and_then(|real| copy_and_commit(&source, &real, folder, claim, progress));
        // After a failure the new file is left over, and after a success the old file.
        let tidied = self.tidy(folder);
        moved.and(tidied)
    }
}

/// Copies an idle disk to its staged file `real`, and makes the copy the disk of `folder`.
fn copy_and_commit(
    source: &File,
    real: &Path,
    folder: &Path,
    claim: &MoveClaim<'_>,
    progress: MoveProgress<'_>,
) -> io::Result<()> {
    let copy = copy_file(source, real, &mut |done_bytes, total_bytes| {
        claim.check_unopened()?;
        progress(done_bytes, total_bytes)
    })?;
    copy.sync_all()?;
    drop(copy);
    sync_folder(parent_of(real))?;

    // A guard of an earlier process may have started its QEMU meanwhile.
    if is_locked(source)? {
        return Err(in_use());
    }
    claim.while_unopened(|| commit(folder))?;
    sync_folder(folder)
}

fn in_use() -> io::Error {
    io::Error::new(io::ErrorKind::Interrupted, "other work has opened the disk")
}

/// Returns true if a QEMU has a file open. It then locks some bytes of the file.
fn is_locked(file: &File) -> io::Result<bool> {
    let mut lock = libc::flock {
        l_type: libc::F_WRLCK as _,
        l_whence: 0,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    };
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut lock))?;
    Ok(i32::from(lock.l_type) != libc::F_UNLCK)
}

/// Tracks the disks that are being opened, and those that change their pool. An opener never waits for a running copy
/// of the disk. Instead the copy becomes invalid, and its move fails.
#[derive(Default)]
pub(crate) struct DiskUses(Mutex<BTreeMap<String, DiskUse>>);

#[derive(Default, PartialEq)]
struct DiskUse {
    openers: usize,
    is_claimed: bool,
    /// True if the disk has had an opener since its claim.
    was_opened: bool,
}

/// Shows that some disks are being opened. It must last until QEMU has locked their files.
pub(crate) struct Opening<'a> {
    uses: &'a DiskUses,
    disks: Vec<String>,
}

/// The right to change the pool of a disk.
pub(crate) struct MoveClaim<'a> {
    uses: &'a DiskUses,
    disk: String,
}

impl DiskUses {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, DiskUse>> {
        self.0.lock()
    }

    fn change<T>(&self, disk: &str, change: impl FnOnce(&mut DiskUse) -> T) -> T {
        let mut all = self.lock();
        let known = all.entry(disk.to_owned()).or_default();
        let result = change(known);
        known.was_opened = known.is_claimed && (known.was_opened || known.openers > 0);
        if *known == DiskUse::default() {
            all.remove(disk);
        }
        result
    }

    pub(crate) fn open<'a>(&self, disks: impl IntoIterator<Item = &'a str>) -> Opening<'_> {
        let disks = Vec::from_iter(disks.into_iter().map(str::to_owned));
        for disk in &disks {
            self.change(disk, |usage| usage.openers += 1);
        }
        Opening { uses: self, disks }
    }

    pub(crate) fn claim(&self, disk: &str) -> io::Result<MoveClaim<'_>> {
        let was_claimed = self.change(disk, |usage| std::mem::replace(&mut usage.is_claimed, true));
        if was_claimed {
            return Err(io::Error::other("a disk is changing its pool"));
        }
        Ok(MoveClaim {
            uses: self,
            disk: disk.to_owned(),
        })
    }
}

impl MoveClaim<'_> {
    /// Fails if the disk has been opened since the claim.
    fn check_unopened(&self) -> io::Result<()> {
        self.while_unopened(|| Ok(()))
    }

    /// Does short work, unless the disk has been opened since the claim. No opener begins meanwhile.
    fn while_unopened(&self, work: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        self.uses.change(&self.disk, |usage| {
            if usage.was_opened {
                Err(in_use())
            } else {
                work()
            }
        })
    }
}

impl Drop for Opening<'_> {
    fn drop(&mut self) {
        for disk in &self.disks {
            self.uses.change(disk, |usage| usage.openers -= 1);
        }
    }
}

impl Drop for MoveClaim<'_> {
    fn drop(&mut self) {
        self.uses
            .change(&self.disk, |usage| usage.is_claimed = false);
    }
}
