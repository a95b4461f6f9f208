//! Checks the free space of the data directory and of pools.

use std::io;
use std::path::{Path, PathBuf};

use blixard_agent::trash::Trash;
use blixard_core::{DiskId, NodeId, PoolName, State};

/// The file systems to which work on some disks may write. The data directory is always among them, for journals.
pub(crate) struct Space {
    me: NodeId,
    root: PathBuf,
    /// True if one of the disks is in the data directory.
    has_disk_in_root: bool,
    pools: Vec<(PoolName, PathBuf)>,
}

impl Space {
    pub(crate) fn of(state: &State, me: NodeId, root: &Path, disks: &[DiskId]) -> Self {
        let mut space = Self {
            me,
            root: root.to_owned(),
            has_disk_in_root: false,
            pools: Vec::new(),
        };
        for disk in disks {
            let present = state
                .pools
                .location(me, *disk)
                .and_then(|location| location.pool.clone());
            let name = present
                .or_else(|| state.pool_of_disk(*disk))
                .unwrap_or_default();
            space.add(state, &name);
        }
        space
    }

    /// Adds a pool to the checks. An unavailable pool is skipped, because the work on the disks reports that error
    /// itself.
    pub(crate) fn add(&mut self, state: &State, name: &PoolName) {
        self.has_disk_in_root |= name.is_default();
        let is_listed = self.pools.iter().any(|(listed, _)| listed == name);
        if !is_listed
            && let Some(pool) = state.pools.get(self.me, name)
            && pool.status.problem.is_none()
        {
            self.pools.push((name.clone(), pool.folder().into()));
        }
    }

    /// Fails if one of the file systems has less free space than this.
    pub(crate) fn check(&self, reserve_bytes: u64) -> io::Result<()> {
        self.check_for(reserve_bytes, 0)
    }

    /// Has the trash make room for further bytes in the disks, and checks that the reserve remains.
    pub(crate) fn make_room(
        &self,
        trash: &Trash,
        reserve_bytes: u64,
        bytes: u64,
    ) -> io::Result<()> {
        if self.has_disk_in_root {
            trash.make_room(None, bytes)?;
        }
        for (_, folder) in &self.pools {
            trash.make_room(Some(folder), bytes)?;
        }
        self.check_for(reserve_bytes, bytes)
    }

    fn check_for(&self, reserve_bytes: u64, bytes: u64) -> io::Result<()> {
        let in_root = if self.has_disk_in_root { bytes } else { 0 };
        self.check_one(&self.root, None, reserve_bytes + in_root)?;
        for (name, folder) in &self.pools {
            self.check_one(folder, Some(name), reserve_bytes + bytes)?;
        }
        Ok(())
    }

    /// Names a pool, or the node for its data directory, in an error.
    fn owner_name(&self, pool: Option<&PoolName>) -> String {
        match pool {
            Some(name) => format!("pool {name} of node {}", self.me),
            None => format!("node {}", self.me),
        }
    }

    fn check_one(
        &self,
        folder: &Path,
        pool: Option<&PoolName>,
        needed_bytes: u64,
    ) -> io::Result<()> {
        let space = nix::sys::statvfs::statvfs(folder);
        let space = space.map_err(|error| {
            io::Error::other(format!(
                "the disk of {} fails: {error}",
                self.owner_name(pool)
            ))
        })?;
        let free_bytes = space
            .blocks_available()
            .saturating_mul(space.fragment_size());
        if free_bytes >= needed_bytes {
            return Ok(());
        }
        let text = format!(
            "{} has less than {} MiB of free space: delete snapshots, VMs or images there",
            self.owner_name(pool),
            needed_bytes >> 20
        );
        Err(io::Error::new(io::ErrorKind::StorageFull, text))
    }
}
