//! The pools of this node as the state has them. No call touches a pool that is known to have failed.

use std::io;
use std::path::{Path, PathBuf};

use blixard_consensus::Raft;
use blixard_core::{DiskId, NodeId, Pool, PoolName, State};
use blixard_hypervisor::pools::{self, PoolFiles, PoolFolder};

/// Folder with the snapshots of a VM, in its own folder or in that of its replica.
pub const SNAPSHOTS_FOLDER: &str = "snapshots";

/// File of a disk in its folder.
pub const DISK_FILE: &str = "disk.qcow2";

/// The pools of one node.
#[derive(Clone)]
pub struct NodePools {
    me: NodeId,
    raft: Raft,
    /// Creates and deletes the files in them.
    pub files: PoolFiles,
}

/// Returns the pool of a node that has this folder.
pub fn pool_at<'a>(state: &'a State, node: NodeId, folder: &Path) -> Option<&'a Pool> {
    state
        .pools
        .of(node)
        .find(|pool| Path::new(&pool.folder()) == folder)
}

/// Returns the place for new files in a pool of a node.
pub fn folder_of(state: &State, node: NodeId, name: &PoolName) -> PoolFolder {
    if name.is_default() {
        return PoolFolder::Root;
    }
    let Some(pool) = state.pools.get(node, name) else {
        return PoolFolder::Unusable(format!(
            "node {node} has no pool {name}: add it with `blixard pool add`"
        ));
    };
    match pool.obstacle() {
        Some(reason) => PoolFolder::Unusable(reason),
        None => PoolFolder::At(pool.folder().into()),
    }
}

/// Returns the place for a new file of a disk itself, on its own node.
pub fn folder_for(state: &State, disk: DiskId) -> PoolFolder {
    match (state.node_of_disk(disk), state.pool_of_disk(disk)) {
        (Some(node), Some(name)) => folder_of(state, node, &name),
        _ => PoolFolder::Root,
    }
}

impl NodePools {
    /// Describes the pools of a node whose driver has this root folder.
    pub fn new(me: NodeId, raft: Raft, root: &Path) -> Self {
        Self {
            me,
            raft,
            files: PoolFiles::new(root),
        }
    }

    /// Returns the place for the new files of this node's copy of a disk.
    pub fn folder_for_copy(&self, disk: DiskId) -> PoolFolder {
        self.raft.read(|state| {
            folder_of(
                state,
                self.me,
                &state.pool_of_disk(disk).unwrap_or_default(),
            )
        })
    }

    /// Returns true if a file or folder exists. Fails if its pool is unavailable, and so may still have it.
    pub fn exists(&self, path: &Path) -> io::Result<bool> {
        let Some(folder) = pools::pool_of(path) else {
            return std::fs::exists(path);
        };
        match self
            .raft
            .read(|state| pool_at(state, self.me, &folder).map(Pool::obstacle))
        {
            Some(Some(reason)) => Err(io::Error::other(reason)),
            Some(None) => pools::exists(path),
            // The state no longer has the pool: an admin has removed it. A file that cannot be reached counts as gone.
            None => Ok(pools::exists(path).unwrap_or(false)),
        }
    }

    /// Returns the path with the content of a file or folder, unless that is in a pool which is unavailable.
    pub fn readable(&self, path: &Path) -> Option<PathBuf> {
        if !self.exists(path).ok()? {
            return None;
        }
        std::fs::canonicalize(path).ok()
    }
}
