//! Files that only their owner can read.

use std::fs::{DirBuilder, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Context;

/// Counts the writes of this process, to give each its own temporary file.
static WRITES: AtomicU64 = AtomicU64::new(0);

/// Writes a file that only its owner can read, completely or not at all. Creates missing directories with the same
/// protection.
///
/// # Errors
/// When the file cannot be written.
pub fn write_private(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    write_and_rename(path, content).with_context(|| format!("write {}", path.display()))
}

fn write_and_rename(path: &Path, content: &[u8]) -> std::io::Result<()> {
    if let Some(parent) = path.parent() {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(parent)?;
    }

    // Each write has its own temporary file, because two writers may write the same file at once.
    let number = WRITES.fetch_add(1, Ordering::Relaxed);
    let fresh = path.with_extension(format!("fresh-{}-{number}", std::process::id()));
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&fresh)?;
    let written = file
        .write_all(content)
        .and_then(|()| file.sync_all())
        .and_then(|()| std::fs::rename(&fresh, path));
    if let Err(error) = written {
        // On a full disk, each retry would leave another file, and take the space that becomes free.
        let _ = std::fs::remove_file(&fresh);
        return Err(error);
    }

    // The new name is durable only once its folder is flushed.
    if let Some(parent) = path.parent() {
        std::fs::File::open(parent)?.sync_all()?;
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_write_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.json");
        // A file cannot replace a directory, so the last step fails.
        std::fs::create_dir(&path).unwrap();
        assert!(write_private(&path, b"{}").is_err());
        let left: Vec<_> = std::fs::read_dir(dir.path())
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .collect();
        assert_eq!(left, [path]);
    }
}
