//! Creates the folder of a pool, and tests the file system below it.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::{parent_of, sync_folder, unavailable, unless_missing};

/// File that shows whether a pool takes writes.
const TEST_FILE: &str = "write-test";

/// Size and free space of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileSystemSpace {
    /// Its size.
    pub total_bytes: u64,
    /// Space that is available without privileges.
    pub free_bytes: u64,
}

/// Returns the space of the file system with a pool or with the root folder. Fails if it is read-only.
pub fn space_of(folder: &Path) -> io::Result<FileSystemSpace> {
    let opened = File::open(folder).map_err(|error| unavailable(folder, &error))?;
    let space = rustix::fs::fstatvfs(&opened)?;
    if space.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY) {
        return Err(io::Error::other(format!(
            "the file system of {} is read-only",
            folder.display()
        )));
    }
    Ok(FileSystemSpace {
        total_bytes: space.f_blocks.saturating_mul(space.f_frsize),
        free_bytes: space.f_bavail.saturating_mul(space.f_frsize),
    })
}

/// Returns true if a folder is on the file system of `/`. That is also the case for the mount point of a disk or
/// dataset that is not mounted.
pub fn is_on_root_file_system(folder: &Path) -> io::Result<bool> {
    use std::os::unix::fs::MetadataExt;
    Ok(folder.metadata()?.dev() == Path::new("/").metadata()?.dev())
}

/// Checks that a pool takes a write. A pool that is only full passes.
pub fn test_pool(folder: &Path) -> io::Result<()> {
    let path = folder.join(TEST_FILE);
    let written = File::create(&path).and_then(|mut file| {
        file.write_all(b"test")?;
        file.sync_data()
    });
    // `pool add` and the node's regular test may run at once, and each removes the file.
    match written.and(unless_missing(fs::remove_file(&path))) {
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
            ) =>
        {
            Ok(())
        }
        Err(error) => Err(io::Error::other(format!(
            "write to {}: {error}",
            folder.display()
        ))),
        Ok(_) => Ok(()),
    }
}

/// Checks that the folder of a new pool can be created, as far as that shows without a write.
pub fn check_new_pool(folder: &Path, root: &Path) -> io::Result<()> {
    let path = parent_of(folder);
    let real = real_path(path)?;
    if real.starts_with(fs::canonicalize(root)?) {
        return Err(io::Error::other(format!(
            "{} is among the node's own files: choose a folder outside of its data directory",
            path.display()
        )));
    }
    check_is_mounted(&real)?;

    let existing = if real.exists() {
        &real
    } else {
        parent_of(&real)
    };
    if !existing.is_dir() {
        return Err(cannot_create(folder, &io::ErrorKind::NotADirectory.into()));
    }
    nix::unistd::access(existing, nix::unistd::AccessFlags::W_OK)
        .map_err(|error| cannot_create(path, &error.into()))
}

/// Creates the folder of a new pool, and its parent if that is missing. The parent's parent must exist.
pub fn create_pool(folder: &Path, root: &Path) -> io::Result<()> {
    check_new_pool(folder, root)?;
    for new in [parent_of(folder), folder] {
        match DirBuilder::new().mode(0o700).create(new) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(cannot_create(new, &error)),
            Ok(()) => sync_folder(parent_of(new))?,
        }
    }
    test_pool(folder)
}

/// Fails if /etc/fstab lists a file system above an absolute path, and that file system is not mounted.
pub fn check_is_mounted(path: &Path) -> io::Result<()> {
    // A host without these files has no such mounts.
    let [listed, mounted] = ["/etc/fstab", "/proc/self/mounts"]
        .map(|table| fs::read_to_string(table).unwrap_or_default());
    match missing_mount(path, &listed, &mounted) {
        Some(point) => Err(io::Error::other(format!(
            "{} is in /etc/fstab, and is not mounted: mount it first",
            point.display()
        ))),
        None => Ok(()),
    }
}

fn cannot_create(path: &Path, error: &io::Error) -> io::Error {
    let advice = match error.kind() {
        io::ErrorKind::ReadOnlyFilesystem => {
            ": mount it for writing, and outside of /usr, /boot and /etc"
        }
        io::ErrorKind::PermissionDenied => ": give the node's user access to the folder above",
        _ => "",
    };
    io::Error::other(format!("cannot create {}: {error}{advice}", path.display()))
}

/// Resolves the links in a path whose last part need not exist.
fn real_path(path: &Path) -> io::Result<PathBuf> {
    fs::canonicalize(path).or_else(|_| {
        let above = parent_of(path);
        let real = fs::canonicalize(above).map_err(|error| {
            io::Error::other(format!(
                "cannot open {}: {error}: mount or create it first",
                above.display()
            ))
        })?;
        Ok(real.join(path.file_name().unwrap_or_default()))
    })
}

/// Returns the mount points in a table like /etc/fstab.
fn mount_points(table: &str) -> impl Iterator<Item = PathBuf> {
    let entries = table
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'));
    let points = entries.filter_map(|line| line.split_whitespace().nth(1));
    points.map(|point| point.replace("\\040", " ").into())
}

/// Returns a mount point above a path that is listed, but not mounted.
fn missing_mount(path: &Path, listed: &str, mounted: &str) -> Option<PathBuf> {
    mount_points(listed)
        .find(|point| point.is_absolute() && path.starts_with(point) && !is_mounted(point, mounted))
}

fn is_mounted(point: &Path, mounted: &str) -> bool {
    let is_root = point.parent().is_none();
    is_root || mount_points(mounted).any(|other| other == point)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_passes_two_tests_at_once_and_a_missing_one_fails() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let test_often = || (0..100).try_for_each(|_| test_pool(folder.path()));
        std::thread::scope(|scope| {
            let other = scope.spawn(test_often);
            test_often().and(other.join().expect("a test does not panic"))
        })?;

        assert_eq!(fs::read_dir(folder.path())?.count(), 0);
        assert!(test_pool(&folder.path().join("missing")).is_err());
        Ok(())
    }

    #[test]
    fn a_listed_file_system_above_a_pool_must_be_mounted() {
        let listed = "# /dev/sdx /mnt ext4\nUUID=1 / ext4 defaults 0 1\nUUID=2 none swap sw 0 0\n\
                      UUID=3\t/mnt/big\\040disk/ xfs nofail 0 2\nUUID=4 /mnt/nvme ext4 defaults 0 2\n";
        let mounted = "/dev/nvme0n1 /mnt/nvme ext4 rw 0 0\n";
        let missing = |path: &str| missing_mount(Path::new(path), listed, mounted);

        assert_eq!(missing("/mnt/big disk/vms"), Some("/mnt/big disk".into()));
        assert_eq!(missing("/mnt/nvme/vms"), None);
        assert_eq!(missing("/mnt/big"), None);
    }
}
