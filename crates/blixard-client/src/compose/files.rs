//! Access to the files that a Compose file names. Tests and the fuzzer replace the disk by files in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

/// Names of a Compose file and of its override file, in the order in which Docker looks for them.
const USUAL_NAMES: [&str; 4] = [
    "compose.yaml",
    "compose.yml",
    "docker-compose.yml",
    "docker-compose.yaml",
];
const OVERRIDE_NAMES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];
/// Most names that are read from one folder. A folder with more cannot become config files anyway.
const NAMES_MAX: usize = 256;

/// Object at a path.
#[derive(Debug)]
pub(crate) enum Entry {
    Missing,
    File {
        is_executable: bool,
    },
    /// A folder, with the names in it.
    Folder(BTreeSet<String>),
    /// A socket, a pipe or a device.
    Special,
}

pub(crate) trait Files {
    fn look_up(&self, path: &Path) -> io::Result<Entry>;

    /// Reads the first `bytes_max` bytes of a file.
    fn read(&self, path: &Path, bytes_max: usize) -> io::Result<Vec<u8>>;
}

/// The files of this computer.
pub(crate) struct Disk;

impl Files for Disk {
    fn look_up(&self, path: &Path) -> io::Result<Entry> {
        let metadata = match fs::metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Entry::Missing),
            found => found?,
        };
        if metadata.is_file() {
            let is_executable = metadata.permissions().mode() & 0o111 != 0;
            return Ok(Entry::File { is_executable });
        }
        if !metadata.is_dir() {
            return Ok(Entry::Special);
        }

        let mut names = BTreeSet::new();
        for entry in fs::read_dir(path)?.take(NAMES_MAX) {
            names.insert(entry?.file_name().to_string_lossy().into_owned());
        }
        Ok(Entry::Folder(names))
    }

    fn read(&self, path: &Path, bytes_max: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        File::open(path)?
            .take(bytes_max as u64)
            .read_to_end(&mut bytes)?;
        Ok(bytes)
    }
}

/// Files by their absolute paths.
impl Files for BTreeMap<PathBuf, Vec<u8>> {
    fn look_up(&self, path: &Path) -> io::Result<Entry> {
        if let Some(content) = self.get(path) {
            let is_executable = content.starts_with(b"#!");
            return Ok(Entry::File { is_executable });
        }
        let below = self.keys().filter_map(|file| file.strip_prefix(path).ok());
        let names: BTreeSet<String> = below
            .filter_map(|rest| rest.iter().next())
            .map(|name| name.to_string_lossy().into_owned())
            .collect();
        if names.is_empty() {
            return Ok(Entry::Missing);
        }
        Ok(Entry::Folder(names))
    }

    fn read(&self, path: &Path, bytes_max: usize) -> io::Result<Vec<u8>> {
        let content = self.get(path).ok_or(io::ErrorKind::NotFound)?;
        Ok(content[..content.len().min(bytes_max)].to_vec())
    }
}

/// Returns the Compose file that Docker would find in a folder.
pub(crate) fn usual_file_in(folder: &Path) -> Option<PathBuf> {
    let mut paths = USUAL_NAMES.iter().map(|name| folder.join(name));
    paths.find(|path| path.is_file())
}

/// Returns the override file that Docker would add to a Compose file that it has found by itself.
pub(crate) fn override_beside(file: &Path) -> Option<PathBuf> {
    if !USUAL_NAMES.contains(&file.file_name()?.to_str()?) {
        return None;
    }
    let mut paths = OVERRIDE_NAMES.iter().map(|name| file.with_file_name(name));
    paths.find(|path| path.is_file())
}

/// Removes `.` and `..` from an absolute path, without a look at the disk.
pub(super) fn without_dots(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for component in path.components() {
        match component {
            Component::CurDir => {}
            Component::ParentDir => _ = plain.pop(),
            other => plain.push(other),
        }
    }
    plain
}
