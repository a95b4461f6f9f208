//! Carries the stream of a hypervisor as compressed blocks. Each has its length in four bytes, and then a frame of zstd.

use std::io::{self, Read, Write};

use crate::wire;

/// Most bytes of the stream in one block. A block takes what the hypervisor has written so far, so no data waits for a
/// block to fill.
const BLOCK_BYTES: usize = 256 << 10;
/// Level of zstd. A low one keeps up with a fast link.
const LEVEL: i32 = 1;

/// Reads a stream to its end, and calls `send` with the frame of each block.
pub(super) fn pack(
    mut stream: impl Read,
    mut send: impl FnMut(Vec<u8>) -> io::Result<()>,
) -> io::Result<()> {
    let mut buffer = vec![0; BLOCK_BYTES];
    let mut compressor = zstd::bulk::Compressor::new(LEVEL)?;
    while let length @ 1.. = stream.read(&mut buffer)? {
        send(compressor.compress(&buffer[..length])?)?;
    }
    Ok(())
}

/// Decompresses blocks into the hypervisor until they end or one is damaged. Both count as success, because the
/// hypervisor itself notices an incomplete stream. Fails only if the hypervisor has stopped reading, or zstd cannot
/// start.
pub(super) fn unpack(mut blocks: impl Read, mut hypervisor: impl Write) -> io::Result<()> {
    let mut buffer = vec![0; BLOCK_BYTES];
    let mut decompressor = zstd::bulk::Decompressor::new()?;
    while let Ok(length) = wire::read_counted(&mut blocks, 2 * BLOCK_BYTES as u64)
        .and_then(|block| decompressor.decompress_to_buffer(&block, &mut buffer[..]))
    {
        hypervisor.write_all(&buffer[..length])?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn blocks_of(stream: &[u8]) -> Vec<u8> {
        let mut blocks = Vec::new();
        pack(stream, |frame| blocks.write_all(&wire::counted(&frame))).unwrap();
        blocks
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
