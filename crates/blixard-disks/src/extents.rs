//! Joins a VMDK of several files in an archive or folder: a descriptor, and the extents that it lists. `qemu-img` would open any
//! file of the host that a descriptor names, so this module reads them itself.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;

use super::archive::{Archive, Entry};
use super::kind::SECTOR_BYTES;
use super::qcow2::Flaw;
use super::scratch::needs_other_files;
use super::scratch::{Scratch, UNPACKING, damaged};
use crate::DISK_BYTES_MAX;

/// Flag of a sparse extent with compressed grains, which only a VMDK of one file has.
const COMPRESSED: u64 = 1 << 16;
/// Limits far above the 128 sectors and 512 entries that all known programs write.
const GRAIN_SECTORS_MAX: u64 = 4096;
const TABLE_ENTRIES_MAX: u64 = 4096;

/// Consecutive part of a disk.
pub(super) struct Extent {
    bytes: u64,
    storage: Storage,
}

enum Storage {
    Zeros,
    Flat { file: Entry, skipped_bytes: u64 },
    Sparse(Entry),
}

impl Extent {
    pub(super) fn file(&self) -> Option<&Entry> {
        match &self.storage {
            Storage::Zeros => None,
            Storage::Flat { file, .. } | Storage::Sparse(file) => Some(file),
        }
    }
}

/// Returns the extents of a descriptor, from lines such as `RW 4192256 SPARSE "disk-s001.vmdk"`.
pub(super) fn list(archive: &mut Archive, descriptor: &Entry) -> Result<Vec<Extent>, Flaw> {
    let text = archive.text(descriptor)?;
    if text.contains("parentFileNameHint") {
        return Err(needs_other_files());
    }

    let mut extents = Vec::new();
    for line in text.lines() {
        let mut quoted = line.split('"');
        let words: Vec<&str> = quoted
            .next()
            .unwrap_or_default()
            .split_whitespace()
            .collect();
        let ["RW" | "RDONLY" | "NOACCESS", sectors, kind] = words[..] else {
            continue;
        };
        let bytes_of = |sectors: &str| {
            let bytes = sectors
                .parse::<u64>()
                .ok()
                .and_then(|sectors| sectors.checked_mul(SECTOR_BYTES));
            bytes
                .filter(|bytes| *bytes <= DISK_BYTES_MAX)
                .ok_or_else(|| damaged(format!("it has the extent {line:?}")))
        };

        let name = descriptor.sibling(quoted.next().unwrap_or_default());
        let file = archive
            .find(&name)?
            .ok_or_else(|| damaged(format!("{name:?} is missing")));
        let offset = quoted
            .next()
            .and_then(|rest| rest.split_whitespace().next())
            .unwrap_or("0");
        let storage = match kind {
            "ZERO" => Storage::Zeros,
            "FLAT" | "VMFS" => Storage::Flat {
                file: file?,
                skipped_bytes: bytes_of(offset)?,
            },
            "SPARSE" => Storage::Sparse(file?),
            _ => return Err(needs_other_files()),
        };
        extents.push(Extent {
            bytes: bytes_of(sectors)?,
            storage,
        });
    }
    Ok(extents)
}

/// Returns the raw disk that consists of these extents.
pub(super) fn join(
    archive: &mut Archive,
    extents: &[Extent],
    scratch: &Scratch,
) -> Result<File, Flaw> {
    let disk = scratch.file()?;
    let mut start = 0;
    for Extent { bytes, storage } in extents {
        match storage {
            Storage::Zeros => {}
            Storage::Flat {
                file,
                skipped_bytes,
            } if file.bytes < skipped_bytes + bytes => {
                return Err(damaged(format!(
                    "{:?} should have {} bytes",
                    file.name,
                    skipped_bytes + bytes
                )));
            }
            Storage::Flat {
                file,
                skipped_bytes,
            } => archive.read(file, |content| {
                io::copy(&mut content.take(*skipped_bytes), &mut io::sink()).map_err(damaged)?;
                scratch
                    .write(UNPACKING, &disk, start, content.take(*bytes))
                    .map(drop)
            })?,
            Storage::Sparse(file) => {
                let extent = archive.read(file, |content| scratch.copy(UNPACKING, content))?;
                let write =
                    |at, grain: &[u8]| scratch.write(UNPACKING, &disk, start + at, grain).map(drop);
                read_grains(&extent, &format!("{:?}", file.name), *bytes, write)?;
            }
        }
        start += bytes;
        scratch.advance(UNPACKING, start)?;
    }

    disk.set_len(start)?;
    Ok(disk)
}

/// Fails if a grain of a VMDK in one file is cut off. `qemu-img` checks only where each begins.
pub(super) fn check_grains(disk: &File) -> Result<(), Flaw> {
    let mut header = [0; 20];
    disk.read_exact_at(&mut header, 0)?;
    // `qemu-img` has to decompress a compressed grain, and then notices by itself if the grain is cut off.
    if number(&header[8..12]) & COMPRESSED != 0 {
        return Ok(());
    }
    let bytes = number(&header[12..20])
        .saturating_mul(SECTOR_BYTES)
        .min(DISK_BYTES_MAX);
    read_grains(disk, "the file", bytes, |_, _| Ok(()))
}

fn number(little_endian: &[u8]) -> u64 {
    little_endian
        .iter()
        .rev()
        .fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// Passes each stored grain of a sparse extent to `write`, with its offset among the extent's `bytes`.
fn read_grains(
    extent: &File,
    name: &str,
    bytes: u64,
    write: impl Fn(u64, &[u8]) -> Result<(), Flaw>,
) -> Result<(), Flaw> {
    let read = |at: u64, length: u64| {
        let mut buffer = vec![0; length as usize];
        extent
            .read_exact_at(&mut buffer, at)
            .map(|()| buffer)
            .map_err(|_| damaged(format!("{name} is cut off")))
    };

    let header = read(0, SECTOR_BYTES)?;
    let [flags, capacity, grain_sectors, table_entries, directory] =
        [8..12, 12..20, 20..28, 44..48, 56..64].map(|field| number(&header[field]));
    if !header.starts_with(b"KDMV")
        || flags & COMPRESSED != 0
        || capacity < bytes / SECTOR_BYTES
        || directory > u64::from(u32::MAX)
        || !(1..=GRAIN_SECTORS_MAX).contains(&grain_sectors)
        || !(1..=TABLE_ENTRIES_MAX).contains(&table_entries)
    {
        return Err(damaged(format!(
            "the header of {name} does not fit its descriptor"
        )));
    }

    // The directory has the sector of each table, and a table the sector of each grain.
    let grain_bytes = grain_sectors * SECTOR_BYTES;
    for table_index in 0..bytes.div_ceil(grain_bytes * table_entries) {
        let table = match number(&read(directory * SECTOR_BYTES + 4 * table_index, 4)?) {
            0 | 1 => continue,
            sector => read(sector * SECTOR_BYTES, 4 * table_entries)?,
        };
        for (grain_index, sector) in
            (table_index * table_entries..).zip(table.chunks(4).map(number))
        {
            let at = grain_index * grain_bytes;
            // Sectors 0 and 1 stand for zeros.
            if sector > 1 && at < bytes {
                write(
                    at,
                    &read(sector * SECTOR_BYTES, grain_bytes.min(bytes - at))?,
                )?;
            }
        }
    }
    Ok(())
}
