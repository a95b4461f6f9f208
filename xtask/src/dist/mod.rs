//! `cargo xtask dist`: builds a package for Debian and its relatives, and runs the checks that need no running
//! systemd. `cargo xtask service` has the others.
//!
//! `dpkg-deb` builds it, like the distribution's own packages, so no other packaging tool is needed. `package.rs` and
//! `packaging/` define the content.

mod check;
pub(crate) mod package;

use crate::cluster::{self, Profile};
use crate::{setup, workspace_root};
use anyhow::{Context, Result};
use std::fs;
use std::path::PathBuf;

/// Compression options. Packages for users are compressed well. Packages that are only checked are compressed quickly,
/// which saves minutes.
const SMALL: [&str; 2] = ["-Zxz", "-z6"];
const QUICK: [&str; 2] = ["-Zgzip", "-z1"];
/// An emulated guest would take long to unpack even those.
pub(crate) const UNCOMPRESSED: [&str; 2] = ["-Znone", "-z0"];

/// Builds the package in `target/dist` and checks it. With `is_dev` it contains the build that tests use, which saves
/// minutes of build time.
pub fn run(is_dev: bool) -> Result<()> {
    setup::install_missing(setup::PACKAGE)?;
    let binary = cluster::blixard(if is_dev {
        Profile::Dev
    } else {
        Profile::Packaged
    })?;
    let dir = folder()?;
    let package = package::build(
        &workspace_root(),
        &binary,
        &dir,
        if is_dev { QUICK } else { SMALL },
    )?;
    println!(
        "dist: {} ({} KiB)",
        package.display(),
        fs::metadata(&package)?.len() >> 10
    );
    check::contents(&package)?;
    check::scripts(&workspace_root().join("packaging/deb"))?;
    check::lifecycle(&package, &dir.join("scratch"))?;
    check::unit(
        &workspace_root().join("packaging/blixard.service"),
        &binary,
        &dir,
    )?;
    check::lint(&package)
}

/// Creates an empty folder for the package.
fn folder() -> Result<PathBuf> {
    let dir = workspace_root().join("target/dist");
    if dir.exists() {
        fs::remove_dir_all(&dir).with_context(|| format!("empty {}", dir.display()))?;
    }
    fs::create_dir_all(&dir).with_context(|| format!("make {}", dir.display()))?;
    Ok(dir)
}
