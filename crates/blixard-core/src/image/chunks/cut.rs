//! Division of a blob into chunks.
//!
//! The chunker reads a blob in blocks of [`BLOCK_BYTES`]. Adjacent blocks that contain only zeros form one run, of any
//! length. The data between runs is cut by the [`Rule`] that suits the blob. Either every block is a chunk, or FastCDC
//! finds the ends of chunks with a rolling hash over the bytes: a chunk ends where certain bits of the hash are zero.
//! FastCDC cuts equal content at the same places wherever it lies, and a change moves only the cuts next to it.
//!
//! Two versions of an image have chunks in common only if both were cut by the same rule. So any change of the rules,
//! including the table and the sizes, needs a new [`ChunkIndex::FORMAT`].

use super::{Chunk, ChunkIndex, Fingerprint};
use crate::BlobHash;

/// Size of the blocks that are checked for zeros, in bytes. File systems allocate space in blocks of at least this
/// size.
pub const BLOCK_BYTES: usize = 4096;
/// Shortest chunk that ends by its content, in bytes. The last chunk before a run of zeros may be shorter.
pub const CHUNK_BYTES_MIN: usize = 2 << 10;
/// Approximate average length of such chunks, in bytes. Beyond this length, a cut becomes more likely.
pub const CHUNK_BYTES_AVERAGE: usize = 8 << 10;
/// Longest chunk, in bytes.
pub const CHUNK_BYTES_MAX: usize = 32 << 10;

/// Hash bits that must be zero to end a chunk below the average length. They are two more than the average length
/// needs, so that few chunks are short.
const MASK_SHORT: u64 = !0 << (64 - CHUNK_BYTES_AVERAGE.trailing_zeros() - 2);
/// Hash bits that must be zero to end a chunk above the average length. They are two fewer, so that few chunks are
/// long.
const MASK_LONG: u64 = !0 << (64 - CHUNK_BYTES_AVERAGE.trailing_zeros() + 2);
/// Number that each byte value adds to the rolling hash.
const GEAR: [u64; 256] = gear();
const ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// Computes a table of pseudo-random numbers.
const fn gear() -> [u64; 256] {
    let mut table = [0; 256];
    let mut at = 0;
    let mut number = 0_u64;
    while at < table.len() {
        // SplitMix64 with the seed 0.
        number = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = number;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        table[at] = mixed ^ (mixed >> 31);
        at += 1;
    }
    table
}

/// Rule by which a blob is cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// Every block is a chunk. This suits raw disks, in which a file starts at a block boundary even after it moves.
    Blocks,
    /// The content decides. This suits packed formats such as qcow2, in which a change shifts everything after it by
    /// any number of bytes.
    Content,
}

/// Cuts a blob whose bytes arrive in order, in pieces of any length.
#[derive(Debug)]
pub struct Chunker {
    rule: Rule,
    chunks: Vec<Chunk>,
    blob_bytes: u64,
    /// Bytes of the block that is not complete yet.
    block: Vec<u8>,
    /// Length of the run of zeros that has not ended yet.
    zero_bytes: u64,
    /// Bytes of the chunk that has not ended yet, the number of them already searched for its end, and the rolling hash
    /// there.
    open: Vec<u8>,
    seen_bytes: usize,
    rolling: u64,
}

impl Chunker {
    /// Creates a chunker for a new blob.
    pub fn new(rule: Rule) -> Self {
        let block = Vec::with_capacity(BLOCK_BYTES);
        let open = Vec::with_capacity(CHUNK_BYTES_MAX + BLOCK_BYTES);
        Self {
            rule,
            chunks: Vec::new(),
            blob_bytes: 0,
            block,
            zero_bytes: 0,
            open,
            seen_bytes: 0,
            rolling: 0,
        }
    }

    /// Adds the next bytes of the blob.
    pub fn push(&mut self, mut bytes: &[u8]) {
        self.blob_bytes = self.blob_bytes.saturating_add(bytes.len() as u64);
        if !self.block.is_empty() {
            let rest = bytes.len().min(BLOCK_BYTES - self.block.len());
            self.block.extend_from_slice(&bytes[..rest]);
            bytes = &bytes[rest..];
            if self.block.len() < BLOCK_BYTES {
                return;
            }
            let block = std::mem::take(&mut self.block);
            self.take(&block);
        }
        let (blocks, rest) = bytes.as_chunks::<BLOCK_BYTES>();
        for block in blocks {
            self.take(block);
        }
        self.block.extend_from_slice(rest);
    }

    /// Returns the number of chunks so far.
    pub fn chunks(&self) -> usize {
        self.chunks.len()
    }

    /// Returns the index of the blob, which has this hash. The index may be too long, see
    /// [`ChunkIndex::is_short_enough`].
    pub fn finish(mut self, blob: BlobHash) -> ChunkIndex {
        let block = std::mem::take(&mut self.block);
        self.take(&block);
        self.end_chunk(self.open.len());
        self.end_zeros();
        ChunkIndex {
            blob,
            blob_bytes: self.blob_bytes,
            chunks: self.chunks,
        }
    }

    fn take(&mut self, block: &[u8]) {
        if block == &ZEROS[..block.len()] {
            self.end_chunk(self.open.len());
            self.zero_bytes += block.len() as u64;
            return;
        }
        self.end_zeros();
        self.open.extend_from_slice(block);
        if self.rule == Rule::Blocks {
            return self.end_chunk(block.len());
        }
        while let Some(bytes) = self.find_end() {
            self.end_chunk(bytes);
        }
    }

    /// Returns the length of the open chunk, if its end is known.
    fn find_end(&mut self) -> Option<usize> {
        let end = self.open.len().min(CHUNK_BYTES_MAX);
        // No chunk ends before the minimum length. The hash need not include earlier bytes: each step shifts it by one
        // bit, so a byte has no effect after 64 others.
        let begin = self.seen_bytes.max(CHUNK_BYTES_MIN);
        for (at, byte) in self.open.iter().enumerate().take(end).skip(begin) {
            self.rolling = (self.rolling << 1).wrapping_add(GEAR[usize::from(*byte)]);
            let mask = if at < CHUNK_BYTES_AVERAGE {
                MASK_SHORT
            } else {
                MASK_LONG
            };
            if self.rolling & mask == 0 {
                return Some(at + 1);
            }
        }
        self.seen_bytes = end;
        (end == CHUNK_BYTES_MAX).then_some(end)
    }

    /// Ends the open chunk after this many bytes. With 0 bytes, no chunk is open.
    fn end_chunk(&mut self, bytes: usize) {
        if bytes > 0 {
            let fingerprint = Some(Fingerprint::of(&self.open[..bytes]));
            self.open.drain(..bytes);
            self.chunks.push(Chunk {
                bytes: bytes as u64,
                print: fingerprint,
            });
        }
        self.seen_bytes = 0;
        self.rolling = 0;
    }

    fn end_zeros(&mut self) {
        let bytes = std::mem::take(&mut self.zero_bytes);
        if bytes > 0 {
            self.chunks.push(Chunk { bytes, print: None });
        }
    }
}
