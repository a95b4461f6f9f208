//! Reads the files of `--user-data`, `--ssh-key` and `--env-file`.

use std::io::Read;
use std::path::Path;

use anyhow::{Context, bail};
use blixard_core::limits::SEED_BYTES_MAX;
use blixard_runtime::text::decode_text;

/// Maximum length before decoding. UTF-16 of base64 takes less than three times the bytes of its content.
const ENCODED_BYTES_MAX: u64 = 3 * SEED_BYTES_MAX as u64;

/// Reads a text file, which may be compressed with gzip.
pub(super) fn read(path: &Path) -> anyhow::Result<String> {
    std::fs::File::open(path)
        .map_err(anyhow::Error::from)
        .and_then(read_bounded)
        .and_then(|bytes| decode(&bytes))
        .with_context(|| format!("read {}", path.display()))
}

/// Decodes text, which may be compressed with gzip.
pub(super) fn decode(bytes: &[u8]) -> anyhow::Result<String> {
    let text = match bytes {
        [0x1f, 0x8b, ..] => decode_text(
            &read_bounded(flate2::read::MultiGzDecoder::new(bytes)).context("decompress")?,
        ),
        _ => decode_text(bytes),
    };
    text.context("it is not text in UTF-8, UTF-16 or Latin-1: save it as UTF-8")
}

fn read_bounded(content: impl Read) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    content
        .take(ENCODED_BYTES_MAX + 1)
        .read_to_end(&mut bytes)?;
    if bytes.len() as u64 > ENCODED_BYTES_MAX {
        bail!(too_large());
    }
    Ok(bytes)
}

pub(super) fn too_large() -> String {
    format!(
        "it is larger than {} KiB, the maximum for the seed disk of a VM",
        SEED_BYTES_MAX >> 10
    )
}
