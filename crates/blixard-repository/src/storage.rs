//! Named objects in a folder or a bucket. An object appears whole or not at all.

use std::io;
use std::sync::OnceLock;

use crate::bucket::{Bucket, Waiter};
use crate::folder::Folder;
use crate::pacing::Direction;
use crate::{Pacing, context};

/// Object with which a storage is tested.
const PROBE: &str = "probe";

pub(crate) struct Storage {
    backend: Backend,
    /// Set when the storage serves long work, such as a backup. Requests then keep to a rate limit and wait through
    /// outages.
    pub(crate) pacing: OnceLock<Pacing>,
}

pub(crate) enum Backend {
    Folder(Folder),
    Bucket(Box<Bucket>),
}

impl Storage {
    pub(crate) fn new(backend: Backend) -> Self {
        Self {
            backend,
            pacing: OnceLock::new(),
        }
    }

    /// Returns true if listing objects is slow: a bucket needs one request for each 1,000 objects.
    pub(crate) fn has_costly_lists(&self) -> bool {
        matches!(self.backend, Backend::Bucket(_))
    }

    fn waiter(&self) -> Waiter<'_> {
        self.pacing.get()
    }

    fn admit(&self, direction: Direction, bytes: usize) -> io::Result<()> {
        match self.pacing.get() {
            Some(pacing) => pacing.admit(direction, bytes as u64),
            None => Ok(()),
        }
    }

    /// Reads an object. The error for a missing one has the kind `NotFound`.
    pub(crate) fn get(&self, name: &str, bytes_max: u64) -> io::Result<Vec<u8>> {
        let content = match &self.backend {
            Backend::Folder(folder) => folder.get(name, bytes_max),
            Backend::Bucket(bucket) => bucket.get(name, bytes_max, self.waiter()),
        };
        let content = content.map_err(context(format!("read {name}")))?;
        self.admit(Direction::Down, content.len())?;
        Ok(content)
    }

    pub(crate) fn exists(&self, name: &str) -> io::Result<bool> {
        match &self.backend {
            Backend::Folder(folder) => std::fs::exists(folder.root.join(name)),
            Backend::Bucket(bucket) => bucket.exists(name, self.waiter()),
        }
        .map_err(context(format!("find {name}")))
    }

    /// Adds or replaces an object. Its name survives a power loss only after [`Self::sync`].
    pub(crate) fn put(&self, name: &str, content: Vec<u8>) -> io::Result<()> {
        // A bucket waits for the rate limit before each try.
        if matches!(self.backend, Backend::Folder(_)) {
            self.admit(Direction::Up, content.len())?;
        }
        self.put_version(name, content).map(drop)
    }

    /// Stores an object. Returns true if the storage keeps it as one of several versions.
    fn put_version(&self, name: &str, content: Vec<u8>) -> io::Result<bool> {
        match &self.backend {
            Backend::Folder(folder) => folder.put(name, &content).map(|()| false),
            Backend::Bucket(bucket) => bucket.put(name, content, self.waiter()),
        }
        .map_err(context(format!("write {name}")))
    }

    /// Deletes an object, if it exists.
    pub(crate) fn delete(&self, name: &str) -> io::Result<()> {
        let deleted = match &self.backend {
            Backend::Folder(folder) => folder.delete(name),
            Backend::Bucket(bucket) => bucket.delete(name, self.waiter()),
        };
        unless_missing(deleted).map_err(context(format!("delete {name}")))
    }

    /// Calls `each` with the name of each object below a prefix, without that prefix and its slash.
    pub(crate) fn list(&self, prefix: &str, each: &mut dyn FnMut(&str)) -> io::Result<()> {
        match &self.backend {
            Backend::Folder(folder) => unless_missing(folder.list(prefix, each)),
            Backend::Bucket(bucket) => bucket.list(prefix, each, self.waiter()),
        }
        .map_err(context(format!("list {prefix}")))
    }

    /// Makes all changes directly below a prefix durable.
    pub(crate) fn sync(&self, prefix: &str) -> io::Result<()> {
        match &self.backend {
            Backend::Folder(folder) => {
                unless_missing(folder.sync(prefix)).map_err(context(format!("flush {prefix}")))
            }
            Backend::Bucket(_) => Ok(()),
        }
    }

    /// Writes and deletes an object. Returns the reasons why a deletion would free no space.
    pub(crate) fn probe(&self) -> io::Result<Vec<String>> {
        let mut warnings = Vec::new();
        let has_versions = self.put_version(PROBE, b"Blixard tests this target.\n".to_vec())?;
        if let Err(error) = self.delete(PROBE) {
            warnings.push(format!(
                "no backup can be deleted, so retention frees no space ({error}): allow deletions, or use --keep all"
            ));
        } else if has_versions {
            warnings.push(
                "the bucket keeps versions, so a deleted backup frees no space: add a lifecycle rule that removes \
                 noncurrent versions"
                    .to_owned(),
            );
        }
        Ok(warnings)
    }
}

fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
