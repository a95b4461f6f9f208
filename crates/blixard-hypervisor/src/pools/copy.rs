//! Copies files and folders from one pool to another.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::{CWD, RenameFlags};

use super::{MoveProgress, PoolFiles, PoolFolder, parent_of, sync_folder};

/// Bytes between two reports of progress.
const STEP_BYTES: u64 = 16 << 20;

/// Copies a file with its holes and its time of change, and does not flush the copy.
pub(crate) fn copy_file(
    mut source: &File,
    to: &Path,
    progress: MoveProgress<'_>,
) -> io::Result<File> {
    let facts = source.metadata()?;
    let mut target = OpenOptions::new()
        .create_new(true)
        .write(true)
        .mode(0o600)
        .open(to)?;

    let mut at = 0;
    let mut done_bytes = 0;
    while at < facts.len() {
        let start = match rustix::fs::seek(source, rustix::fs::SeekFrom::Data(at)) {
            Err(rustix::io::Errno::NXIO) => break,
            start => start?,
        };
        let hole = rustix::fs::seek(source, rustix::fs::SeekFrom::Hole(start))?;
        at = hole.min(start + STEP_BYTES);

        source.seek(SeekFrom::Start(start))?;
        target.seek(SeekFrom::Start(start))?;
        if io::copy(&mut source.take(at - start), &mut target)? != at - start {
            return Err(io::Error::other("the file has shrunk during its copy"));
        }
        done_bytes += at - start;
        progress(done_bytes, done_bytes.max(facts.blocks() * 512))?;
    }
    target.set_len(facts.len())?;
    // Some file systems let only the owner of the mount set a time. The time is only displayed.
    let _ = target.set_modified(facts.modified()?);
    Ok(target)
}

fn copy_tree(from: &Path, to: &Path, progress: MoveProgress<'_>) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let to = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_tree(&entry.path(), &to, progress)?;
        } else {
            copy_file(&File::open(entry.path())?, &to, progress)?;
        }
    }
    Ok(())
}

impl PoolFiles {
    /// Moves a folder to a pool. Its path stays valid for readers at all times. Nothing may write to it meanwhile.
    pub fn move_folder(
        &self,
        path: &Path,
        pool: &PoolFolder,
        progress: MoveProgress<'_>,
    ) -> io::Result<()> {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let spare = spare_of(path);
        let moved = self.prepare(&spare, &name, pool).and_then(|real| {
            // One `syncfs` flushes all files. It reports only the write errors since its descriptor was opened, so the
            // folder is opened before the copy.
            let parent = File::open(parent_of(&real))?;
            copy_tree(path, &real, progress)?;
            rustix::fs::syncfs(&parent)?;

            // This is the caller's last chance to cancel the move, by returning an error.
            progress(1, 1)?;
            rustix::fs::renameat_with(CWD, &spare, CWD, path, RenameFlags::EXCHANGE).map_err(
                |error| {
                    io::Error::other(format!("exchange two names in the data directory: {error}"))
                },
            )
        });
        moved.and(self.end_folder_move(path))
    }

    /// Deletes the incomplete or the old copy that the move of a folder has left.
    pub fn end_folder_move(&self, path: &Path) -> io::Result<()> {
        let spare = spare_of(path);
        if !super::has_entry(&spare)? {
            return Ok(());
        }
        // A power loss must not bring the old copy back after its deletion.
        sync_folder(parent_of(path))?;
        self.release(&spare)
    }
}

/// Returns the path that has the new copy during a move, and the old copy after the exchange.
fn spare_of(path: &Path) -> std::path::PathBuf {
    path.with_extension("moved")
}
