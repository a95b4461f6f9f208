//! Files that are on their way into a blob's place, or out of it.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use super::remove;

/// Last number used as a file name. It keeps growing while the process lives, because a folder may be opened again
/// while a file of its earlier use still exists.
static LAST: AtomicU64 = AtomicU64::new(0);

/// File that is removed when this is dropped.
#[derive(Debug)]
pub(crate) struct Temp(PathBuf);

impl Temp {
    /// Returns a new path in `folder`. No other caller gets the same path.
    pub(super) fn new(folder: &Path) -> Self {
        Self(folder.join(LAST.fetch_add(1, Ordering::Relaxed).to_string()))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    /// Drops this without removing a file, because the file was moved or does not exist.
    pub(super) fn forget(mut self) {
        self.0 = PathBuf::new();
    }
}

impl Drop for Temp {
    fn drop(&mut self) {
        if !self.0.as_os_str().is_empty()
            && let Err(error) = remove(&self.0)
        {
            tracing::warn!(file = %self.0.display(), %error, "failed to remove an unused file");
        }
    }
}
