//! Temporary files for unpacking and converting a disk. They have no names, so a killed process leaves nothing behind.

use std::fs::{File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use super::qcow2::Flaw;
use crate::DISK_BYTES_MAX;

/// Disk space that temporary files leave free.
const FREE_BYTES_MIN: u64 = 256 << 20;
/// Time limit for all steps together.
const HOURS_MAX: u64 = 6;
/// Blocks of this length are not written when they have only zeros.
const BLOCK_BYTES: usize = 64 << 10;
static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
/// Name of the step that decompresses and extracts.
pub(super) const UNPACKING: &str = "unpacking";
/// Bytes copied between two checks of the limits.
const STEP_BYTES: u64 = 4 << 20;

/// Folder, limits and progress reports of one import.
pub(super) struct Scratch<'a> {
    folder: &'a Path,
    started: Instant,
    report: &'a dyn Fn(&str, u64),
}

impl<'a> Scratch<'a> {
    pub(super) fn new(folder: &'a Path, report: &'a dyn Fn(&str, u64)) -> Self {
        Self {
            folder,
            started: Instant::now(),
            report,
        }
    }

    /// Creates an empty file. A tool of another user can open it again through an inherited descriptor.
    pub(super) fn file(&self) -> io::Result<File> {
        let file = tempfile::tempfile_in(self.folder).map_err(|error| self.unusable(&error))?;
        file.set_permissions(Permissions::from_mode(0o666))?;
        Ok(file)
    }

    fn unusable(&self, reason: &dyn std::fmt::Display) -> io::Error {
        let folder = self.folder.display();
        io::Error::other(format!(
            "write a temporary file in {folder}: {reason}; set TMPDIR to another folder"
        ))
    }

    /// Reports the bytes that a step has written. Fails when a limit of size, space or time is reached.
    pub(super) fn advance(&self, step: &str, bytes: u64) -> Result<(), Flaw> {
        (self.report)(step, bytes);
        if bytes > DISK_BYTES_MAX {
            return Err(Flaw::Refused(format!(
                "it holds more than {} GiB, the largest disk",
                DISK_BYTES_MAX >> 30
            )));
        }
        if self.started.elapsed() > Duration::from_hours(HOURS_MAX) {
            return Err(Flaw::Refused(format!(
                "{step} has not ended after {HOURS_MAX} hours"
            )));
        }
        let space = rustix::fs::statvfs(self.folder).map_err(|error| self.unusable(&error))?;
        if space.f_bavail.saturating_mul(space.f_frsize) < FREE_BYTES_MIN {
            return Err(self
                .unusable(&format!("less than {} MiB are free", FREE_BYTES_MIN >> 20))
                .into());
        }
        Ok(())
    }

    /// Copies content into a new sparse file.
    pub(super) fn copy(&self, step: &str, content: impl Read) -> Result<File, Flaw> {
        let file = self.file()?;
        file.set_len(self.write(step, &file, 0, content)?)?;
        Ok(file)
    }

    /// Writes content to an unwritten part of a file, and returns the offset after it. Zeros are left out, so the caller
    /// sets the length of the file.
    pub(super) fn write(
        &self,
        step: &str,
        file: &File,
        mut at: u64,
        mut content: impl Read,
    ) -> Result<u64, Flaw> {
        let mut buffer = Vec::new();
        while (&mut content)
            .take(STEP_BYTES)
            .read_to_end(&mut buffer)
            .map_err(damaged)?
            > 0
        {
            self.advance(step, at)?;
            for block in buffer.chunks(BLOCK_BYTES) {
                if !ZEROS.starts_with(block) {
                    file.write_all_at(block, at)
                        .map_err(|error| self.unusable(&error))?;
                }
                at += block.len() as u64;
            }
            buffer.clear();
        }
        Ok(at)
    }
}

/// Returns the refusal of a file that cannot be decoded.
pub(super) fn damaged(reason: impl std::fmt::Display) -> Flaw {
    Flaw::Refused(format!(
        "it is damaged or incomplete ({reason}); download or export it again"
    ))
}

/// Returns the refusal of a disk that is not whole without other files.
pub(super) fn needs_other_files() -> Flaw {
    let advice = "make one file of them with `qemu-img convert -O qcow2`";
    Flaw::Refused(format!(
        "it is a snapshot or a part of a disk, and needs other files; {advice}"
    ))
}
