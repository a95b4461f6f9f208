//! Root folder of a driver, with one folder per vm: lists vms, locks one vm, moves and deletes its folder.

use std::collections::HashMap;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::disk_move::{DiskMove, DiskUses};
use crate::exit::ExitRecord;
use crate::folder::{Folder, now_ms};
use crate::launch::Launch;
use crate::observed::ExitReason;
use crate::point::Place;
use crate::pools::PoolFiles;
use crate::pools::staging::has_leftovers;
use crate::spec::is_vm_id;

/// Prefix of folders that are being deleted. A folder is renamed first, so that no half-deleted vm is ever visible.
const REMOVED_PREFIX: &str = ".removed-";

/// Root folder of a driver, with a lock per vm.
pub(crate) struct Root {
    path: PathBuf,
    pub(crate) files: PoolFiles,
    pub(crate) uses: DiskUses,
    locks: Mutex<HashMap<String, Arc<Mutex<()>>>>,
}

impl Root {
    /// Opens the folder, creates it if needed, and completes interrupted deletions and restores.
    pub(crate) fn open(path: &Path) -> io::Result<Root> {
        DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        // Guards and hypervisors have other working directories, so the path must be absolute.
        let path = fs::canonicalize(path)?;
        let files = PoolFiles::new(&path);
        for entry in fs::read_dir(&path)? {
            let entry = entry?;
            if entry
                .file_name()
                .to_string_lossy()
                .starts_with(REMOVED_PREFIX)
            {
                files.release(&entry.path())?;
            }
        }
        let root = Root {
            path,
            files,
            uses: DiskUses::default(),
            locks: Mutex::new(HashMap::new()),
        };
        for vm in root.vms()? {
            // One damaged folder must not keep the others from running. The next use of the VM reports the error.
            let _ = root.finish_restore(&vm);
        }
        Ok(root)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns a VM's folder, which need not exist, or `None` for an invalid id.
    pub(crate) fn folder(&self, vm: &str) -> Option<Folder> {
        is_vm_id(vm).then(|| Folder::new(self.path.join(vm)))
    }

    /// Returns the folder of a volume or replica, which need not exist.
    pub(crate) fn stored(&self, place: Place, id: &str) -> io::Result<Folder> {
        let folder = is_vm_id(id).then(|| Folder::new(place.folder(&self.path).join(id)));
        folder.ok_or_else(|| {
            io::Error::new(io::ErrorKind::InvalidInput, "the id of the disk is invalid")
        })
    }

    /// Returns the folder of a disk that is to change its pool.
    pub(crate) fn folder_to_move(&self, request: &DiskMove) -> io::Result<Folder> {
        match request.place {
            Some(place) => self.stored(place, &request.disk),
            None => self
                .folder(&request.disk)
                .ok_or_else(|| io::Error::other("the VM's id is invalid")),
        }
    }

    /// Deletes the files that interrupted changes of pool have left.
    pub(crate) fn tidy_disks(&self) -> io::Result<()> {
        let parents = [
            self.path.clone(),
            Place::Volumes.folder(&self.path),
            Place::Replicas.folder(&self.path),
        ];
        for entry in parents.iter().flat_map(fs::read_dir).flatten() {
            let entry = entry?;
            // A disk that cannot be claimed is being moved now.
            if has_leftovers(&entry.path())
                && let Ok(_claim) = self.uses.claim(&entry.file_name().to_string_lossy())
            {
                self.files.tidy(&entry.path())?;
            }
        }
        Ok(())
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
        let mut locks = self.locks.lock();
        locks.entry(vm.to_owned()).or_default().clone()
    }

    /// Turns the folder of a replica into the folder of the VM `vm`, or of a volume if `vm` is `None`. A folder that is
    /// in the way is set aside.
    pub(crate) fn promote(&self, id: &str, vm: Option<&Launch>) -> io::Result<()> {
        let vm_lock = self.vm_lock(id);
        let _locked = vm_lock.lock();
        let replica = self.stored(Place::Replicas, id)?;
        let target = self.idle_folder(id, vm.is_some())?;
        // The VM is recorded as stopped, unless a migration has already brought its guest into this folder.
        if let Some(launch) = vm.filter(|launch| !crate::migration::has_arrived(&replica, launch)) {
            write_as_stopped(&replica, launch)?;
            replica.mark_disk()?;
        }
        self.set_aside(id, &target)?;
        rename(replica.path(), target.path())
    }

    /// Turns the folder of a volume or of a VM into the folder of a replica. Does nothing if the former does not exist.
    pub(crate) fn demote(&self, id: &str, is_vm: bool) -> io::Result<()> {
        let vm_lock = self.vm_lock(id);
        let _locked = vm_lock.lock();
        let replica = self.stored(Place::Replicas, id)?;
        let source = self.idle_folder(id, is_vm)?;
        if !source.exists() {
            return Ok(());
        }
        crate::migration::SavedGuest::discard(&source)?;
        // If the VM returned to this node, its old log would hide that the VM has run elsewhere in between.
        crate::log::remove(source.path())?;
        self.set_aside(id, &replica)?;
        rename(source.path(), replica.path())
    }

    /// Moves a folder out of the way, if it exists.
    fn set_aside(&self, id: &str, folder: &Folder) -> io::Result<()> {
        if !folder.exists() {
            return Ok(());
        }
        let name = format!("{id}-{}", now_ms());
        rename(
            folder.path(),
            &Place::SetAside.folder(&self.path).join(name),
        )
    }

    /// Moves a VM's folder to the path `to` on the same file system, or deletes the folder if `to` is `None`.
    pub(crate) fn remove(&self, vm: &str, to: Option<&Path>) -> io::Result<()> {
        let Some(to) = to else {
            return self.delete(vm);
        };
        // A damaged record of a restore must not keep a user from deleting the VM. The record moves with the folder.
        let _ = self.finish_restore(vm);
        rename(&self.path.join(vm), to)
    }

    /// Returns the folder of a volume or of a VM, which need not exist. Fails if a guard still holds the VM's folder.
    fn idle_folder(&self, id: &str, is_vm: bool) -> io::Result<Folder> {
        let Some(folder) = self.folder(id).filter(|_| is_vm) else {
            return self.stored(Place::Volumes, id);
        };
        if folder.exists() && folder.lock()?.is_none() {
            return Err(io::Error::other(
                "the guest of an earlier placement still runs",
            ));
        }
        Ok(folder)
    }

    /// Deletes a vm's folder with its content.
    fn delete(&self, vm: &str) -> io::Result<()> {
        let removed = self.path.join(format!("{REMOVED_PREFIX}{vm}"));
        match fs::rename(self.path.join(vm), &removed) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            result => result?,
        }
        File::open(&self.path)?.sync_all()?;
        self.files.release(&removed)
    }
}

/// Returns the file of the image on which the VM in a folder has last run.
pub fn image_below(folder: &Path) -> Option<PathBuf> {
    let launch = Folder::new(folder.to_owned()).launch().ok()??;
    Some(launch.disks.first()?.base.as_ref()?.path.clone())
}

/// Renames durably. Creates the parent folder of `to` if it is missing.
pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    let parents = [
        to.parent(),
        from.parent(),
        to.parent().and_then(Path::parent),
    ];
    parents[0].map_or(Ok(()), |parent| Folder::new(parent.to_owned()).create())?;
    fs::rename(from, to)?;
    parents
        .into_iter()
        .flatten()
        .try_for_each(|parent| File::open(parent)?.sync_all())
}

/// Writes the records of a VM whose run has not begun.
pub(crate) fn write_as_stopped(folder: &Folder, launch: &Launch) -> io::Result<()> {
    folder.write_exit(&ExitRecord::new(
        launch.epoch,
        launch.run,
        ExitReason::Stopped,
        now_ms(),
        0,
    ))?;
    folder.write_launch(launch)
}
