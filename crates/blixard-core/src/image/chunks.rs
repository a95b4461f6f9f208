//! Chunk indexes: the contents of disks, chunk by chunk, so that a node fetches only the chunks that it lacks.
//!
//! An index lists the chunks of one blob in order. Each entry has the length of the chunk, and either a fingerprint of
//! its content or a mark that it contains only zeros. Chunks of two blobs with equal length and fingerprint are assumed
//! to be equal. The assembled blob is verified before use: it must have the expected hash.
//! `docs/internals/images.md` describes the format.

mod cut;

use std::collections::BTreeSet;

use crate::BlobHash;

pub use cut::Chunker as Cutter;
pub use cut::{BLOCK_BYTES, CHUNK_BYTES_AVERAGE, CHUNK_BYTES_MAX, CHUNK_BYTES_MIN, Chunker, Rule};

/// Most chunks of an index: 24 GiB of content in blocks. A disk with more chunks gets no index and is fetched as a
/// whole, because a node that compares indexes holds them in memory.
pub const CHUNKS_MAX: usize = 6 << 20;
/// Longest encoding of an index, in bytes. It fits that many chunks.
pub const INDEX_BYTES_MAX: u64 = 64 << 20;

/// First bytes of the BLAKE3 hash of a chunk. Among the chunks of all disks in the world, a match by chance is very
/// unlikely, and no content is trusted because of a match.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Fingerprint(pub [u8; 8]);

impl Fingerprint {
    /// Computes the fingerprint of some content.
    pub fn of(content: &[u8]) -> Self {
        let hash = blake3::hash(content);
        let [a, b, c, d, e, f, g, h, ..] = *hash.as_bytes();
        Self([a, b, c, d, e, f, g, h])
    }
}

/// A chunk of a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Chunk {
    /// Length, in bytes.
    pub bytes: u64,
    /// Fingerprint of the content; none when the chunk contains only zeros.
    pub print: Option<Fingerprint>,
}

/// The chunks of a blob, in order and without gaps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkIndex {
    blob: BlobHash,
    blob_bytes: u64,
    chunks: Vec<Chunk>,
}

/// Error for bytes that are not a chunk index.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IndexError {
    /// The bytes do not begin with the format of this version.
    #[error("it has format {0}, and this version reads {format}", format = ChunkIndex::FORMAT)]
    Format(u8),
    /// The bytes end too early.
    #[error("it is cut off")]
    CutOff,
    /// The index has too many bytes or chunks.
    #[error("it is longer than {INDEX_BYTES_MAX} bytes or has more than {CHUNKS_MAX} chunks")]
    TooLong,
    /// A number is not in its shortest encoding, or is too large.
    #[error("a number in it is too large, or not in its shortest encoding")]
    Number,
    /// A chunk is empty or too long, or a run of zeros follows another one directly.
    #[error("the chunk at byte {0} is empty or too long, or follows another run of zeros")]
    Chunk(u64),
    /// The chunks are longer than the blob, or further bytes follow them.
    #[error("its chunks are longer than its blob of {0} bytes")]
    Length(u64),
}

/// Comparison of a blob with other blobs, in bytes. The four numbers add up to the length of the blob.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Compared {
    /// Zeros, which are never sent.
    pub zero_bytes: u64,
    /// Content that one of the other blobs also has.
    pub known_bytes: u64,
    /// Content that only this blob has, counted once.
    pub fresh_bytes: u64,
    /// Repetitions of such content within this blob.
    pub repeated_bytes: u64,
}

impl ChunkIndex {
    /// The format that is written and read. It also determines the rules by which blobs are cut.
    pub const FORMAT: u8 = 1;

    /// Returns the hash of the blob.
    pub fn blob(&self) -> BlobHash {
        self.blob
    }

    /// Returns the length of the blob, in bytes.
    pub fn blob_bytes(&self) -> u64 {
        self.blob_bytes
    }

