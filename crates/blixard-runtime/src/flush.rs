//! Flushes many files at once.

use std::fs::File;
use std::io;

/// Writes all changes of the file system with this file to its disk. It blocks.
#[cfg(target_os = "linux")]
pub fn flush_file_system(file: &File) -> io::Result<()> {
    Ok(rustix::fs::syncfs(file)?)
}

/// Has all changes of all file systems written, and waits until the disk with this file has emptied its cache. It blocks.
#[cfg(not(target_os = "linux"))]
pub fn flush_file_system(file: &File) -> io::Result<()> {
    rustix::fs::sync();
    file.sync_all()
}
