//! Finds the architecture of a disk by the names of the boot loaders in its EFI system partition.
//!
//! Only the first block of each folder is read, which is enough for the entries that an installer makes. So the work is
//! bounded, whatever sizes the file system claims.

use std::io;

use blixard_core::Architecture;

/// Bytes that are read of a folder or of the boot sector.
const READ_BYTES: usize = 2048;
const ENTRY_BYTES: usize = 32;
/// Most folders in `EFI` that are searched. A disk has one for each system, and `BOOT`.
const FOLDERS_MAX: usize = 6;
/// Attributes of a folder, and of a part of a long name.
const FOLDER: u8 = 0x10;
const LONG_NAME: u8 = 0x0f;
const DELETED: u8 = 0xe5;

/// Reads bytes at a position of the disk.
pub(crate) type ReadAt<'a> = &'a dyn Fn(u64, usize) -> io::Result<Vec<u8>>;

/// Positions of the parts of a FAT file system on its disk.
struct Layout {
    root: u64,
    first_cluster: u64,
    cluster_bytes: u64,
}

/// Entry of a folder.
struct Entry {
    /// Name of 8 characters and ending of 3, in capitals and filled up with blanks.
    name: Vec<u8>,
    /// Position of its content, if it is a folder.
    folder: Option<u64>,
}

/// Reads a little-endian number.
pub(crate) fn number(bytes: &[u8]) -> u64 {
    let digits = bytes.iter().rev();
    digits.fold(0, |value, byte| value << 8 | u64::from(*byte))
}

impl Layout {
    /// Parses the boot sector of the FAT file system that begins at byte `start` of the disk.
    fn of(start: u64, boot: &[u8]) -> Option<Self> {
        let sector_bytes = number(&boot[11..13]);
        let cluster_bytes = sector_bytes * u64::from(boot[13]);
        if cluster_bytes == 0 {
            return None;
        }
        // FAT32 has no size of its tables here, and keeps its root folder in a cluster.
        let is_fat32 = number(&boot[22..24]) == 0;
        let table_sectors = number(if is_fat32 {
            &boot[36..40]
        } else {
            &boot[22..24]
        });
        let sectors = number(&boot[14..16]) + u64::from(boot[16]) * table_sectors;
        let root = start + sectors * sector_bytes;
        let root_bytes = number(&boot[17..19]) * ENTRY_BYTES as u64;

        let mut layout = Self {
            root,
            first_cluster: root + root_bytes.next_multiple_of(sector_bytes),
            cluster_bytes,
        };
        if is_fat32 {
            layout.root = layout.cluster(number(&boot[44..48]))?;
        }
        Some(layout)
    }

    /// Returns the position of a cluster on the disk. FAT numbers its clusters from 2.
    fn cluster(&self, number: u64) -> Option<u64> {
        Some(self.first_cluster + number.checked_sub(2)? * self.cluster_bytes)
    }

    fn entries(&self, read: ReadAt<'_>, folder: u64) -> io::Result<Vec<Entry>> {
        let mut content = read(folder, READ_BYTES)?;
        if folder >= self.first_cluster {
            content.truncate(self.cluster_bytes as usize);
        }
        let (entries, _) = content.as_chunks::<ENTRY_BYTES>();
        let entries = entries.iter().take_while(|entry| entry[0] != 0);
        let entries =
            entries.filter(|entry| ![DELETED, b'.'].contains(&entry[0]) && entry[11] != LONG_NAME);
        let entry = |entry: &[u8; ENTRY_BYTES]| {
            let cluster = number(&entry[20..22]) << 16 | number(&entry[26..28]);
            Entry {
                name: entry[..11].to_ascii_uppercase(),
                folder: self.cluster(cluster).filter(|_| entry[11] & FOLDER != 0),
            }
        };
        Ok(entries.map(entry).collect())
    }
}

/// Returns the architecture of the loaders in the file system at `start`. x86-64 wins if there are loaders for both.
pub(crate) fn architecture(read: ReadAt<'_>, start: u64) -> io::Result<Option<Architecture>> {
    let Some(layout) = Layout::of(start, &read(start, READ_BYTES)?) else {
        return Ok(None);
    };
    let root = layout.entries(read, layout.root)?;
    let efi = root.iter().find(|entry| entry.name == b"EFI        ");
    let Some(efi) = efi.and_then(|entry| entry.folder) else {
        return Ok(None);
    };

    let mut found = None;
    let folders = layout.entries(read, efi)?;
    for folder in folders
        .iter()
        .filter_map(|entry| entry.folder)
        .take(FOLDERS_MAX)
    {
        for Entry { name, .. } in layout.entries(read, folder)? {
            let stem = name
                .strip_suffix(b"EFI")
                .unwrap_or_default()
                .trim_ascii_end();
            if stem.ends_with(b"X64") || stem.ends_with(b"IA32") {
                return Ok(Some(Architecture::Amd64));
            }
            if stem.ends_with(b"AA64") {
                found = Some(Architecture::Arm64);
            }
        }
    }
    Ok(found)
}
