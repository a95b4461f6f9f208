//! Frames of append requests with compressed entries.
//!
//! The leader sends the same entries to all learners, but divides them differently for each. So it compresses blocks
//! with fixed bounds, each only once. A frame holds the request without its entries, and then a list of zstd frames:
//! the whole blocks, and the parts of blocks at both ends.

use std::collections::BTreeMap;
use std::io;

use bytes::{Bytes, BytesMut};
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;

use super::environment::{Entry, Environment, Group, LogId};
use super::real::Real;
use super::wire::{FRAME_BYTES_MAX, decode, put_frame};

/// Number of entries in a block. The index of its first entry is a multiple of this.
pub(super) const BLOCK_ENTRIES: u64 = 64;
/// Most bytes of compressed blocks that are kept. They hold about 60,000 entries.
const KEPT_BYTES_MAX: usize = 2 << 20;
/// Fewest entries of a request that are worth compressing.
const COMPRESSED_ENTRIES_MIN: usize = 8;
/// Size from which fewer entries are worth it too. One entry may hold a batch of many commands.
const COMPRESSED_BYTES_MIN: usize = 4 << 10;
const ZSTD_LEVEL: i32 = 1;
/// Upper estimate of an entry's size without its command.
const ENTRY_OVERHEAD_BYTES: usize = 256;

/// The newest whole blocks, compressed.
#[derive(Debug, Default)]
pub(super) struct Blocks {
    /// Raft guarantees that two logs with the same entry also agree on all earlier entries. So the id of its last entry
    /// identifies a block.
    by_last_entry: BTreeMap<LogId, Bytes>,
    bytes: usize,
}

impl Blocks {
    /// Appends the frame of a request to a buffer. Only a node with feature level 3 reads compressed entries.
    pub(super) fn put<E: Environment>(
        &mut self,
        buffer: &mut BytesMut,
        mut request: AppendEntriesRequest<Group<E>>,
    ) -> io::Result<()> {
        let bytes: usize = request.entries.iter().map(entry_bytes).sum();
        if request.entries.len() < COMPRESSED_ENTRIES_MIN && bytes < COMPRESSED_BYTES_MIN {
            return put_frame(buffer, &request);
        }
        let entries = std::mem::take(&mut request.entries);
        let blocks = entries.chunk_by(|_, next| !next.log_id.index.is_multiple_of(BLOCK_ENTRIES));
        let blocks: io::Result<Vec<_>> = blocks.map(|block| self.compressed(block)).collect();
        put_frame(buffer, &(request, blocks?))
    }

    fn compressed(&mut self, block: &[Entry]) -> io::Result<Bytes> {
        // Only a whole block is cached. A partial block is compressed anew each time.
        let Some(last) = block.get(BLOCK_ENTRIES as usize - 1) else {
            return compress(block);
        };
        if let Some(kept) = self.by_last_entry.get(&last.log_id) {
            return Ok(kept.clone());
        }

        let compressed = compress(block)?;
        self.bytes += compressed.len();
        self.by_last_entry.insert(last.log_id, compressed.clone());
        while self.bytes > KEPT_BYTES_MAX
            && let Some((_, oldest)) = self.by_last_entry.pop_first()
        {
            self.bytes -= oldest.len();
        }
        Ok(compressed)
    }
}

/// Approximate size of an entry on the wire.
pub(super) fn entry_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(logged) => logged.0.len() + ENTRY_OVERHEAD_BYTES,
        EntryPayload::Blank | EntryPayload::Membership(_) => ENTRY_OVERHEAD_BYTES,
    }
}

fn compress(block: &[Entry]) -> io::Result<Bytes> {
    let encoded = postcard::to_vec(block).map_err(io::Error::other)?;
    let compressed = zstd::bulk::compress(&encoded, ZSTD_LEVEL)?;
    Ok(Bytes::copy_from_slice(&compressed))
}

/// A received append request whose blocks are still compressed.
pub(super) struct Received<E: Environment> {
    request: AppendEntriesRequest<Group<E>>,
    pub(super) blocks: Vec<Bytes>,
}

fn invalid(reason: impl std::fmt::Display) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("failed to decode appended entries: {reason}"),
    )
}

impl<E: Environment> Received<E> {
    pub(super) fn decode(frame: &[u8]) -> io::Result<Self> {
        let (request, more) = postcard::take_from_bytes(frame).map_err(invalid)?;
        let blocks = if more.is_empty() {
            Vec::new()
        } else {
            decode(more)?
        };
        Ok(Self { request, blocks })
    }

    /// Returns the request with all its entries. The blocks may expand to the size of the largest frame.
    pub(super) fn expand(self) -> io::Result<AppendEntriesRequest<Group<E>>> {
        self.expand_up_to(FRAME_BYTES_MAX)
    }

