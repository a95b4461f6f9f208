//! Writes a fetch to the disk. The content grows under a hidden name beside the target, and is renamed to the target
//! when it is complete.
//!
//! ```text
//! .NAME.<hash>.part      grows in the listing's order -> renamed to NAME
//! .NAME.<time>.replaced  the folder that was replaced -> removed; after a kill, by the next fetch that replaces NAME
//! ```
//!
//! Only verified bytes are written, and in order. So after a crash of the process, the lengths of the files show how
//! far the fetch was. After a crash of the host, or a change by another program, they may be wrong. So content from an
//! earlier fetch is hashed again, and the hash of the whole is checked at the end. All functions here block.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use blixard_core::BlobHash;
use nix::fcntl::{Flock, FlockArg};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use super::listing::{Kind, Listing};
use blixard_blobs::PIECE_BYTES;
use blixard_runtime::clock;

/// Bytes that are read at once from an earlier fetch.
const READ_BYTES: usize = 1 << 20;
/// Mode of an unfinished folder, which only its owner can open.
const FOLDER_MODE: u32 = 0o700;
/// Mode of an unfinished file.
const FILE_MODE: u32 = 0o600;
/// Bytes that stay free on the target's disk, for other data.
const RESERVE_BYTES: u64 = 16 << 20;
/// Digits of the hash in the name of an unfinished fetch: enough to distinguish two shares.
const NAME_DIGITS: usize = 16;
/// Suffix in the name of a folder that was replaced.
const REPLACED: &str = ".replaced";

/// Reason why a fetch cannot be written to its target.
#[derive(Debug, thiserror::Error)]
pub enum StagingError {
    /// The target exists.
    #[error("{} exists already", .0.display())]
    Exists(PathBuf),
    /// The target is a folder, and the share is a file.
    #[error("{} is a folder, which a file cannot replace", .0.display())]
    Folder(PathBuf),
    /// Another fetch is writing to the same target.
    #[error("another fetch of this share is running: {} is in use", .0.display())]
    InUse(PathBuf),
    /// A file or folder exists that no fetch of this user has created.
    #[error("{} exists, but no fetch of this user has created it: remove it", .0.display())]
    Foreign(PathBuf),
    /// The disk is too small.
    #[error(
        "not enough disk space for {needed_bytes} bytes in {}: {free_bytes} are free, of which {RESERVE_BYTES} are \
         reserved; free some, or choose another target",
        folder.display()
    )]
    NoSpace {
        /// Folder of the target.
        folder: PathBuf,
        /// Bytes that are still missing.
        needed_bytes: u64,
        /// Free bytes on the disk.
        free_bytes: u64,
    },
    /// The partial files of an earlier fetch are damaged.
    #[error(
        "the partial content of an earlier fetch in {} was damaged, and is removed: fetch the share again", .0.display()
    )]
    Damaged(PathBuf),
    /// The disk failed.
    #[error("write {}: {source}", path.display())]
    Disk {
        /// File or folder that was accessed.
        path: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
}

fn disk(path: &Path) -> impl FnOnce(io::Error) -> StagingError + use<> {
    let path = path.to_owned();
    |source| StagingError::Disk { path, source }
}

/// A file that is not empty, with its range in the content of the share.
#[derive(Debug)]
struct Piece {
    path: PathBuf,
    begin: u64,
    end: u64,
}

/// State of a fetch on the disk.
#[derive(Debug)]
pub(super) struct Staging {
    listing: Arc<Listing>,
    target: PathBuf,
    /// Hidden file or folder beside the target, in which the content grows.
    root: PathBuf,
    pieces: Vec<Piece>,
    /// Length of the content that is on the disk, from its beginning.
    done_bytes: u64,
    /// File that was written last, with its index in `pieces`.
    open: Option<(usize, File)>,
    /// Hash of the content so far. Set only when some of it comes from an earlier fetch.
    check: Option<Box<blake3::Hasher>>,
    /// Held until the end, so that no other fetch writes here.
    _lock: Flock<File>,
}

