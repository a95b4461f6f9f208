//! Recognises the disks that earlier pools have left at the path of a new one. All calls block.
//!
//! If this node has symlinks into such a folder, the folder is the node's own pool at another mount point. The disks of
//! any other folder move into the new pool by a rename, and become entries of the trash that never expire. A recovery
//! offers them from there.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use blixard_agent::pools::{DISK_FILE, SNAPSHOTS_FOLDER};
use blixard_api::FoundDisks;
use blixard_core::copies::StampFile;
use blixard_core::{NodeId, PoolId, Stamp, State};
use blixard_hypervisor::pools::{links_into, pools_at, relink};
use blixard_hypervisor::{FirmwareFile, stamp_file};

use super::PoolWorker;
use super::description::Description;

/// A disk in the folder of an earlier pool.
struct FoundDisk {
    /// Name of its folder there.
    name: String,
    description: Description,
    stamp: Option<Stamp>,
}

fn node_with_pool(state: &State, id: PoolId) -> Option<NodeId> {
    let pool = state.pools.all().find(|pool| pool.id == id)?;
    Some(pool.definition.node)
}

/// Returns the complete disks in the folder of a pool, the newest first.
fn disks_in(pool: &Path) -> io::Result<Vec<FoundDisk>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(pool)? {
        let folder = entry?.path();
        let Some(description) = Description::read(&folder) else {
            continue;
        };
        let Some(name) = folder.file_name().and_then(|name| name.to_str()) else {
            continue;
        };
        if !folder.join(DISK_FILE).is_file() {
            continue;
        }
        let json = stamp_file::read_note(&folder)?;
        let file = json.and_then(|json| serde_json::from_slice::<StampFile>(&json).ok());
        found.push(FoundDisk {
            name: name.to_owned(),
            description,
            stamp: file.map(|file| file.stamp),
        });
    }
    found.sort_by_key(|disk| Reverse(disk.stamp.as_ref().map(Stamp::order)));
    Ok(found)
}

/// Returns true for a name that stays within its folder. A description may come from anywhere.
fn is_plain_name(name: &str) -> bool {
    !name.is_empty()
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

fn link(target: PathBuf, link: PathBuf) -> io::Result<()> {
    match symlink(target, link) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}

impl PoolWorker {
    /// Looks under `path` for the folder of one of this node's pools, redirects the node's symlinks to that folder, and
    /// returns the pool's id. `present` is the id that the pool has in the cluster. With `None`, a pool matches if the
    /// cluster does not list it and this node has symlinks into it.
    pub fn reattach(&self, path: &Path, present: Option<PoolId>) -> io::Result<Option<PoolId>> {
        let context = &self.context;
        for (id, folder) in pools_at(path)? {
            let is_in_use = context
                .raft
                .read(|state| node_with_pool(state, id).is_some());
            let is_own = match present {
                Some(present) => id == present,
                None => !is_in_use && !links_into(&context.vms, id)?.is_empty(),
            };
            if is_own {
                relink(&context.vms, id, &folder)?;
                return Ok(Some(id));
            }
        }
        Ok(None)
    }

    /// Takes the disks that earlier pools have left beside the pool with this folder. Those of another cluster, which may
    /// still use them, are taken only with `takes_foreign`. It can be repeated.
    pub fn adopt(&self, own: &Path, takes_foreign: bool) -> io::Result<FoundDisks> {
        let context = &self.context;
        let cluster = context.raft.read(|state| state.cluster);
        let mut result = FoundDisks::default();
        if !own.is_dir() || !context.raft.read(State::has_stamps) {
            return Ok(result);
        }

        for (id, folder) in pools_at(own.parent().unwrap_or(own))? {
            match context.raft.read(|state| node_with_pool(state, id)) {
                Some(node) if node != context.me => result.hosts.push(node),
                Some(_) => {}
                // This node still has links into a pool that was removed.
                None if !links_into(&context.vms, id)?.is_empty() => {}
                None => {
                    let mut groups = BTreeSet::new();
                    for mut disk in disks_in(&folder)? {
                        let name = disk.description.owner.name().to_string();
                        if Some(disk.description.cluster) != cluster && !takes_foreign {
                            result.foreign.push(name);
                            continue;
                        }
                        // A volume that a restore has replaced names the same group as its successor. The newest comes
                        // first and stays in the group. An older one gets a group of its own.
                        if !groups.insert((disk.description.group.clone(), disk.description.disk)) {
                            disk.description.group.clone_from(&disk.name);
                        }
                        self.take_disk(&folder, own, disk)?;
                        result.taken.push(name);
                    }
                }
            }
        }
        Ok(result)
    }

    /// Creates the disk's entry in the trash, with symlinks into the new pool, and then moves the disk there. In this
    /// order, a crash leaves no file in the pool without a symlink to it.
    fn take_disk(&self, from: &Path, to: &Path, disk: FoundDisk) -> io::Result<()> {
        let FoundDisk {
            name,
            description,
            stamp,
        } = disk;
        let snapshots = description.snapshots;
        let snapshots = snapshots.filter(|name| is_plain_name(name) && from.join(name).is_dir());

        let fill = |folder: &Path| {
            fs::create_dir_all(folder)?;
            for file in FirmwareFile::ALL {
                let path = from.join(&name).join(file.name());
                if path.is_file() {
                    fs::copy(path, folder.join(file.name()))?;
                    File::open(folder.join(file.name()))?.sync_all()?;
                }
            }
            if let Some(snapshots) = &snapshots {
                let target = to.join(snapshots).join(SNAPSHOTS_FOLDER);
                link(target, folder.join(SNAPSHOTS_FOLDER))?;
            }
            link(to.join(&name).join(DISK_FILE), folder.join(DISK_FILE))?;
            let mut new_folders = folder.ancestors().take(3);
            new_folders.try_for_each(|folder| File::open(folder)?.sync_all())
        };
        let at = stamp.as_ref().map(Stamp::at);
        let raft = &self.context.raft;
        let owner = raft.read(|state| state.owner_of_copy(description.owner, stamp.as_ref()));
        let trash = &self.context.trash;
        let source = from.join(&name);
        trash.add_found(
            &description.group,
            description.disk,
            owner,
            at,
            &source,
            fill,
        )?;

        for name in snapshots.iter().chain([&name]) {
            fs::rename(from.join(name), to.join(name))?;
        }
        File::open(to)?.sync_all()?;
        File::open(from)?.sync_all()
    }
}