    fn expand_up_to(self, mut bytes_left: usize) -> io::Result<AppendEntriesRequest<Group<E>>> {
        let Self {
            mut request,
            blocks,
        } = self;
        for block in blocks {
            let len = match zstd::zstd_safe::get_frame_content_size(&block) {
                Ok(Some(len)) if len <= bytes_left as u64 => len as usize,
                _ => return Err(invalid("a block is too large, or does not state its size")),
            };
            bytes_left -= len;
            let encoded = zstd::bulk::decompress(&block, len).map_err(invalid)?;
            request.entries.extend(decode::<Vec<Entry>>(&encoded)?);
        }
        Ok(request)
    }
}

/// Decodes an append request whose blocks expand to at most `bytes_max`, and encodes it again without compression.
/// Fuzzing uses this to check the decoder.
#[doc(hidden)]
pub fn reread_append(frame: &[u8], bytes_max: usize) -> io::Result<Vec<u8>> {
    postcard::to_vec(&Received::<Real>::decode(frame)?.expand_up_to(bytes_max)?)
        .map_err(io::Error::other)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::ops::Range;

    use openraft::vote::leader_id_std::CommittedLeaderId;

    use super::*;
    use crate::{Logged, Vote};

    fn request(term: u64, indexes: Range<u64>) -> AppendEntriesRequest<Group<Real>> {
        let entry = |index| {
            let command = format!(
                "{:>100}",
                blake3::hash(format!("{term} {index}").as_bytes()).to_string()
            );
            let payload = EntryPayload::Normal(Logged(command.into(), None));
            Entry {
                log_id: LogId::new(CommittedLeaderId::new(term), index),
                payload,
            }
        };
        let entries = indexes.map(entry).collect();
        AppendEntriesRequest {
            vote: Vote::new(term, 1),
            prev_log_id: None,
            leader_commit: None,
            entries,
        }
    }

    fn frame(blocks: &mut Blocks, request: AppendEntriesRequest<Group<Real>>) -> BytesMut {
        let mut out = BytesMut::new();
        blocks.put(&mut out, request).unwrap();
        out.split_off(4)
    }

    fn entries(frame: &[u8]) -> io::Result<Vec<Entry>> {
        Ok(Received::<Real>::decode(frame)?.expand()?.entries)
    }

    #[test]
    fn any_range_of_entries_arrives_unchanged() {
        let mut blocks = Blocks::default();
        let bounds = [0, 1, 63, 64, 65, 127, 128, 129, 300];
        // Another leader has other entries at the same indexes.
        for term in [1, 2] {
            for range in bounds
                .into_iter()
                .flat_map(|start| bounds.map(|end| start..end))
            {
                let sent = request(term, range.clone());
                assert_eq!(
                    entries(&frame(&mut blocks, sent.clone())).unwrap(),
                    sent.entries,
                    "{range:?}"
                );
            }
        }
        assert_eq!(blocks.by_last_entry.len(), 2 * 4);
    }

    #[test]
    fn a_few_entries_are_sent_as_in_earlier_releases() {
        let [short, long] = [60..67, 60..570].map(|range| request(1, range));
        assert_eq!(
            frame(&mut Blocks::default(), short.clone()),
            postcard::to_vec(&short).unwrap()
        );
        assert!(
            frame(&mut Blocks::default(), long.clone()).len()
                < postcard::to_vec(&long).unwrap().len() / 2
        );
    }

    #[test]
    fn only_the_newest_blocks_are_kept() {
        let mut blocks = Blocks::default();
        frame(&mut blocks, request(1, 0..64_000));
        assert!(blocks.by_last_entry.values().map(Bytes::len).sum::<usize>() <= KEPT_BYTES_MAX);
        let indexes = Vec::from_iter(blocks.by_last_entry.keys().map(|id| id.index));
        assert!(indexes[0] > 63 && indexes.last() == Some(&63_999));
    }

    #[test]
    fn cut_frames_and_blocks_that_expand_too_far_are_refused() {
        let whole = frame(&mut Blocks::default(), request(1, 0..70));
        let request_len = postcard::to_vec(&request(1, 0..0)).unwrap().len();
        for len in (0..whole.len()).filter(|len| *len != request_len) {
            assert_eq!(
                entries(&whole[..len]).unwrap_err().kind(),
                io::ErrorKind::InvalidData,
                "{len}"
            );
        }

        // Zeros decode as an empty list.
        let half =
            Bytes::from(zstd::bulk::compress(&vec![0; FRAME_BYTES_MAX / 2], ZSTD_LEVEL).unwrap());
        let of = |count| postcard::to_vec(&(request(1, 0..0), vec![&half; count])).unwrap();
        assert!(entries(&of(2)).is_ok());
        assert!(
            entries(&of(3))
                .unwrap_err()
                .to_string()
                .contains("too large")
        );
    }
}
