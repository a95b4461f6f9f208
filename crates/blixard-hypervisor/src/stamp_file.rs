//! Keeps the stamp of a disk beside its data. The content of a stamp means nothing here.
//!
//! ```text
//! ROOT/ID/stamp.json                        the stamp, or a note of it if the disk is in a pool
//! PATH/blixard-POOL/ID-RANDOM/stamp.json    the stamp of the disk in that pool
//! ```
//!
//! The note is a second copy of the stamp, outside the pool. A pool that is mounted again with old content has an older
//! stamp than the note, which reveals the loss. The caller allows only one writer for each disk, but the disk may
//! change its pool at any moment.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use crate::folder::{DISK_FILE, replace_file};
use crate::pools::staging::{STAGED_FILE, has_leftovers};
use crate::pools::{has_entry, parent_of, pool_of, sync_folder, unless_missing};

/// Name of the file.
pub const STAMP_FILE: &str = "stamp.json";

/// Returns the folder that really holds `file`. A file in a pool is a symlink in `folder`, and the result is then the
/// folder of the link's target. Returns `None` if there is neither a file nor a link.
fn folder_of_data(folder: &Path, file: &str) -> io::Result<Option<PathBuf>> {
    let path = folder.join(file);
    if pool_of(&path).is_some() {
        let target = unless_missing(fs::read_link(&path))?;
        return Ok(target.map(|target| parent_of(&target).to_owned()));
    }
    Ok(has_entry(&path)?.then(|| folder.to_owned()))
}

/// Reads the stamp beside the data of the disk in a folder. The caller knows that its pool is available.
pub fn read(folder: &Path) -> io::Result<Option<Vec<u8>>> {
    loop {
        let Some(beside) = folder_of_data(folder, DISK_FILE)? else {
            return Ok(None);
        };
        let content = unless_missing(fs::read(beside.join(STAMP_FILE)))?;
        // A change of pool deletes the old folder. So a missing stamp counts only if the disk has not moved meanwhile.
        if content.is_some() || folder_of_data(folder, DISK_FILE)? == Some(beside) {
            return Ok(content);
        }
    }
}

/// Reads the last stamp that was written for the disk in a folder. It touches no pool.
pub fn read_note(folder: &Path) -> io::Result<Option<Vec<u8>>> {
    unless_missing(fs::read(folder.join(STAMP_FILE)))
}

/// Writes the stamp of the disk in a folder durably, and leaves its note as it is.
pub fn write_without_note(folder: &Path, content: &[u8]) -> io::Result<()> {
    write_beside_data(folder, content).map(drop)
}

/// Writes the stamp beside the disk, and beside the staged copy of a running change of pool. Returns the folders that
/// have got the stamp.
fn write_beside_data(folder: &Path, content: &[u8]) -> io::Result<Vec<PathBuf>> {
    let mut written = Vec::new();
    // The disk is looked up a second time, because a change of pool may commit meanwhile and turn the staged file into
    // the disk.
    for file in [DISK_FILE, STAGED_FILE, DISK_FILE] {
        let Some(beside) = folder_of_data(folder, file)? else {
            continue;
        };
        if written.contains(&beside) {
            continue;
        }
        match replace_file(&beside.join(STAMP_FILE), content) {
            Ok(()) => written.push(beside),
            // Only a failure beside the present disk counts. Any other folder is the old one, which is being deleted,
            // or a staged one. If the stamp cannot be written there, the copy of the data fails too.
            Err(_) if folder_of_data(folder, DISK_FILE)?.as_ref() != Some(&beside) => {}
            Err(error) => return Err(error),
        }
    }
    if written.is_empty() {
        return Err(io::Error::other("the disk has no file"));
    }
    Ok(written)
}

/// Writes the stamp of the disk in a folder, durably, and then its note.
pub fn write(folder: &Path, content: &[u8]) -> io::Result<()> {
    let written = write_beside_data(folder, content)?;
    if written.iter().any(|beside| beside == folder) {
        return Ok(());
    }
    // A change of pool has files here, so the disk may be moving back into this folder. The note then becomes the
    // stamp, and must be durable.
    if has_leftovers(folder) {
        return replace_file(&folder.join(STAMP_FILE), content);
    }
    // The note is best effort, because the cluster knows most of what it would show. It is not flushed, and an error in
    // the root folder must not fail the write for a disk in a pool.
    let _ = write_note(folder, content);
    Ok(())
}