impl Staging {
    /// Begins a fetch, or continues an earlier one to the same target.
    ///
    /// # Errors
    /// When the target exists and may not be replaced, another fetch is writing to it, or the disk is too small.
    pub(super) fn open(
        listing: Arc<Listing>,
        hash: BlobHash,
        target: &Path,
        is_replacing: bool,
    ) -> Result<Self, StagingError> {
        // `components` drops a slash at the end: a file cannot be renamed to a path that has one.
        let target: PathBuf = std::path::absolute(target)
            .map_err(disk(target))?
            .components()
            .collect();
        check_target(&target, listing.is_folder(), is_replacing)?;
        let digits: String = hash.to_string().chars().take(NAME_DIGITS).collect();
        let root = beside(&target, &format!(".{digits}.part"));
        let lock = lock_root(&root, listing.is_folder())?;
        let mut staging = Self {
            pieces: pieces(&listing, &root),
            listing,
            target,
            root,
            done_bytes: 0,
            open: None,
            check: None,
            _lock: lock,
        };
        staging.create_folders()?;
        staging.resume()?;
        staging.check_space()?;
        Ok(staging)
    }

    /// Returns the length of the content that is on the disk.
    pub(super) fn done_bytes(&self) -> u64 {
        self.done_bytes
    }

    fn create_folders(&self) -> Result<(), StagingError> {
        for entry in self
            .listing
            .entries
            .iter()
            .filter(|entry| entry.kind == Kind::Folder && !entry.path.is_empty())
        {
            let path = below(&self.root, &entry.path);
            match DirBuilder::new().mode(FOLDER_MODE).create(&path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    // The folder may have its final mode already, if an earlier fetch crashed at its end.
                    if !path.symlink_metadata().is_ok_and(|meta| meta.is_dir()) {
                        return Err(StagingError::Foreign(path));
                    }
                    fs::set_permissions(&path, Permissions::from_mode(FOLDER_MODE))
                        .map_err(disk(&path))?;
                }
                made => made.map_err(disk(&path))?,
            }
        }
        Ok(())
    }

    /// Determines the progress of an earlier fetch, and hashes its content.
    fn resume(&mut self) -> Result<(), StagingError> {
        for piece in &self.pieces {
            let Ok(meta) = piece.path.symlink_metadata() else {
                break;
            };
            if !meta.is_file() {
                return Err(StagingError::Foreign(piece.path.clone()));
            }
            let bytes = meta.len().min(piece.end - piece.begin);
            self.done_bytes = piece.begin + bytes;
            if self.done_bytes < piece.end {
                break;
            }
        }
        if self.done_bytes < self.listing.bytes() {
            // A request has to begin at a multiple of `PIECE_BYTES`, the unit in which a blob is verified.
            self.done_bytes -= self.done_bytes % PIECE_BYTES;
        }
        if self.done_bytes == 0 {
            return Ok(());
        }
        let mut check = Box::<blake3::Hasher>::default();
        let mut buffer = vec![0; READ_BYTES];
        let mut left = self.done_bytes;
        for piece in &self.pieces {
            let file = reopen(&piece.path)?;
            let mut at = 0;
            let end = left.min(piece.end - piece.begin);
            while at < end {
                let length = READ_BYTES.min(usize::try_from(end - at).unwrap_or(READ_BYTES));
                file.read_exact_at(&mut buffer[..length], at)
                    .map_err(disk(&piece.path))?;
                check.update(&buffer[..length]);
                at += length as u64;
            }
            left -= end;
            if left == 0 {
                break;
            }
        }
        self.check = Some(check);
        Ok(())
    }

    fn check_space(&self) -> Result<(), StagingError> {
        let folder = self.root.parent().unwrap_or(&self.root);
        let Ok(space) = rustix::fs::statvfs(folder) else {
            return Ok(());
        };
        let free_bytes = space.f_bavail.saturating_mul(space.f_frsize);
        let needed_bytes = self.listing.bytes() - self.done_bytes;
        if needed_bytes > 0 && free_bytes.saturating_sub(RESERVE_BYTES) < needed_bytes {
            return Err(StagingError::NoSpace {
                folder: folder.to_owned(),
                needed_bytes,
                free_bytes,
            });
        }
        Ok(())
    }

    /// Writes the next bytes of the content.
    ///
    /// # Errors
    /// When the disk fails or is full.
    pub(super) fn write(&mut self, mut bytes: &[u8]) -> Result<(), StagingError> {
        if let Some(check) = &mut self.check {
            check.update(bytes);
        }
        while !bytes.is_empty() {
            let number = self
                .pieces
                .partition_point(|piece| piece.end <= self.done_bytes);
            let piece = &self.pieces[number];
            if self.open.as_ref().is_none_or(|(open, _)| *open != number) {
                self.open = Some((number, reopen(&piece.path)?));
            }
            let (_, file) = self.open.as_ref().expect("it was opened just now");
            let room = usize::try_from(piece.end - self.done_bytes).unwrap_or(usize::MAX);
            let (now, later) = bytes.split_at(bytes.len().min(room));
            file.write_all_at(now, self.done_bytes - piece.begin)
                .map_err(disk(&piece.path))?;
            self.done_bytes += now.len() as u64;
            bytes = later;
        }
        Ok(())
    }

    /// Moves the complete file or folder to its target in one step. Returns its path, and that of a replaced folder
    /// that could not be removed.
    ///
    /// # Errors
    /// When the content is damaged, the disk fails, or the target was created in the meantime and may not be replaced.
    pub(super) fn finish(
        mut self,
        is_replacing: bool,
    ) -> Result<(PathBuf, Option<PathBuf>), StagingError> {
        self.open = None;
        if let (Some(check), Some(content)) = (self.check.take(), self.listing.content)
            && *check.finalize().as_bytes() != content.hash.0
        {
            remove(&self.root).map_err(disk(&self.root))?;
            return Err(StagingError::Damaged(self.root));
        }
        self.apply_metadata()?;
        let sync = || blixard_runtime::flush::flush_file_system(&File::open(&self.root)?);
        // A root without read permission cannot be opened. The kernel writes its content to the disk later.
        match sync() {
            Err(error) if error.kind() != io::ErrorKind::PermissionDenied => {
                return Err(disk(&self.root)(error));
            }
            _ => {}
        }
        check_target(&self.target, self.listing.is_folder(), is_replacing)?;
        let leftover = self.move_to_target(is_replacing)?;
        if let Some(folder) = self.target.parent() {
            File::open(folder)
                .and_then(|folder| folder.sync_all())
                .map_err(disk(folder))?;
        }
        if is_replacing {
            remove_replaced(&self.target);
        }
        Ok((self.target, leftover))
    }

    /// Renames the root to the target. Returns the path of a replaced folder that could not be removed.
    fn move_to_target(&self, is_replacing: bool) -> Result<Option<PathBuf>, StagingError> {
        if is_replacing && !self.listing.is_folder() {
            // The kernel replaces a file by a file in one step, but never a folder by a file.
            fs::rename(&self.root, &self.target).map_err(disk(&self.target))?;
            return Ok(None);
        }
        if !is_replacing || self.target.symlink_metadata().is_err() {
            move_to_free_target(&self.root, &self.target)?;
            return Ok(None);
        }
        let old = beside(&self.target, &format!(".{}{REPLACED}", clock::now().0));
        replace(&self.root, &self.target, &old)?;
        match remove(&old) {
            Ok(()) => Ok(None),
            Err(_) => Ok(Some(old)),
        }
    }

    /// Creates links, sets the lengths of files, and sets all modes. Folders come last, the innermost first.
    fn apply_metadata(&self) -> Result<(), StagingError> {
        for entry in &self.listing.entries {
            let path = below(&self.root, &entry.path);
            match &entry.kind {
                Kind::Folder => {}
                Kind::File(_) => {
                    let file = reopen(&path)?;
                    // An earlier fetch may have left a longer file.
                    let Kind::File(bytes) = entry.kind else {
                        continue;
                    };
                    file.set_len(bytes).map_err(disk(&path))?;
                    file.set_permissions(Permissions::from_mode(entry.mode))
                        .map_err(disk(&path))?;
                }
                Kind::Link(target) => {
                    if path.symlink_metadata().is_ok() {
                        fs::remove_file(&path).map_err(disk(&path))?;
                    }
                    std::os::unix::fs::symlink(OsStr::from_bytes(target), &path)
                        .map_err(disk(&path))?;
                }
            }
        }
        for entry in self
            .listing
            .entries
            .iter()
            .rev()
            .filter(|entry| entry.kind == Kind::Folder)
        {
            let path = below(&self.root, &entry.path);
            fs::set_permissions(&path, Permissions::from_mode(entry.mode)).map_err(disk(&path))?;
        }
        Ok(())
    }
}

