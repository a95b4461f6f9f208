//! Compression with zstd. Each thread keeps its contexts, because a new one costs more than a small piece does.

use std::cell::RefCell;
use std::io;

use zstd::bulk::{Compressor, Decompressor};

/// Fastest level of zstd that still finds the usual redundancy. With level 3, compression takes half of a backup's
/// CPU time.
const LEVEL: i32 = 1;

thread_local! {
    static COMPRESSOR: RefCell<Compressor<'static>> =
        RefCell::new(Compressor::new(LEVEL).expect("zstd has this level"));
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// Returns one frame, with the length and a checksum of its content.
pub(crate) fn compress(content: &[u8]) -> io::Result<Vec<u8>> {
    COMPRESSOR.with_borrow_mut(|compressor| {
        compressor.include_checksum(true)?;
        compressor.compress(content)
    })
}

/// Returns the content of a frame, unless the frame is damaged or the content is too long.
pub(crate) fn decompress(frame: &[u8], bytes_max: u64) -> Option<Vec<u8>> {
    let bytes = zstd::zstd_safe::get_frame_content_size(frame)
        .ok()?
        .unwrap_or(bytes_max)
        .min(bytes_max);
    DECOMPRESSOR.with_borrow_mut(|decompressor| decompressor.decompress(frame, bytes as usize).ok())
}
