//! Stores the values of documents, each in a file that is named by its hash.
//!
//! A value is small, so it is written, read, sent and checked as a whole. A file whose content does not match its name
//! is removed, and the value is fetched again from another member. A value whose file cannot be read is fetched again
//! as well, but its file stays: it may be the last copy.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use blixard_core::BlobHash;
use parking_lot::{Mutex, MutexGuard};

use super::VALUE_BYTES_MAX;
use blixard_runtime::damage::read_bounded;
use blixard_runtime::private_file::write_private;
use blixard_runtime::tasks;

/// Values on this node. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Values {
    dir: Arc<Path>,
    /// Values whose files exist. True when the last read succeeded.
    present: Arc<Mutex<BTreeMap<BlobHash, bool>>>,
}

impl Values {
    /// Opens a folder of values, or creates it, and removes files that a crash left incomplete. Blocks.
    pub(super) fn open(dir: &Path) -> anyhow::Result<Self> {
        let present = Self::list_and_clean(dir)
            .with_context(|| format!("open the values of documents in {}", dir.display()))?;
        Ok(Self {
            dir: dir.into(),
            present: Arc::new(Mutex::new(present)),
        })
    }

    /// Lists the values in a folder, and removes each file whose name is not a hash.
    fn list_and_clean(dir: &Path) -> io::Result<BTreeMap<BlobHash, bool>> {
        fs::create_dir_all(dir)?;
        let mut present = BTreeMap::new();
        for file in fs::read_dir(dir)? {
            let file = file?;
            match file.file_name().to_str().and_then(|name| name.parse().ok()) {
                Some(hash) => {
                    present.insert(hash, true);
                }
                None => fs::remove_file(file.path())?,
            }
        }
        Ok(present)
    }

    fn present(&self) -> MutexGuard<'_, BTreeMap<BlobHash, bool>> {
        self.present.lock()
    }

    fn path(&self, hash: BlobHash) -> PathBuf {
        self.dir.join(hash.to_string())
    }

    /// Returns true when the value is on this node and its last read succeeded.
    pub(super) fn has(&self, hash: BlobHash) -> bool {
        self.present().get(&hash) == Some(&true)
    }

    /// Returns all values whose files exist, with true when the last read succeeded.
    pub(super) fn all(&self) -> BTreeMap<BlobHash, bool> {
        self.present().clone()
    }

    /// Stores a value. It is on the disk when this returns.
    pub(super) async fn put(&self, value: Vec<u8>) -> anyhow::Result<BlobHash> {
        let hash = BlobHash(*blake3::hash(&value).as_bytes());
        // A value whose file cannot be read is written again.
        if self.get(hash).await.is_some() {
            return Ok(hash);
        }
        let values = self.clone();
        let write = move || -> anyhow::Result<()> {
            write_private(&values.path(hash), &value)?;
            // Recorded here and not by the caller, which may have been cancelled. A file that is missing from this map
            // would never be removed.
            values.present().insert(hash, true);
            Ok(())
        };
        tasks::blocking(write).await.context("write a value")??;
        Ok(hash)
    }

    /// Returns a value after checking its hash. Returns `None` when the value is missing, damaged or cannot be read.
    pub(super) async fn get(&self, hash: BlobHash) -> Option<Vec<u8>> {
        if !self.present().contains_key(&hash) {
            return None;
        }
        let path = self.path(hash);
        let read = tasks::blocking(move || read_bounded(&path, VALUE_BYTES_MAX))
            .await
            .and_then(|read| read);
        if let Some(is_readable) = self.present().get_mut(&hash) {
            *is_readable = read.is_ok();
        }
        match read {
            Ok(value) if *blake3::hash(&value).as_bytes() == hash.0 => return Some(value),
            Ok(_) => {
                tracing::warn!(%hash, "the file of a value is damaged; fetching the value again")
            }
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::InvalidData
                ) =>
            {
                tracing::warn!(%hash, %error, "the file of a value is missing; fetching the value again");
            }
            Err(error) => {
                tracing::warn!(%hash, %error, "failed to read the file of a value");
                return None;
            }
        }
        self.remove(hash).await;
        None
    }

    /// Removes a value.
    pub(super) async fn remove(&self, hash: BlobHash) {
        self.present().remove(&hash);
        let path = self.path(hash);
        let removed = tasks::blocking(move || fs::remove_file(path))
            .await
            .and_then(|removed| removed);
        if let Err(error) = removed.or_else(|error| match error.kind() {
            io::ErrorKind::NotFound => Ok(()),
            _ => Err(error),
        }) {
            tracing::warn!(%hash, %error, "failed to remove the file of an unused value");
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn a_damaged_value_is_never_returned() {
        let dir = tempfile::tempdir().unwrap();
        let values = Values::open(dir.path()).unwrap();
        let one = values.put(b"one".to_vec()).await.unwrap();
        let two = values.put(b"two".to_vec()).await.unwrap();
        assert_eq!(values.get(one).await.as_deref(), Some(&b"one"[..]));
        fs::write(values.path(two), "tw0").unwrap();
        assert_eq!(values.get(two).await, None);
        assert!(
            !values.has(two) && !values.path(two).exists(),
            "a damaged value is removed"
        );
        values.remove(one).await;
        assert_eq!(values.get(one).await, None);
    }

    #[tokio::test]
    async fn the_file_of_a_value_stays_after_a_read_error() {
        let dir = tempfile::tempdir().unwrap();
        let values = Values::open(dir.path()).unwrap();
        let hash = values.put(b"one".to_vec()).await.unwrap();
        // A folder can be opened but not read, like a file on a failing disk.
        let path = values.path(hash);
        let moved = dir.path().join("aside");
        fs::rename(&path, &moved).unwrap();
        fs::create_dir(&path).unwrap();
        assert_eq!(values.get(hash).await, None);
        fs::remove_dir(&path).unwrap();
        fs::rename(&moved, &path).unwrap();
        assert_eq!(values.get(hash).await.as_deref(), Some(&b"one"[..]));
    }

    #[tokio::test]
    async fn a_value_is_registered_even_if_its_writer_is_cancelled() {
        let dir = tempfile::tempdir().unwrap();
        let values = Values::open(dir.path()).unwrap();
        tokio::select! {
            biased;
            _ = values.put(b"one".to_vec()) => {}
            () = std::future::ready(()) => {}
        }
        let known = async {
            while values.all().is_empty() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), known)
            .await
            .expect("the file would never be removed");
    }

    #[tokio::test]
    async fn complete_values_survive_a_restart_and_partial_files_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let hash = Values::open(dir.path())
            .unwrap()
            .put(b"kept".to_vec())
            .await
            .unwrap();
        fs::write(dir.path().join(format!("{hash}.fresh-1-1")), "ke").unwrap();
        let values = Values::open(dir.path()).unwrap();
        assert_eq!(values.get(hash).await.as_deref(), Some(&b"kept"[..]));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
