//! Copies the part of Debian's archive that containers need into `target/guest/debian`. Tests serve it on loopback.
//!
//! Nothing is verified here: that is the product's work.

use crate::cross::Architecture;
use crate::mirror::Archive;
use crate::{process, setup};
use anyhow::{Context, Result};
use std::fs;
use std::path::PathBuf;
use std::process::Command;

const PACKAGES: &str = include_str!("../../../crates/blixard-containers/src/runtime/packages.txt");

/// Provides the packages that the tests of the workspace need.
pub fn provide_for_tests() -> Result<()> {
    provide(Architecture::AMD64).map(drop)
}

/// Downloads the packages of an architecture if they are missing, and returns the root of the archive.
pub fn provide(architecture: Architecture) -> Result<PathBuf> {
    let root = super::folder().join("debian");
    let marker = root.join(format!("complete-{}", architecture.debian));
    if fs::read_to_string(&marker).is_ok_and(|packages| packages == PACKAGES) {
        return Ok(root);
    }

    setup::install_missing(&[setup::Tool::Curl, setup::Tool::Xz])?;
    fs::create_dir_all(&root).with_context(|| format!("create {}", root.display()))?;
    let lines = PACKAGES.lines().filter(|line| !line.starts_with('#'));
    let mut shell = Command::new("sh");
    shell.args(["-euc", include_str!("files/archive.sh"), "archive"]);
    shell.args([&Archive::Main.url()?, architecture.debian]);
    shell.args(lines.filter_map(|line| line.split(' ').next()));
    process::output(shell.current_dir(&root)).context("download the packages for containers")?;
    fs::write(marker, PACKAGES)?;
    Ok(root)
}
