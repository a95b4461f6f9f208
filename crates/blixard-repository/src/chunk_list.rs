//! The files of a point as lists of chunks. The text has lines, so that a shell script can read it:
//!
//! ```text
//! file disk0 21474836480
//! 0 5f0c…e1
//! 17 zeros
//! ```

use std::collections::BTreeMap;
use std::fmt::Write;
use std::io;

use blake3::Hash;
use blixard_disks::CHUNK_BYTES;

use crate::damaged;

pub(crate) const DISK: &str = "disk0";

/// Beginning of the name of a volume, before its serial number.
const VOLUME: &str = "volume-";
/// Most chunks of a point, which are 4 TiB. Their list takes about 400 MiB of memory.
pub(crate) const CHUNKS_MAX: u64 = 4 << 20;
/// Maximum length of a list as text. A line has a number, a hash and two separators.
pub(crate) const LIST_BYTES_MAX: u64 = CHUNKS_MAX * 80;

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ChunkList(pub(crate) BTreeMap<String, ListedFile>);

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ListedFile {
    pub(crate) bytes: u64,
    /// Hash of each chunk by its number; `None` for a chunk of zeros. A disk has no entry for a chunk that still comes
    /// from its image.
    pub(crate) chunks: BTreeMap<u64, Option<Hash>>,
}

impl ListedFile {
    pub(crate) fn hashes(&self) -> impl Iterator<Item = Hash> {
        self.chunks.values().flatten().copied()
    }
}

/// Returns the name of the VM's own disk, or of the volume with this serial number.
pub(crate) fn disk_name(volume: Option<&str>) -> String {
    match volume {
        Some(serial) => format!("{VOLUME}{serial}"),
        None => DISK.to_owned(),
    }
}

impl ChunkList {
    /// Returns the own disk and then the volumes, each with its serial number.
    pub(crate) fn disks(&self) -> impl Iterator<Item = (Option<&str>, &ListedFile)> {
        self.0.iter().filter_map(|(name, file)| {
            if name == DISK {
                return Some((None, file));
            }
            let serial = name.strip_prefix(VOLUME)?;
            Some((Some(serial), file))
        })
    }

    pub(crate) fn hashes(&self) -> impl Iterator<Item = Hash> {
        self.0.values().flat_map(ListedFile::hashes)
    }

    pub(crate) fn text(&self) -> String {
        let mut text = String::new();
        for (name, file) in &self.0 {
            text += &format!("file {name} {}\n", file.bytes);
            for (number, hash) in &file.chunks {
                let written = match hash {
                    Some(hash) => writeln!(text, "{number} {hash}"),
                    None => writeln!(text, "{number} zeros"),
                };
                written.expect("writing to a string does not fail");
            }
        }
        text
    }

    pub(crate) fn parse(text: &[u8]) -> io::Result<Self> {
        Self::read(text).ok_or_else(|| damaged("it is not a list of chunks"))
    }

    fn read(text: &[u8]) -> Option<Self> {
        let mut list = Self::default();
        // The file whose `file` line was read last. The following chunk lines belong to it.
        let mut open = None;
        for line in str::from_utf8(text).ok()?.lines() {
            let (first, rest) = line.split_once(' ')?;
            if first == "file" {
                let (name, bytes) = rest.split_once(' ')?;
                open = Some(list.0.entry(name.to_owned()).or_insert(ListedFile {
                    bytes: bytes.parse().ok()?,
                    ..Default::default()
                }));
                continue;
            }

            let file = open.as_mut()?;
            let number: u64 = first.parse().ok()?;
            if number >= file.bytes.div_ceil(CHUNK_BYTES) {
                return None;
            }
            let hash = match rest {
                "zeros" => None,
                hash => Some(hash.parse().ok()?),
            };
            file.chunks.insert(number, hash);
        }
        list.0.contains_key(DISK).then_some(list)
    }
}
