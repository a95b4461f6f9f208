//! Reads `--user-data`, and accepts the forms in which users save it: gzip, base64, UTF-16 and CRLF line ends.

use std::path::Path;

use anyhow::{bail, ensure};
use blixard_api::first_boot::{has_header, is_private_key};
use blixard_core::limits::SEED_BYTES_MAX;
use data_encoding::BASE64;

use super::seed_file;
use crate::failure::Failure;

/// Reads user data, and decodes it if it is base64 of a format of cloud-init.
pub(super) fn read(path: &Path) -> anyhow::Result<String> {
    let mut text = seed_file::read(path)?;
    if let Some(decoded) = decode_base64(&text)
        && (has_header(&decoded) || is_private_key(&decoded))
    {
        text = decoded;
    }
    if is_private_key(&text) {
        bail!(
            Failure::usage(format!(
                "{} is a private key; it was not sent",
                path.display()
            ))
            .next_step("give its public key with --ssh-key")
        );
    }

    // A script whose first line ends with CR names no interpreter that exists.
    if has_header(&text)
        && text.starts_with('#')
        && text
            .split('\n')
            .next()
            .is_some_and(|line| line.ends_with('\r'))
    {
        text = text.replace("\r\n", "\n");
    }
    ensure!(
        text.len() <= SEED_BYTES_MAX,
        "read {}: {}",
        path.display(),
        seed_file::too_large()
    );
    Ok(text)
}

fn decode_base64(text: &str) -> Option<String> {
    let digits: String = text.split_whitespace().collect();
    let bytes = BASE64.decode(digits.as_bytes()).ok()?;
    seed_file::decode(&bytes).ok()
}