    /// Returns the chunks with their offsets in the blob.
    pub fn chunks(&self) -> impl Iterator<Item = (u64, Chunk)> + '_ {
        self.chunks.iter().scan(0_u64, |end, chunk| {
            let start = *end;
            *end += chunk.bytes;
            Some((start, *chunk))
        })
    }

    /// Returns true if the index is short enough to be stored and sent.
    pub fn is_short_enough(&self) -> bool {
        self.chunks.len() <= CHUNKS_MAX
    }

    /// Computes how much of the blob occurs in other blobs.
    pub fn compare(&self, others: &[Self]) -> Compared {
        let known: BTreeSet<Chunk> = others
            .iter()
            .flat_map(|other| other.chunks.iter().copied())
            .collect();
        let mut seen = BTreeSet::new();
        let mut compared = Compared::default();
        for chunk in &self.chunks {
            let bytes = match chunk.print {
                None => &mut compared.zero_bytes,
                Some(_) if known.contains(chunk) => &mut compared.known_bytes,
                Some(_) if seen.insert(*chunk) => &mut compared.fresh_bytes,
                Some(_) => &mut compared.repeated_bytes,
            };
            *bytes += chunk.bytes;
        }
        compared
    }

    /// Encodes the index.
    pub fn encode(&self) -> Vec<u8> {
        let mut encoded = vec![Self::FORMAT];
        encoded.extend_from_slice(&self.blob.0);
        write_number(&mut encoded, self.blob_bytes);
        for chunk in &self.chunks {
            // The shift loses no bit, because no chunk has 2^63 bytes.
            write_number(
                &mut encoded,
                chunk.bytes << 1 | u64::from(chunk.print.is_none()),
            );
            if let Some(fingerprint) = chunk.print {
                encoded.extend_from_slice(&fingerprint.0);
            }
        }
        encoded
    }

    /// Decodes an index from an untrusted source.
    ///
    /// # Errors
    /// When the bytes have another format, or describe an impossible index.
    pub fn decode(bytes: &[u8]) -> Result<Self, IndexError> {
        if bytes.len() as u64 > INDEX_BYTES_MAX {
            return Err(IndexError::TooLong);
        }
        let (format, mut rest) = bytes.split_first().ok_or(IndexError::CutOff)?;
        if *format != Self::FORMAT {
            return Err(IndexError::Format(*format));
        }
        let blob = BlobHash(take(&mut rest)?);
        let blob_bytes = read_number(&mut rest)?;
        let mut chunks: Vec<Chunk> = Vec::new();
        let mut end = 0_u64;
        while end < blob_bytes {
            if chunks.len() >= CHUNKS_MAX {
                return Err(IndexError::TooLong);
            }
            let number = read_number(&mut rest)?;
            let bytes = number >> 1;
            let is_zero = number & 1 == 1;
            let fingerprint = if is_zero {
                None
            } else {
                Some(Fingerprint(take(&mut rest)?))
            };
            let is_second_run = is_zero && chunks.last().is_some_and(|last| last.print.is_none());
            let is_too_long = !is_zero && bytes > CHUNK_BYTES_MAX as u64;
            if bytes == 0 || is_second_run || is_too_long {
                return Err(IndexError::Chunk(end));
            }
            end = end
                .checked_add(bytes)
                .ok_or(IndexError::Length(blob_bytes))?;
            chunks.push(Chunk {
                bytes,
                print: fingerprint,
            });
        }
        if end > blob_bytes || !rest.is_empty() {
            return Err(IndexError::Length(blob_bytes));
        }
        Ok(Self {
            blob,
            blob_bytes,
            chunks,
        })
    }
}

/// Takes the next `N` bytes.
fn take<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], IndexError> {
    let (taken, left) = rest.split_first_chunk().ok_or(IndexError::CutOff)?;
    *rest = left;
    Ok(*taken)
}

/// Writes a number as LEB128: seven bits per byte, the lowest first. The highest bit of a byte is set if more bytes
/// follow.
fn write_number(to: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        to.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    to.push(number.to_le_bytes()[0]);
}

fn read_number(rest: &mut &[u8]) -> Result<u64, IndexError> {
    let mut number = 0_u64;
    for shift in (0..u64::BITS).step_by(7) {
        let [byte] = take(rest)?;
        let bits = u64::from(byte & 0x7f);
        // A last byte of 0 is not the shortest encoding, and bits beyond the highest would be lost.
        if (bits << shift) >> shift != bits || (byte == 0 && shift > 0) {
            return Err(IndexError::Number);
        }
        number |= bits << shift;
        if byte & 0x80 == 0 {
            return Ok(number);
        }
    }
    Err(IndexError::Number)
}
