//! Compression with zstd. Each thread keeps its contexts, because a new one costs more than a small piece does.

use std::cell::RefCell;
use std::io;

use zstd::bulk::{Compressor, Decompressor};

/// Fastest level of zstd that still finds the usual redundancy. With level 3, compression takes half of a backup's
/// CPU time.
const LEVEL: i32 = 1;

/// Number and size of the samples that show whether content can be compressed.
const SAMPLES: usize = 32;
const SAMPLE_BYTES: usize = 512;
/// Size of a page of memory, and of a block of most file systems.
const PAGE_BYTES: usize = 4096;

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

/// Returns true if samples from all over the content do not shrink, as with encrypted or compressed data. Such content
/// can still have a few compressible pages. Short content is not judged, because its samples would save little work.
pub fn is_incompressible(content: &[u8]) -> bool {
    let stride = content.len() / SAMPLES;
    if stride < PAGE_BYTES {
        return false;
    }

    let mut samples = Vec::with_capacity(SAMPLES * SAMPLE_BYTES);
    for (index, region) in content.chunks_exact(stride).take(SAMPLES).enumerate() {
        // The position within a page varies, because the block of a small file has its zeros at the end.
        let start = index * SAMPLE_BYTES % PAGE_BYTES;
        samples.extend_from_slice(&region[start..start + SAMPLE_BYTES]);
    }
    compress(&samples).is_ok_and(|packed| packed.len() >= samples.len())
}

/// Returns the content of a frame, unless the frame is damaged or the content is too long.
pub(crate) fn decompress(frame: &[u8], bytes_max: u64) -> Option<Vec<u8>> {
    let bytes = zstd::zstd_safe::get_frame_content_size(frame)
        .ok()?
        .unwrap_or(bytes_max)
        .min(bytes_max);
    DECOMPRESSOR.with_borrow_mut(|decompressor| decompressor.decompress(frame, bytes as usize).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn random_mib() -> Vec<u8> {
        let mut content = vec![0; 1 << 20];
        blake3::Hasher::new().finalize_xof().fill(&mut content);
        content
    }

    #[test]
    fn only_content_without_redundancy_counts_as_incompressible() {
        assert!(is_incompressible(&random_mib()));
        assert!(is_incompressible(
            &random_mib()[..SAMPLES * PAGE_BYTES + 31]
        ));
        assert!(!is_incompressible(&[]));

        let mut with_empty_end = random_mib();
        with_empty_end[15 << 16..].fill(0);
        assert!(!is_incompressible(&with_empty_end));

        let mut small_files = random_mib();
        for block in small_files.chunks_mut(PAGE_BYTES) {
            block[3000..].fill(0);
        }
        assert!(!is_incompressible(&small_files));

        let equal_pages = random_mib()[..PAGE_BYTES].repeat(256);
        assert!(!is_incompressible(&equal_pages));
    }
}