/// Checks that the target may be created or replaced.
fn check_target(target: &Path, is_folder: bool, is_replacing: bool) -> Result<(), StagingError> {
    if !is_folder && target.is_dir() {
        return Err(StagingError::Folder(target.to_owned()));
    }
    if !is_replacing && target.symlink_metadata().is_ok() {
        return Err(StagingError::Exists(target.to_owned()));
    }
    Ok(())
}

/// Returns a hidden path beside a target.
fn beside(target: &Path, ending: &str) -> PathBuf {
    let mut name = [b".", target.file_name().unwrap_or_default().as_bytes()].concat();
    // The name of the target may be close to the length limit of the file system.
    name.truncate(200);
    name.extend_from_slice(ending.as_bytes());
    target.with_file_name(OsStr::from_bytes(&name))
}

fn below(root: &Path, path: &[u8]) -> PathBuf {
    if path.is_empty() {
        root.to_owned()
    } else {
        root.join(OsStr::from_bytes(path))
    }
}

fn pieces(listing: &Listing, root: &Path) -> Vec<Piece> {
    let mut begin = 0;
    let mut pieces = Vec::new();
    for entry in &listing.entries {
        if let Kind::File(bytes) = entry.kind
            && bytes > 0
        {
            pieces.push(Piece {
                path: below(root, &entry.path),
                begin,
                end: begin + bytes,
            });
            begin += bytes;
        }
    }
    pieces
}

