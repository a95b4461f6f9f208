//! File with the verified ranges of a blob that is not complete.
//!
//! The file begins with the id of the host's boot in which it was made, the blob's length, and eight zero bytes. Ranges
//! of chunks follow, each as two little-endian numbers of 64 bits. One range is added after each write of content, so
//! the file is never ahead of the content. The exception is a crash of the host itself, which the boot id reveals. The
//! zero bytes align the ranges, so that no range spans two pages of the disk: a crash might write only one of the two.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::OnceLock;

use bao_tree::ChunkNum;
use iroh_blobs::protocol::ChunkRanges;

use super::Temp;
use crate::tree::union;

const ID_BYTES: usize = 16;
const HEAD_BYTES: usize = ID_BYTES + 8 + 8;
const RANGE_BYTES: usize = 16;
/// Length of a chunk in bytes.
const CHUNK_BYTES: u64 = 1024;

/// Boot id that matches no boot: the ranges have to be checked again in any case.
pub(super) const NO_BOOT: [u8; ID_BYTES] = [0xff; ID_BYTES];

/// Verified ranges of a blob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Verified {
    /// Length of the blob.
    pub(super) bytes: u64,
    pub(super) ranges: ChunkRanges,
}

/// Id of this boot of the host, from the kernel. If the kernel gives none, each process counts as a boot of its own.
pub(super) fn boot_id() -> [u8; ID_BYTES] {
    static ID: OnceLock<[u8; ID_BYTES]> = OnceLock::new();
    *ID.get_or_init(|| {
        let mut id = [0; ID_BYTES];
        let text = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        let digits: Vec<u8> = text
            .chars()
            .filter_map(|digit| digit.to_digit(16)?.try_into().ok())
            .collect();
        for (byte, [high, low]) in id.iter_mut().zip(digits.as_chunks().0) {
            *byte = high << 4 | low;
        }
        if digits.len() != 2 * ID_BYTES {
            // Without random bytes, all such processes share the same id.
            let _ = getrandom::fill(&mut id);
        }
        id
    })
}

/// Cuts off a last range that was not written completely. Otherwise the beginning of the next range would be read as
/// the end of the torn one.
pub(super) fn truncate_incomplete(file: &File) -> io::Result<()> {
    let bytes = file.metadata()?.len();
    match bytes % RANGE_BYTES as u64 {
        0 => Ok(()),
        torn => file.set_len(bytes - torn),
    }
}

/// Encodes ranges for the file.
pub(super) fn encode(ranges: &ChunkRanges) -> Vec<u8> {
    ranges
        .boundaries()
        .iter()
        .flat_map(|edge| edge.0.to_le_bytes())
        .collect()
}

impl Verified {
    /// Writes the ranges to a temporary file, with the id of a boot. The caller then moves the file into its place.
    pub(super) fn write(&self, to: &Temp, boot: [u8; ID_BYTES]) -> io::Result<()> {
        let mut content = boot.to_vec();
        content.extend(self.bytes.to_le_bytes());
        content.resize(HEAD_BYTES, 0);
        content.extend(encode(&self.ranges));
        fs::write(to.path(), content)
    }

    /// Reads a file, with the id of the boot in which it was made. Returns `None` if its head is incomplete.
    pub(super) fn read(path: &Path) -> io::Result<Option<([u8; ID_BYTES], Self)>> {
        let content = fs::read(path)?;
        let Some((head, ranges)) = content.split_at_checked(HEAD_BYTES) else {
            return Ok(None);
        };
        let number = |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().expect("it has 8 bytes"));
        let id = head[..ID_BYTES].try_into().expect("it is as long");
        let bytes = number(&head[ID_BYTES..ID_BYTES + 8]);
        // After a crash of the host, ranges that were not written are read as zeros, or are incomplete.
        let (ranges, _) = ranges.as_chunks::<RANGE_BYTES>();
        let ranges = ranges
            .iter()
            .map(|range| number(&range[..8])..number(&range[8..]));
        let last = ChunkNum::chunks(bytes).0;
        let sound = ranges.filter(|range| range.start < range.end && range.end <= last);
        let in_bytes: Vec<_> = sound
            .map(|range| range.start * CHUNK_BYTES..range.end * CHUNK_BYTES)
            .collect();
        Ok(Some((
            id,
            Self {
                bytes,
                ranges: union(&in_bytes),
            },
        )))
    }
}
