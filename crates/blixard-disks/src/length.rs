//! Finds disks that are cut off. A raw disk has no header with its length, but its partition table or file system tells
//! how long it must be.

use super::kind::{SECTOR_BYTES, is_cd};
use super::qcow2::Flaw;

const MBR_ENTRIES: std::ops::Range<usize> = 446..510;
const MBR_ENTRY_BYTES: usize = 16;
/// Type of the MBR partition that stands for a GPT.
const PROTECTIVE: u8 = 0xee;
const GPT_AT: usize = 512;
const GPT_ENTRY_BYTES_MIN: usize = 128;
/// The partition of a hybrid CD is rounded up to a cylinder of this size, and not every tool pads the file to match.
const CYLINDER_BYTES: u64 = 1 << 20;

/// Refuses a disk of `disk_bytes` that begins with `head`, if its content needs more.
pub(super) fn check(head: &[u8], disk_bytes: u64) -> Result<(), Flaw> {
    let partitions = partitions_end(head);
    let (what, end) = match partitions {
        Some(end) if !is_cd(head) => ("a partition", end),
        Some(end) if end > disk_bytes.saturating_add(CYLINDER_BYTES) => ("a partition", end),
        _ => ("its file system", file_system_end(head).unwrap_or(0)),
    };
    if end <= disk_bytes {
        return Ok(());
    }

    Err(Flaw::Refused(format!(
        "it is incomplete: {what} ends beyond the disk, at byte {end} of {disk_bytes}; download or export it again, and \
         import a disk of several files as one archive. If its publisher left out the unused end, enlarge it with \
         `qemu-img resize`"
    )))
}

fn little_endian(bytes: &[u8], at: usize, length: usize) -> Option<u64> {
    Some(
        bytes
            .get(at..at + length)?
            .iter()
            .rev()
            .fold(0, |number, byte| number << 8 | u64::from(*byte)),
    )
}

fn big_endian(bytes: &[u8], at: usize, length: usize) -> Option<u64> {
    Some(
        bytes
            .get(at..at + length)?
            .iter()
            .fold(0, |number, byte| number << 8 | u64::from(*byte)),
    )
}

fn has(head: &[u8], at: usize, mark: &[u8]) -> bool {
    head.get(at..).is_some_and(|rest| rest.starts_with(mark))
}

/// Returns the end of the last partition in bytes. Logical partitions lie within an extended one, which counts.
fn partitions_end(head: &[u8]) -> Option<u64> {
    let entries = head.get(MBR_ENTRIES)?.chunks(MBR_ENTRY_BYTES);
    // Other boot sectors have code in place of the table. Linux tells them apart by the boot flags too.
    if !has(head, MBR_ENTRIES.end, &[0x55, 0xaa])
        || entries.clone().any(|entry| !matches!(entry[0], 0 | 0x80))
    {
        return None;
    }

    let end_sector = if entries.clone().any(|entry| entry[4] == PROTECTIVE) {
        gpt_end_sector(head)?
    } else {
        let end = |entry: &[u8]| {
            let first = little_endian(entry, 8, 4)?;
            let count = little_endian(entry, 12, 4)?;
            // A partition that includes its own table is a placeholder, as in the boot sectors of BSD and of CDs.
            (entry[4] != 0 && first != 0 && count != 0).then_some(first + count)
        };
        entries.filter_map(end).max()?
    };
    Some(end_sector.saturating_mul(SECTOR_BYTES))
}

/// Returns the sector after the last partition of a GPT. The backup table at the end of the disk is not required:
/// publishers shrink images to their last partition, and guests restore that table.
fn gpt_end_sector(head: &[u8]) -> Option<u64> {
    let field = |at, length| usize::try_from(little_endian(head, GPT_AT + at, length)?).ok();
    let first_sector = field(72, 8)?;
    let count = field(80, 4)?;
    let entry_bytes = field(84, 4)?;
    if !has(head, GPT_AT, b"EFI PART") || entry_bytes < GPT_ENTRY_BYTES_MIN {
        return None;
    }

    let entries = head
        .get(first_sector.checked_mul(SECTOR_BYTES as usize)?..)?
        .chunks_exact(entry_bytes)
        .take(count);
    let used = entries.filter(|entry| entry[..16] != [0; 16]);
    Some(
        used.filter_map(|entry| little_endian(entry, 40, 8))
            .max()?
            .saturating_add(1),
    )
}

/// Returns the length of the file system that fills a disk without partitions.
fn file_system_end(head: &[u8]) -> Option<u64> {
    if is_cd(head) {
        Some(little_endian(head, 32_848, 4)? * little_endian(head, 32_896, 2)?)
    } else if has(head, 0, b"XFSB") {
        Some(big_endian(head, 8, 8)?.saturating_mul(big_endian(head, 4, 4)?))
    } else if has(head, 0, b"hsqs") {
        little_endian(head, 40, 8)
    } else if has(head, 65_600, b"_BHRfS_M") {
        little_endian(head, 65_745, 8)
    } else if has(head, 1080, &[0x53, 0xef]) {
        // The signature of ext4 has only two bytes, so an impossible block size means other content.
        let block_bits = little_endian(head, 1048, 4).filter(|bits| *bits <= 6)? + 10;
        Some(little_endian(head, 1028, 4)? << block_bits)
    } else {
        None
    }
}
