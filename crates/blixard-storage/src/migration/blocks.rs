//! Carries the stream of a hypervisor as compressed blocks. Each has its length in four bytes, and then a frame of zstd.

use std::io::{self, Read, Write};

use blixard_repository::is_incompressible;

/// Most bytes of the stream in one block. A block takes what the hypervisor has written so far, so no data waits for a
/// block to fill.
const BLOCK_BYTES: usize = 256 << 10;
/// Level of zstd. A low one keeps up with a fast link.
const LEVEL: i32 = 1;
/// Most bytes of the frame of one block.
const FRAME_BYTES_MAX: usize = 2 * BLOCK_BYTES;

/// Start of a zstd frame that has a single segment, and states the size of its content in four bytes (RFC 8878).
const RAW_FRAME_START: [u8; 5] = [0x28, 0xb5, 0x2f, 0xfd, 0xa0];
/// Most content of a block within a zstd frame.
const ZSTD_BLOCK_BYTES_MAX: usize = 128 << 10;

/// Reads a stream to its end, and calls `send` with the frame of each block.
pub(super) fn pack(
    mut stream: impl Read,
    mut send: impl FnMut(Vec<u8>) -> io::Result<()>,
) -> io::Result<()> {
    let mut buffer = vec![0; BLOCK_BYTES];
    let mut compressor = zstd::bulk::Compressor::new(LEVEL)?;
    while let length @ 1.. = stream.read(&mut buffer)? {
        let content = &buffer[..length];
        if is_incompressible(content) {
            send(raw_frame(content))?;
        } else {
            send(compressor.compress(content)?)?;
        }
    }
    Ok(())
}

/// Returns a zstd frame that has the content as it is. zstd itself has no level that skips the search for matches.
fn raw_frame(content: &[u8]) -> Vec<u8> {
    let parts = content.chunks(ZSTD_BLOCK_BYTES_MAX);
    let count = parts.len();
    let mut frame = Vec::with_capacity(RAW_FRAME_START.len() + 4 + 3 * count + content.len());
    frame.extend(RAW_FRAME_START);
    frame.extend((content.len() as u32).to_le_bytes());
    for (index, part) in parts.enumerate() {
        // The lowest bit marks the last block. The next two bits are 0 for a raw block, and its size follows.
        let header = (part.len() as u32) << 3 | u32::from(index + 1 == count);
        frame.extend(&header.to_le_bytes()[..3]);
        frame.extend_from_slice(part);
    }
    frame
}

/// Reads the frame of the next block into a buffer. Returns `None` if the blocks have ended, or the frame does not fit.
fn read_frame<'a>(blocks: &mut impl Read, buffer: &'a mut [u8]) -> Option<&'a [u8]> {
    let mut length = [0; 4];
    blocks.read_exact(&mut length).ok()?;
    let frame = buffer.get_mut(..u32::from_be_bytes(length) as usize)?;
    blocks.read_exact(frame).ok()?;
    Some(frame)
}

/// Decompresses blocks into the hypervisor until they end or one is damaged. Both count as success, because the
/// hypervisor itself notices an incomplete stream. Fails only if the hypervisor has stopped reading, or zstd cannot
/// start.
pub(super) fn unpack(mut blocks: impl Read, mut hypervisor: impl Write) -> io::Result<()> {
    let mut buffer = vec![0; BLOCK_BYTES];
    let mut frame_buffer = vec![0; FRAME_BYTES_MAX];
    let mut decompressor = zstd::bulk::Decompressor::new()?;
    while let Some(frame) = read_frame(&mut blocks, &mut frame_buffer)
        && let Ok(length) = decompressor.decompress_to_buffer(frame, &mut buffer[..])
    {
        hypervisor.write_all(&buffer[..length])?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::wire;

    fn blocks_of(stream: &[u8]) -> Vec<u8> {
        let mut blocks = Vec::new();
        pack(stream, |frame| blocks.write_all(&wire::counted(&frame))).unwrap();
        blocks
    }

    #[test]
    fn random_pages_are_sent_as_frames_that_zstd_reads() {
        for last_block_bytes in [1, ZSTD_BLOCK_BYTES_MAX, ZSTD_BLOCK_BYTES_MAX + 1] {
            let mut stream = vec![0; BLOCK_BYTES + last_block_bytes];
            blake3::Hasher::new().finalize_xof().fill(&mut stream);
            let blocks = blocks_of(&stream);
            assert!(blocks.starts_with(&wire::counted(&raw_frame(&stream[..BLOCK_BYTES]))));

            let mut arrived = Vec::new();
            unpack(&blocks[..], &mut arrived).unwrap();
            assert!(arrived == stream);
        }
    }

    #[test]
    fn a_stream_arrives_up_to_a_block_that_is_too_large() {
        let stream = b"a page ".repeat(100_000);
        let mut blocks = blocks_of(&stream);
        let mut arrived = Vec::new();
        assert!(blocks.len() < 1000);
        blocks.extend(wire::counted(
            &zstd::bulk::compress(&[1; BLOCK_BYTES + 1], LEVEL).unwrap(),
        ));
        unpack(&blocks[..], &mut arrived).unwrap();
        assert!(arrived == stream);
    }
}