/// Creates the root of a fetch, or takes over the one that an earlier fetch of this user has left, and locks it.
fn lock_root(root: &Path, is_folder: bool) -> Result<Flock<File>, StagingError> {
    let made = if is_folder {
        DirBuilder::new().mode(FOLDER_MODE).create(root)
    } else {
        OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(FILE_MODE)
            .open(root)
            .map(drop)
    };
    match made {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => reuse_root(root, is_folder)?,
        // Owner and mode of a new root are not checked: some file systems, such as FAT, do not store them.
        made => made.map_err(disk(root))?,
    }
    let flags = nix::libc::O_NOFOLLOW | if is_folder { nix::libc::O_DIRECTORY } else { 0 };
    let opened = OpenOptions::new()
        .read(true)
        .write(!is_folder)
        .custom_flags(flags)
        .open(root)
        .map_err(disk(root))?;
    Flock::lock(opened, FlockArg::LockExclusiveNonblock)
        .map_err(|_| StagingError::InUse(root.to_owned()))
}

/// Makes an existing root accessible to this user only. Fails when no fetch of this user can have created it.
fn reuse_root(root: &Path, is_folder: bool) -> Result<(), StagingError> {
    let meta = root.symlink_metadata().map_err(disk(root))?;
    let is_kind = if is_folder {
        meta.is_dir()
    } else {
        meta.is_file()
    };
    if !is_kind || meta.uid() != nix::unistd::geteuid().as_raw() {
        return Err(StagingError::Foreign(root.to_owned()));
    }
    // The root may have its final mode already.
    let mode = if is_folder { FOLDER_MODE } else { FILE_MODE };
    fs::set_permissions(root, Permissions::from_mode(mode)).map_err(disk(root))
}

/// Opens a file of the fetch, and creates it if needed. Does not follow a link in its place.
fn reopen(path: &Path) -> Result<File, StagingError> {
    if path
        .symlink_metadata()
        .is_ok_and(|meta| meta.is_file() && meta.mode() & FILE_MODE != FILE_MODE)
    {
        fs::set_permissions(path, Permissions::from_mode(FILE_MODE)).map_err(disk(path))?;
    }
    let mut file = OpenOptions::new();
    file.read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(FILE_MODE)
        .custom_flags(nix::libc::O_NOFOLLOW);
    file.open(path).map_err(disk(path))
}

