//! Lets a pool describe itself: each disk in it has a file that says whose it is. All calls block.
//!
//! ```text
//! PATH/blixard-POOL/ID-RANDOM/owner.json     the VM or volume, and the other files of the same copy
//! PATH/blixard-POOL/ID-RANDOM/uefi-vars.fd   copies of the VM's firmware files
//! ```
//!
//! The node does not need these files in normal operation. `adoption.rs` reads them to recover the disks after the data
//! directory was lost.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use blixard_agent::login_authority;
use blixard_core::{ClusterId, CopyKind, DiskId, DiskOwner};
use blixard_hypervisor::FirmwareFile;
use serde::{Deserialize, Serialize};

use super::Parts;
use crate::context::Context;

const OWNER_FILE: &str = "owner.json";

/// Content of the file. Readers ignore fields that they do not know.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Description {
    pub(super) cluster: ClusterId,
    pub(super) disk: DiskId,
    pub(super) owner: DiskOwner,
    /// Name of the folder in the same pool that has the VM's snapshots.
    pub(super) snapshots: Option<String>,
    /// Name of the folder with the first disk of its group. Disks with the same `group` are restored together.
    pub(super) group: String,
}

impl Description {
    /// Reads the description in the folder of a disk. A folder without one may have only a part of a copy.
    pub(super) fn read(folder: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(folder.join(OWNER_FILE)).ok()?).ok()
    }
}

/// Returns the folder in a pool into which a path links, if that pool is available.
fn folder_in_pool(context: &Context, path: &Path) -> Option<PathBuf> {
    blixard_hypervisor::pools::pool_of(path)?;
    Some(context.pools.readable(path)?.parent()?.to_owned())
}

fn name_of(folder: &Path) -> String {
    let name = folder.file_name().unwrap_or_default();
    name.to_string_lossy().into_owned()
}

fn write_if_changed(path: &Path, content: &[u8]) -> io::Result<()> {
    if fs::read(path).is_ok_and(|present| present == content) {
        return Ok(());
    }
    // The folder is never created here, because the pool may just have been unmounted.
    let temporary = path.with_extension("new");
    let mut options = File::options();
    options.create(true).write(true).truncate(true).mode(0o600);
    let mut file = options.open(&temporary)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(temporary, path)
}

/// Brings the description of one of this node's copies up to date, if the copy is in a pool.
pub(super) fn update(context: &Context, disk: DiskId, kind: CopyKind) -> io::Result<()> {
    let parts = Parts::of(&context.vms, disk, kind);
    let Some(folder) = folder_in_pool(context, &parts.disk) else {
        return Ok(());
    };
    let known = context.raft.read(|state| {
        Some((
            state.cluster?,
            state.owner_of(disk)?,
            state.group_id_of(disk),
        ))
    });
    let Some((cluster, mut owner, first)) = known else {
        return Ok(());
    };
    // A replica gets a description only once it has a stamp. Until then, its first copy may be incomplete.
    if blixard_hypervisor::stamp_file::read_note(&parts.folder)?.is_none() {
        return Ok(());
    }

    if let DiskOwner::Vm(vm) = &mut owner {
        // The pool gets the login in the form that a point has. It must not get the secret from which the keys of other
        // VMs are derived.
        let login = vm.login;
        vm.login = login.map(|login| login_authority::in_form_of_point(login, disk.owning_vm()));
        for file in FirmwareFile::ALL {
            if let Ok(content) = fs::read(parts.folder.join(file.name())) {
                write_if_changed(&folder.join(file.name()), &content)?;
            }
        }
    }

    // The group of a volume that a VM uses begins with that VM's own disk.
    let kind_of_first = match kind {
        CopyKind::Volume if first != disk => CopyKind::Vm,
        other => other,
    };
    let of_first = folder_in_pool(context, &Parts::of(&context.vms, first, kind_of_first).disk);
    let description = Description {
        cluster,
        disk,
        owner,
        snapshots: folder_in_pool(context, &parts.snapshots)
            .as_deref()
            .map(name_of),
        group: name_of(of_first.as_ref().unwrap_or(&folder)),
    };
    write_if_changed(&folder.join(OWNER_FILE), &serde_json::to_vec(&description)?)
}
