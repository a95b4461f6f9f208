//! Boot records: the parts of an image's disk that a boot reads.
//!
//! A node makes such a record when a vm boots while its image is still being fetched. Nodes that boot the image later
//! fetch these parts first. A record only decides the order of fetching. The parts are fetched and verified like any
//! other, so a wrong record costs time but never correctness. An image has at most one record, which is deleted with
//! the image.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::record::Image;
use super::refusal::ImageRefusal;
use crate::Rejection;
use crate::limits::{self, BOOT_BYTES_MAX, BOOT_RANGES_MAX};

/// Factor by which an incomplete record must exceed another incomplete one, in bytes, to replace it. Each record is a
/// command, and this keeps their number low.
const INCOMPLETE_GAIN_MIN: u64 = 2;

/// Range of adjacent bytes in the blob of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct ByteRange {
    /// The first byte.
    pub start: u64,
    /// The byte after the last.
    pub end: u64,
}

impl ByteRange {
    /// Returns the length in bytes.
    pub fn bytes(&self) -> u64 {
        self.end.saturating_sub(self.start)
    }
}

/// Parts of a disk's blob that a boot read.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct BootRecord {
    /// Ranges in the order in which they were first read. They do not overlap.
    pub ranges: Vec<ByteRange>,
    /// True if the record covers the whole boot. A better record replaces an incomplete one.
    pub is_whole: bool,
}

impl BootRecord {
    /// Returns the total length of the ranges, in bytes.
    pub fn bytes(&self) -> u64 {
        self.ranges
            .iter()
            .fold(0, |sum, range| sum.saturating_add(range.bytes()))
    }

    /// Returns true if this record should replace another one. The first complete record is never replaced.
    pub(crate) fn is_better_than(&self, other: &Self) -> bool {
        match (self.is_whole, other.is_whole) {
            (_, true) => false,
            (true, false) => true,
            (false, false) => self.bytes() >= other.bytes().saturating_mul(INCOMPLETE_GAIN_MIN),
        }
    }
}

/// Rejects a record that cannot belong to this image.
pub(crate) fn check(record: &BootRecord, image: &Image) -> Result<(), Rejection> {
    let Some(disk) = image.manifest.disk() else {
        return Err(ImageRefusal::BootWithoutDisk {
            image: image.name.clone(),
        }
        .into());
    };
    if record.ranges.is_empty() {
        return Err(ImageRefusal::EmptyBoot.into());
    }
    limits::at_most(
        "ranges that a boot read",
        record.ranges.len(),
        BOOT_RANGES_MAX,
    )?;
    let mut sorted = record.ranges.clone();
    sorted.sort_by_key(|range| range.start);
    let mut last_end = 0;
    for ByteRange { start, end } in sorted {
        if start < last_end || start >= end || end > disk.part.bytes {
            return Err(ImageRefusal::BootRangeIsWrong {
                start,
                end,
                disk_bytes: disk.part.bytes,
            }
            .into());
        }
        last_end = end;
    }
    if record.bytes() > BOOT_BYTES_MAX {
        return Err(ImageRefusal::BootIsTooLarge {
            bytes: record.bytes(),
            max: BOOT_BYTES_MAX,
        }
        .into());
    }
    Ok(())
}