/// Renames a path without replacing `to`. A file system without `RENAME_NOREPLACE` gets a plain rename, so the caller
/// has to check first that `to` does not exist.
fn rename(from: &Path, to: &Path) -> io::Result<()> {
    match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        Err(Errno::INVAL | Errno::NOTSUP) => fs::rename(from, to),
        renamed => Ok(renamed?),
    }
}

/// Moves the complete root to a target that does not exist.
fn move_to_free_target(root: &Path, target: &Path) -> Result<(), StagingError> {
    rename(root, target).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => StagingError::Exists(target.to_owned()),
        _ => disk(target)(error),
    })
}

/// Moves the complete folder to an existing target, whose previous content is at `old` afterwards.
fn replace(root: &Path, target: &Path, old: &Path) -> Result<(), StagingError> {
    // The new folder first gets the name `old`. An exchange with `root` would leave the replaced folder at `root`, and
    // after a kill the next fetch would take it for its own partial content.
    rename(root, old).map_err(disk(root))?;
    if renameat_with(CWD, old, CWD, target, RenameFlags::EXCHANGE).is_ok() {
        return Ok(());
    }
    // Not every file system supports the exchange. Without it, there is no target for a moment. After a kill in that
    // moment both folders are complete, and the next fetch continues with the new folder at `root`.
    rename(old, root).map_err(disk(old))?;
    rename(target, old).map_err(disk(target))?;
    if let Err(error) = move_to_free_target(root, target) {
        rename(old, target).map_err(disk(old))?;
        return Err(error);
    }
    Ok(())
}

/// Removes folders that earlier fetches to this target replaced, but were killed before they could remove.
fn remove_replaced(target: &Path) {
    let Some(Ok(entries)) = target.parent().map(fs::read_dir) else {
        return;
    };
    let begin = beside(target, ".");
    for entry in entries.flatten() {
        let path = entry.path();
        if !is_replaced_folder(&path, &begin) {
            continue;
        }
        // A fetch that is replacing the target has its folder under such a name for a moment, and holds its lock.
        let is_free = File::open(&path)
            .is_ok_and(|folder| Flock::lock(folder, FlockArg::LockExclusiveNonblock).is_ok());
        if is_free && let Err(error) = remove(&path) {
            tracing::debug!(path = %path.display(), %error, "failed to remove a folder that an earlier fetch replaced");
        }
    }
}

/// Returns true for a folder whose path is `begin`, a time in digits, and [`REPLACED`].
fn is_replaced_folder(path: &Path, begin: &Path) -> bool {
    let bytes = path.as_os_str().as_bytes();
    let Some(rest) = bytes.strip_prefix(begin.as_os_str().as_bytes()) else {
        return false;
    };
    let Some(time) = rest.strip_suffix(REPLACED.as_bytes()) else {
        return false;
    };
    !time.is_empty() && time.iter().all(u8::is_ascii_digit) && path.is_dir()
}

/// Removes a file, or a folder with its content, regardless of the modes. Does not follow links.
fn remove(path: &Path) -> io::Result<()> {
    if !path.symlink_metadata()?.is_dir() {
        return fs::remove_file(path);
    }
    let mut rest = vec![path.to_owned()];
    while let Some(folder) = rest.pop() {
        fs::set_permissions(&folder, Permissions::from_mode(FOLDER_MODE))?;
        for entry in fs::read_dir(&folder)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                rest.push(entry.path());
            }
        }
    }
    fs::remove_dir_all(path)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_exists_at_any_moment_while_it_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let [root, target, old] = ["root", "target", "old"].map(|name| dir.path().join(name));
        fs::create_dir(&target).unwrap();
        std::thread::scope(|scope| {
            let replacing = scope.spawn(|| {
                for _ in 0..1000 {
                    fs::create_dir(&root).unwrap();
                    replace(&root, &target, &old).unwrap();
                    fs::remove_dir(&old).unwrap();
                }
            });
            while !replacing.is_finished() {
                assert!(target.is_dir());
            }
        });
    }
}
