//! Keeps the content of files in one temporary file, so that memory does not grow with it.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use blixard_images::FREE_BYTES_MIN;

use crate::unusable;

/// Most content of all layers, including the files that later layers replace.
const CONTENT_GIB_MAX: u64 = 64;
/// Content after which the free space is checked again.
const CHECK_EVERY_BYTES: u64 = 16 << 20;

/// Place of a file's content.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Extent {
    start: u64,
    pub(crate) bytes: u64,
}

pub(crate) struct Spool {
    folder: PathBuf,
    file: File,
    bytes: u64,
    /// Size up to which the folder had space at the last check.
    checked_bytes: u64,
    buffer: Vec<u8>,
}

/// Reader of an extent.
pub(crate) struct Content<'a> {
    file: &'a File,
    rest: Extent,
}

impl Spool {
    pub(crate) fn create(folder: &Path) -> anyhow::Result<Self> {
        Ok(Self {
            folder: folder.to_owned(),
            file: unnamed_file(folder)?,
            bytes: 0,
            checked_bytes: 0,
            buffer: vec![0; 256 << 10],
        })
    }

    /// Adds a file's content. A file that does not fit is refused before any of it is read.
    pub(crate) fn add(&mut self, content: &mut dyn Read, bytes: u64) -> anyhow::Result<Extent> {
        let extent = Extent {
            start: self.bytes,
            bytes,
        };
        let end = self.bytes.saturating_add(bytes);
        ensure!(
            end <= CONTENT_GIB_MAX << 30,
            unusable(format!("its files have more than {CONTENT_GIB_MAX} GiB"))
        );
        if end > self.checked_bytes {
            self.ensure_space(bytes + CHECK_EVERY_BYTES)?;
            self.checked_bytes = end + CHECK_EVERY_BYTES;
        }

        while self.bytes < end {
            let wanted = (end - self.bytes).min(self.buffer.len() as u64) as usize;
            let piece = &mut self.buffer[..wanted];
            content.read_exact(piece).map_err(unusable)?;
            let written = self.file.write_all_at(piece, self.bytes);
            written.with_context(|| format!("write in {}", self.folder.display()))?;
            self.bytes += wanted as u64;
        }
        Ok(extent)
    }

    pub(crate) fn read(&self, extent: Extent) -> Content<'_> {
        Content {
            file: &self.file,
            rest: extent,
        }
    }

    /// Creates another temporary file, if its folder has space for these bytes.
    pub(crate) fn further_file(&self, bytes: u64) -> anyhow::Result<File> {
        self.ensure_space(bytes)?;
        unnamed_file(&self.folder)
    }

    fn ensure_space(&self, bytes: u64) -> anyhow::Result<()> {
        let space = rustix::fs::fstatvfs(&self.file)?;
        let free_bytes = space.f_bavail.saturating_mul(space.f_frsize);
        ensure!(
            free_bytes >= bytes + FREE_BYTES_MIN,
            "{} is too full; set TMPDIR to another folder",
            self.folder.display()
        );
        Ok(())
    }
}

fn unnamed_file(folder: &Path) -> anyhow::Result<File> {
    tempfile::tempfile_in(folder).with_context(|| format!("write in {}", folder.display()))
}

impl Read for Content<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = self.rest.bytes.min(buffer.len() as u64) as usize;
        let bytes = self.file.read_at(&mut buffer[..wanted], self.rest.start)?;
        self.rest.start += bytes as u64;
        self.rest.bytes -= bytes as u64;
        Ok(bytes)
    }
}
