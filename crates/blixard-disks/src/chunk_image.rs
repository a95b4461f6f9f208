//! Presents the chunks of a disk as a qcow2 image that exists in no file.
//!
//! A point omits the chunks that are unchanged from the disk's base image. When the point is presented as qcow2, QEMU
//! reads those chunks from the base as its backing file, whatever the format of the base. Each cluster is one chunk,
//! and the qcow2 image is read-only:
//!
//! ```text
//! header | reference counts (zeros) | level-one table | level-two tables | chunk 0 | chunk 1 | ...
//! ```

use crate::CHUNK_BYTES;
use crate::qcow2::MAGIC;

const HEADER_BYTES: u32 = 104;
const REFCOUNT_CLUSTER: u64 = 1;
const L1_CLUSTER: u64 = 2;
const FIRST_L2_CLUSTER: u64 = 3;
/// Entries of a table, which fills one cluster.
const TABLE_ENTRIES: u64 = CHUNK_BYTES / 8;
/// Level-two entry of a cluster that reads as zeros.
const ZEROS_ENTRY: u64 = 1;
const SECTOR_BYTES: u64 = 512;

/// Content of a chunk of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChunkContent {
    /// The same content as in the base image, or zeros if the disk has no base.
    Base,
    /// Zeros.
    Zeros,
    /// Data of its own.
    Data,
}

/// Content of a cluster of the image. It may be shorter than the cluster, whose rest then has zeros.
#[derive(Debug, PartialEq, Eq)]
pub enum ImageCluster {
    /// These bytes.
    Metadata(Vec<u8>),
    /// The chunk of the disk with this number.
    Chunk(u64),
}

/// Layout of the image for a disk.
#[derive(Debug, Clone, Copy)]
pub struct ChunkImage {
    disk_bytes: u64,
}

impl ChunkImage {
    /// Returns the layout for a disk of this size, or `None` if the size is 0 or above the maximum.
    pub fn new(disk_bytes: u64) -> Option<Self> {
        let is_valid = (1..=crate::DISK_BYTES_MAX).contains(&disk_bytes);
        is_valid.then(|| Self {
            disk_bytes: disk_bytes.next_multiple_of(SECTOR_BYTES),
        })
    }

    fn chunks(self) -> u64 {
        self.disk_bytes.div_ceil(CHUNK_BYTES)
    }

    fn tables(self) -> u64 {
        self.chunks().div_ceil(TABLE_ENTRIES)
    }

    fn first_chunk_cluster(self) -> u64 {
        FIRST_L2_CLUSTER + self.tables()
    }

    /// Returns the length of the image.
    pub fn file_bytes(self) -> u64 {
        (self.first_chunk_cluster() + self.chunks()) * CHUNK_BYTES
    }

    /// Returns the cluster with a number. `content_of` describes the chunk with a number.
    pub fn cluster(self, number: u64, content_of: impl Fn(u64) -> ChunkContent) -> ImageCluster {
        if let Some(chunk) = number.checked_sub(self.first_chunk_cluster()) {
            return ImageCluster::Chunk(chunk);
        }
        ImageCluster::Metadata(match number {
            0 => self.header(),
            // Only a writer looks at the reference counts.
            REFCOUNT_CLUSTER => Vec::new(),
            L1_CLUSTER => {
                let tables = FIRST_L2_CLUSTER..self.first_chunk_cluster();
                encode(tables.map(|cluster| cluster * CHUNK_BYTES))
            }
            _ => {
                let first = (number - FIRST_L2_CLUSTER) * TABLE_ENTRIES;
                let chunks = first..self.chunks().min(first + TABLE_ENTRIES);
                encode(chunks.map(|chunk| match content_of(chunk) {
                    ChunkContent::Base => 0,
                    ChunkContent::Zeros => ZEROS_ENTRY,
                    ChunkContent::Data => (self.first_chunk_cluster() + chunk) * CHUNK_BYTES,
                }))
            }
        })
    }

    fn header(self) -> Vec<u8> {
        let mut header = vec![0; HEADER_BYTES as usize];
        let mut put = |at: usize, field: &[u8]| header[at..][..field.len()].copy_from_slice(field);
        let version = 3_u32;
        let refcount_clusters = 1_u32;
        let refcount_order = 4_u32;
        put(0, &MAGIC.to_be_bytes());
        put(4, &version.to_be_bytes());
        put(20, &CHUNK_BYTES.ilog2().to_be_bytes());
        put(24, &self.disk_bytes.to_be_bytes());
        put(36, &(self.tables() as u32).to_be_bytes());
        put(40, &(L1_CLUSTER * CHUNK_BYTES).to_be_bytes());
        put(48, &(REFCOUNT_CLUSTER * CHUNK_BYTES).to_be_bytes());
        put(56, &refcount_clusters.to_be_bytes());
        put(96, &refcount_order.to_be_bytes());
        put(100, &HEADER_BYTES.to_be_bytes());
        header
    }
}

fn encode(entries: impl Iterator<Item = u64>) -> Vec<u8> {
    entries.flat_map(u64::to_be_bytes).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::FileExt;
    use std::time::Duration;

    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn qemu_finds_each_chunk_of_a_disk_with_two_tables() {
        // The last chunk is not whole.
        let last = TABLE_ENTRIES + 5;
        let image = ChunkImage::new(last * CHUNK_BYTES + 4096).unwrap();
        let content_of = |chunk| match chunk {
            1 => ChunkContent::Zeros,
            _ if [2, TABLE_ENTRIES, last].contains(&chunk) => ChunkContent::Data,
            _ => ChunkContent::Base,
        };
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(image.file_bytes()).unwrap();
        for number in 0..image.first_chunk_cluster() {
            let ImageCluster::Metadata(bytes) = image.cluster(number, content_of) else {
                panic!("cluster {number} is a chunk");
            };
            let offset = number * CHUNK_BYTES;
            file.as_file().write_all_at(&bytes, offset).unwrap();
        }

        let path = file.path().to_str().unwrap();
        let command = ["qemu-img", "map", "--output=json", "-f", "qcow2", path].map(Into::into);
        let ran = crate::tool::run_tool(&command, &[], Duration::from_secs(60)).unwrap();
        assert!(ran.status.success(), "{}", ran.stderr);
        let extents: Vec<Value> = serde_json::from_slice(&ran.stdout).unwrap();

        let mut found = Vec::new();
        for extent in extents {
            let chunk = extent["start"].as_u64().unwrap() / CHUNK_BYTES;
            if let Some(offset) = extent["offset"].as_u64() {
                let cluster = image.cluster(offset / CHUNK_BYTES, content_of);
                assert_eq!(cluster, ImageCluster::Chunk(chunk));
                found.push(json!([chunk, "data", extent["length"]]));
            } else if extent["present"] == true {
                found.push(json!([chunk, "zeros", extent["length"]]));
            }
        }
        let expected = [
            json!([1, "zeros", CHUNK_BYTES]),
            json!([2, "data", CHUNK_BYTES]),
            json!([TABLE_ENTRIES, "data", CHUNK_BYTES]),
            json!([last, "data", 4096]),
        ];
        assert_eq!(found, expected);
    }
}
