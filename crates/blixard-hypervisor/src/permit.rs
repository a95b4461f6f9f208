//! The file through which a node passes its lease to its guards, and the clock of that lease.
//!
//! The file is in memory, so that no disk can delay it. Its name follows from the boot and from the path and inode of the
//! data directory. So it outlives a restart of the node, but neither a reboot nor a copy of that directory.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_core::Permit;
use data_encoding::HEXLOWER;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use nix::time::{ClockId, clock_gettime};
use nix::unistd::geteuid;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::identity::boot_id;

/// Folder of the permits if the node runs as root. Unlike in `/dev/shm`, no other user can create this name first. The
/// systemd service keeps the folder across its restarts.
const ROOT_FOLDER: &str = "/run/blixard";

/// Request to run a guest under the lease of its node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LeaseTerms {
    /// File from which the guard reads the lease.
    pub file: PermitFile,
    /// Number of the VM's protection: the cluster's record that this guest must run under the lease. A guard treats a
    /// request with a lower number as outdated.
    pub number: u64,
}

/// File with the permit of one data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PermitFile(PathBuf);

/// Returns the milliseconds since the host has booted, including the time for which the host was suspended.
pub fn boot_time_ms() -> u64 {
    let time = clock_gettime(ClockId::CLOCK_BOOTTIME).expect("Linux has this clock since 2.6.39");
    u64::try_from(Duration::from(time).as_millis()).unwrap_or(u64::MAX)
}

impl PermitFile {
    /// Names the file of a data directory. It creates nothing.
    pub fn of(data_dir: &Path) -> io::Result<Self> {
        let path = fs::canonicalize(data_dir)?;
        let facts = fs::metadata(data_dir)?;
        let user = geteuid();
        let hash = Sha256::digest(format!(
            "{} {} {} {path:?}",
            boot_id()?,
            facts.dev(),
            facts.ino()
        ));
        let has_run =
            user.is_root() && statfs("/run").is_ok_and(|run| run.filesystem_type() == TMPFS_MAGIC);
        let folder = if has_run {
            ROOT_FOLDER.to_owned()
        } else {
            format!("/dev/shm/blixard-{user}")
        };
        Ok(Self(Path::new(&folder).join(format!(
            "lease-{}.json",
            HEXLOWER.encode(&hash[..16])
        ))))
    }

    /// Returns the path of the file.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the terms for a protection with this number.
    pub fn terms(&self, number: u64) -> LeaseTerms {
        LeaseTerms {
            file: self.clone(),
            number,
        }
    }

    /// Checks that no other user can write to the folder.
    fn check_folder(&self) -> io::Result<()> {
        let facts = fs::symlink_metadata(self.0.parent().unwrap_or(&self.0))?;
        if facts.is_dir() && facts.uid() == geteuid().as_raw() && facts.mode() & 0o022 == 0 {
            return Ok(());
        }
        Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            "other users can write to its folder: delete the folder",
        ))
    }

    /// Returns the permit, if there is a valid one.
    pub fn read(&self) -> Option<Permit> {
        serde_json::from_slice(&self.check_folder().and_then(|()| fs::read(&self.0)).ok()?).ok()
    }

    /// Replaces the permit atomically.
    pub fn write(&self, permit: &Permit) -> io::Result<()> {
        self.0.parent().map_or(Ok(()), |folder| {
            DirBuilder::new().recursive(true).mode(0o700).create(folder)
        })?;
        self.check_folder()?;
        let temporary = self.0.with_extension("new");
        let mut file = OpenOptions::new()
            .create(true)
            .write(true)
            .truncate(true)
            .mode(0o600)
            .open(&temporary)?;
        file.write_all(&serde_json::to_vec(permit)?)?;
        fs::rename(&temporary, &self.0)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::PermissionsExt;

    use blixard_core::HolderId;

    use super::*;

    #[test]
    fn a_copy_in_the_place_of_a_data_directory_has_another_file() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        fs::create_dir(&data).unwrap();
        let first = PermitFile::of(&data).unwrap();
        assert_eq!(
            PermitFile::of(&dir.path().join("data/../data")).unwrap(),
            first
        );

        fs::rename(&data, dir.path().join("original")).unwrap();
        fs::create_dir(&data).unwrap();
        assert_ne!(PermitFile::of(&data).unwrap(), first);
    }

    #[test]
    fn a_permit_that_other_users_could_have_written_does_not_count() {
        let dir = tempfile::tempdir().unwrap();
        let file = PermitFile(dir.path().join("run/lease.json"));
        let permit = Permit::new(HolderId([1; 16]), 7, [].into());
        file.write(&permit).unwrap();
        assert_eq!(file.read().as_ref(), Some(&permit));

        fs::set_permissions(dir.path().join("run"), fs::Permissions::from_mode(0o777)).unwrap();
        assert_eq!(file.read(), None);
        assert_eq!(
            file.write(&permit).unwrap_err().kind(),
            io::ErrorKind::PermissionDenied
        );
    }
}
