//! Named objects in a folder or a bucket. An object appears whole or not at all.

use std::io;

use crate::bucket::Bucket;
use crate::context;
use crate::folder::Folder;

pub(crate) enum Storage {
    Folder(Folder),
    Bucket(Bucket),
}

impl Storage {
    /// Reads an object. The error for a missing one has the kind `NotFound`.
    pub(crate) fn get(&self, name: &str, bytes_max: u64) -> io::Result<Vec<u8>> {
        match self {
            Self::Folder(folder) => folder.get(name, bytes_max),
            Self::Bucket(bucket) => bucket.get(name, bytes_max),
        }
        .map_err(context(format!("read {name}")))
    }

    /// Adds or replaces an object. Its name survives a power loss only after [`Self::sync`].
    pub(crate) fn put(&self, name: &str, content: Vec<u8>) -> io::Result<()> {
        match self {
            Self::Folder(folder) => folder.put(name, &content),
            Self::Bucket(bucket) => bucket.put(name, content),
        }
        .map_err(context(format!("write {name}")))
    }

    /// Deletes an object, if it exists.
    pub(crate) fn delete(&self, name: &str) -> io::Result<()> {
        let deleted = match self {
            Self::Folder(folder) => folder.delete(name),
            Self::Bucket(bucket) => bucket.delete(name),
        };
        unless_missing(deleted).map_err(context(format!("delete {name}")))
    }

    /// Calls `each` with the name of each object below a prefix, without that prefix and its slash.
    pub(crate) fn list(&self, prefix: &str, each: &mut dyn FnMut(&str)) -> io::Result<()> {
        match self {
            Self::Folder(folder) => unless_missing(folder.list(prefix, each)),
            Self::Bucket(bucket) => bucket.list(prefix, each),
        }
        .map_err(context(format!("list {prefix}")))
    }

    /// Makes all changes directly below a prefix durable.
    pub(crate) fn sync(&self, prefix: &str) -> io::Result<()> {
        match self {
            Self::Folder(folder) => {
                unless_missing(folder.sync(prefix)).map_err(context(format!("flush {prefix}")))
            }
            Self::Bucket(_) => Ok(()),
        }
    }
}

fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| {
        if error.kind() == io::ErrorKind::NotFound {
            Ok(())
        } else {
            Err(error)
        }
    })
}
