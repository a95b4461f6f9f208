//! A config file whose content comes from this computer, as in `/etc/app.conf=./app.conf`.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use blixard_core::limits::SEED_BYTES_MAX;
use blixard_core::{GuestPath, GuestPathError};

use crate::error::Failure;

/// A file of this computer, and its path in the guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalFile {
    /// Path in the guest.
    pub path: GuestPath,
    file: PathBuf,
}

impl LocalFile {
    /// Reads `PATH=FILE`. Returns `None` unless `FILE` begins with `.` or `/`, so that a mistyped document is no file.
    pub fn parse(text: &str) -> Option<Result<Self, GuestPathError>> {
        let (path, file) = text.split_once('=')?;
        if !file.starts_with(['.', '/']) {
            return None;
        }
        let file = PathBuf::from(file);
        Some(path.parse().map(|path| Self { path, file }))
    }

    /// Returns the content as it is. A relative path starts in `folder`.
    pub fn read(&self, folder: &Path) -> Result<String, Failure> {
        let name = self.file.display();
        let mut bytes = Vec::new();
        File::open(folder.join(&self.file))
            .and_then(|file| file.take(SEED_BYTES_MAX as u64 + 1).read_to_end(&mut bytes))
            .map_err(|error| Failure::input(format!("read {name}: {error}")))?;

        if bytes.len() > SEED_BYTES_MAX {
            let kib = SEED_BYTES_MAX >> 10;
            let failure = Failure::input(format!("{name} is larger than {kib} KiB"));
            return Err(failure.next_step("copy it into the guest with `blixard vm cp`"));
        }
        String::from_utf8(bytes).map_err(|_| {
            Failure::input(format!("{name} is not text in UTF-8"))
                .next_step("store it with `blixard doc set`, and write PATH=doc:DOCUMENT/KEY")
        })
    }
}
