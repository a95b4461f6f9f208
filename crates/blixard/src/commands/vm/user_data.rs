//! Reads `--user-data` as people save it.

use std::path::Path;

use anyhow::{bail, ensure};
use blixard_api::first_boot::{has_header, is_private_key};
use blixard_core::limits::SEED_BYTES_MAX;
use data_encoding::BASE64;

use super::seed_file;
use crate::failure::Failure;

/// Reads user data, and decodes it if it is base64 of a format of cloud-init.
pub(super) fn read(path: &Path) -> anyhow::Result<String> {
    let text = seed_file::read(path)?;
    let bytes = BASE64
        .decode(text.split_whitespace().collect::<String>().as_bytes())
        .ok();
    let decoded = bytes.and_then(|bytes| seed_file::decode(&bytes).ok());
    let mut text = decoded
        .filter(|decoded| has_header(decoded) || is_private_key(decoded))
        .unwrap_or(text);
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