fn write_note(folder: &Path, content: &[u8]) -> io::Result<()> {
    let temporary = folder.join("stamp.note");
    let mut options = File::options();
    options.create(true).write(true).truncate(true).mode(0o600);
    options.open(&temporary)?.write_all(content)?;
    fs::rename(temporary, folder.join(STAMP_FILE))
}

/// Removes the stamp of a disk that has no file any more.
pub fn remove_note(folder: &Path) -> io::Result<()> {
    match unless_missing(fs::remove_file(folder.join(STAMP_FILE)))? {
        Some(()) => sync_folder(folder),
        None => Ok(()),
    }
}

/// Removes the stamp of the disk in a folder, and its note.
pub fn remove(folder: &Path) -> io::Result<()> {
    if let Some(beside) = folder_of_data(folder, DISK_FILE)? {
        remove_note(&beside)?;
    }
    remove_note(folder)
}

/// Gives the stamp of the disk in a folder to its copy in the folder `to`, which has just been staged.
pub(crate) fn copy_to(folder: &Path, to: &Path) -> io::Result<()> {
    let Some(content) = read(folder)? else {
        return Ok(());
    };
    let path = to.join(STAMP_FILE);
    if to == folder {
        // The note becomes the stamp.
        if read_note(folder)?.as_ref() != Some(&content) {
            return replace_file(&path, &content);
        }
        return File::open(path)?.sync_all().and(sync_folder(folder));
    }

    let mut options = File::options();
    match options.create_new(true).write(true).mode(0o600).open(path) {
        Ok(mut file) => file.write_all(&content).and_then(|()| file.sync_all())?,
        // A writer has seen the staged file, and has a later stamp.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        Err(error) => return Err(error),
    }
    sync_folder(to)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::disk_move;
    use crate::pools::{PoolFiles, PoolFolder};

    /// Returns the files of a root folder, the folder of a disk in it, and a pool.
    fn disk_in_root(dir: &Path) -> (PoolFiles, PathBuf, PoolFolder) {
        let folder = dir.join("root/disk");
        let pool = dir.join(format!("blixard-{}", blixard_core::PoolId([1; 8])));
        for path in [&folder, &pool] {
            fs::create_dir_all(path).unwrap();
        }
        fs::write(folder.join(DISK_FILE), "data").unwrap();
        let files = PoolFiles::new(&dir.join("root"));
        (files, folder, PoolFolder::At(pool))
    }

    #[test]
    fn a_stamp_follows_its_disk_into_a_pool_and_back() {
        let dir = tempfile::tempdir().unwrap();
        let (files, folder, pool) = disk_in_root(dir.path());
        write(&folder, b"1").unwrap();

        fs::write(files.stage(&folder, &pool).unwrap(), "data").unwrap();
        disk_move::commit(&folder).unwrap();
        assert_eq!(read(&folder).unwrap().unwrap(), b"1");

        fs::write(files.stage(&folder, &PoolFolder::Root).unwrap(), "data").unwrap();
        write(&folder, b"2").unwrap();
        disk_move::commit(&folder).unwrap();
        assert_eq!(read(&folder).unwrap().unwrap(), b"2");
    }

    #[test]
    fn a_stamp_that_is_written_during_a_change_of_pool_reaches_the_new_pool() {
        let dir = tempfile::tempdir().unwrap();
        let (files, folder, pool) = disk_in_root(dir.path());
        write(&folder, b"1").unwrap();
        let real = files.stage(&folder, &pool).unwrap();
        fs::write(&real, "data").unwrap();

        write(&folder, b"2").unwrap();
        disk_move::commit(&folder).unwrap();

        assert_eq!(read(&folder).unwrap().unwrap(), b"2");
        fs::write(real.with_file_name(STAMP_FILE), "old").unwrap();
        assert_eq!(read(&folder).unwrap().unwrap(), b"old");
        assert_eq!(read_note(&folder).unwrap().unwrap(), b"2");
    }
}
