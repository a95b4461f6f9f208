//! The tarball: the program, and the script that installs it on any distribution.

use super::package::Package;
use crate::{process, workspace_root};
use anyhow::{Context, Result};
use std::fs;
use std::path::Path;
use std::process::Command;

/// Files of the source tree that lie beside the program. A folder goes with its content.
const FILES: [&str; 8] = [
    "packaging/setup.sh",
    "packaging/blixard.service",
    "packaging/blixard.toml",
    "packaging/apparmor",
    "packaging/passthrough.conf",
    "LICENSE-APACHE",
    "LICENSE-MIT",
    "README.md",
];

/// Builds the tarball of a package's program in a folder.
pub(super) fn build(package: &Package, folder: &Path) -> Result<()> {
    let scratch = tempfile::tempdir_in(&package.tree)?;
    let name = format!("blixard-{}", package.version);
    let content = scratch.path().join(&name);
    fs::create_dir(&content)?;
    let mut copy = Command::new("cp");
    copy.arg("-r").args(FILES).arg(&content);
    process::output(copy.current_dir(workspace_root()))?;
    fs::hard_link(package.program(), content.join("blixard")).context("add the program")?;

    // The same content at the same commit gives an identical file on every machine.
    let mut tar = Command::new("tar");
    tar.args(["--create", "--sort=name", "--mode=u=rwX,go=rX"]);
    tar.args(["--owner=root:0", "--group=root:0"]);
    tar.arg(format!("--mtime=@{}", package.commit_time));
    tar.arg(format!(
        "--use-compress-program=gzip -n -{}",
        package.packing.gzip_level()
    ));
    tar.arg("--file")
        .arg(folder.join(format!("{name}-{}.tar.gz", package.architecture.linux)));
    process::output(tar.arg("--directory").arg(scratch.path()).arg(&name)).map(drop)
}
