//! Root folder of a driver, with one folder per vm: lists vms, locks one vm, deletes one vm.

use std::collections::HashMap;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use crate::folder::Folder;
use crate::point::Place;
use crate::spec::is_vm_id;

/// Prefix of folders that are being deleted. A folder is renamed first, so that no half-deleted vm is ever visible.
const REMOVED_PREFIX: &str = ".removed-";

/// Root folder of a driver, with a lock per vm.
pub(crate) struct Root {
    path: PathBuf,
    locks: Mutex<HashMap<String, Arc<Mutex<()>>>>,
}

impl Root {
    /// Opens the folder, creates it if needed, and completes interrupted deletions.
    pub(crate) fn open(path: &Path) -> io::Result<Root> {
        DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        // Guards and hypervisors have other working directories, so the path must be absolute.
        let path = fs::canonicalize(path)?;
        for entry in fs::read_dir(&path)? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(REMOVED_PREFIX) {
                fs::remove_dir_all(entry.path())?;
            }
        }
        Ok(Root { path, locks: Mutex::new(HashMap::new()) })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns a vm's folder, which need not exist; none for an invalid id.
    pub(crate) fn folder(&self, vm: &str) -> Option<Folder> {
        is_vm_id(vm).then(|| Folder::new(self.path.join(vm)))
    }

    /// Returns the folder of a volume or replica, which need not exist.
    pub(crate) fn stored(&self, place: Place, id: &str) -> io::Result<Folder> {
        let folder = is_vm_id(id).then(|| Folder::new(place.folder(&self.path).join(id)));
        folder.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "the id of the disk is invalid"))
    }

    /// Returns the ids of all vms that have a folder, sorted.
    pub(crate) fn vms(&self) -> io::Result<Vec<String>> {
        let mut vms = vec![];
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            if let Ok(name) = entry.file_name().into_string()
                && is_vm_id(&name)
                && entry.file_type()?.is_dir()
            {
                vms.push(name);
            }
        }
        vms.sort();
        Ok(vms)
    }

    /// Returns the lock that a caller takes before it acts on a vm. Observing needs no lock.
    pub(crate) fn vm_lock(&self, vm: &str) -> Arc<Mutex<()>> {
        let mut locks = self.locks.lock().unwrap_or_else(PoisonError::into_inner);
        locks.entry(vm.to_owned()).or_default().clone()
    }

    /// Deletes a vm's folder with its content.
    pub(crate) fn delete(&self, vm: &str) -> io::Result<()> {
        let removed = self.path.join(format!("{REMOVED_PREFIX}{vm}"));
        match fs::rename(self.path.join(vm), &removed) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            result => result?,
        }
        File::open(&self.path)?.sync_all()?;
        fs::remove_dir_all(&removed)
    }
}
