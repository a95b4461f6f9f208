//! Data directory: identity and cluster of this node, and the lock that excludes a second process.
//!
//! `docs/internals/files.md` lists its files.

use std::fs::{DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use blixard_core::{ClusterId, NodeId};
use nix::fcntl::{Flock, FlockArg};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use blixard_runtime::damage::{Damage, read_bounded};
use blixard_runtime::private_file::write_private;

/// Maximum size of a JSON file. 1,000 members with the maximum number of addresses take less than 2 MiB.
const FILE_BYTES_MAX: u64 = 4 << 20;
/// File with the node's membership.
const MEMBERSHIP_FILE: &str = "node.json";
/// File that a node creates before any other.
const LOCK_FILE: &str = "lock";
/// Subfolders in which a node deletes files that it does not expect.
const CLEANED_FOLDERS: [&str; 5] = ["documents", "images", "proxy", "raft.fresh", "router"];

/// Membership of this node in a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Membership {
    /// Number of the node.
    pub(crate) node: NodeId,
    /// Id of its cluster.
    pub(crate) cluster: ClusterId,
    /// True when the cluster has removed the node. The directory is then of no use to any node.
    pub(crate) removed: bool,
}

/// Subfolders that only the node's user can access, even if the data directory itself was created with wider
/// permissions. The node passes hypervisors the files that they need.
const PRIVATE_FOLDERS: [&str; 3] = ["raft", "images", "documents"];

/// Refuses a directory that no node has used, if a node would delete or hide files of its user there.
fn check_has_no_foreign_files(dir: &Path) -> anyhow::Result<()> {
    if dir.join(LOCK_FILE).exists() || dir.join("node.key").exists() {
        return Ok(());
    }
    for folder in CLEANED_FOLDERS.map(|name| dir.join(name)) {
        // The folder may be the mount point of an empty file system.
        let mut entries = std::fs::read_dir(&folder).into_iter().flatten().flatten();
        if entries.any(|entry| entry.file_name() != "lost+found") {
            bail!(
                "{} has files that no node has written: choose an empty data directory",
                folder.display()
            );
        }
    }
    Ok(())
}

fn restrict_folders(dir: &Path) -> anyhow::Result<()> {
    for path in PRIVATE_FOLDERS.map(|folder| dir.join(folder)) {
        let restrict = || {
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&path)?;
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o700))
        };
        restrict().with_context(|| {
            format!(
                "remove the access of other users to the directory {}",
                path.display()
            )
        })?;
    }
    Ok(())
}

/// Reads a JSON file; returns `None` when it does not exist. `restored` is part of the error for a damaged file: it
/// explains how the content is restored after the file was removed.
pub(super) fn read_json<T: DeserializeOwned>(
    path: &Path,
    restored: &str,
) -> anyhow::Result<Option<T>> {
    let text = match read_bounded(path, FILE_BYTES_MAX) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error).with_context(|| format!("read {}", path.display())),
    };
    let value = serde_json::from_slice(&text).map_err(|error| {
        Damage::new(
            path,
            format!("is damaged: {error}"),
            format!("remove it: {restored}"),
        )
    })?;
    Ok(Some(value))
}

/// Returns the membership in a data directory without opening or locking it.
pub(super) fn membership_of(dir: &Path) -> anyhow::Result<Option<Membership>> {
    let restored = "the cluster identifies this node by its key, and sends the content again when the node is started \
                    with the same --id and with --peers or --join";
    read_json(&dir.join(MEMBERSHIP_FILE), restored)
}

/// Open data directory, locked for this process.
pub(crate) struct DataDir {
    path: PathBuf,
    _lock: Flock<File>,
}

impl DataDir {
    /// Opens the directory, and creates it if needed.
    pub(crate) fn open(path: &Path) -> anyhow::Result<Self> {
        // A node in an empty mount point would create a second cluster.
        if !path.join(MEMBERSHIP_FILE).exists() {
            let real = path.canonicalize().or_else(|_| std::path::absolute(path))?;
            blixard_hypervisor::pools::check_is_mounted(&real)
                .with_context(|| format!("open the data directory {}", path.display()))?;
            check_has_no_foreign_files(path)?;
        }

        // Other users have no access, because the state contains the user data for cloud-init.
        let made = DirBuilder::new().recursive(true).mode(0o700).create(path);
        made.with_context(|| format!("create the data directory {}", path.display()))?;
        let path = path
            .canonicalize()
            .with_context(|| format!("find the data directory {}", path.display()))?;
        let file = path.join(LOCK_FILE);
        let file = File::options()
            .create(true)
            .append(true)
            .open(&file)
            .with_context(|| format!("open {}", file.display()))?;
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => {
                restrict_folders(&path)?;
                Ok(Self { path, _lock: lock })
            }
            Err((_, nix::errno::Errno::EWOULDBLOCK)) => {
                bail!(
                    "another node process uses the data directory {}: stop it, or give another --data-dir",
                    path.display()
                )
            }
            Err((_, error)) => {
                Err(error).with_context(|| format!("lock the data directory {}", path.display()))
            }
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Returns the node's membership; `None` before it has joined or created a cluster.
    pub(crate) fn membership(&self) -> anyhow::Result<Option<Membership>> {
        membership_of(&self.path)
    }

    pub(crate) fn set_membership(&self, membership: &Membership) -> anyhow::Result<()> {
        self.write(MEMBERSHIP_FILE, membership)
    }

    /// Reads a JSON file like [`read_json`].
    pub(crate) fn read<T: DeserializeOwned>(
        &self,
        name: &str,
        restored: &str,
    ) -> anyhow::Result<Option<T>> {
        read_json(&self.join(name), restored)
    }

    /// Writes a JSON file atomically.
    pub(crate) fn write<T: Serialize>(&self, name: &str, value: &T) -> anyhow::Result<()> {
        let text = serde_json::to_string_pretty(value).with_context(|| format!("encode {name}"))?;
        write_private(&self.join(name), format!("{text}\n").as_bytes())
    }
}
