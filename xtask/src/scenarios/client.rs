//! `cargo xtask client`: checks the program without a node, as a Mac has it.

use super::{DISKS, prepare, tiny_guest};
use crate::cluster::{self, Profile};
use crate::{cross, process, setup, workspace_root};
use anyhow::{Result, ensure};

/// Crates that a client must not contain.
const OF_NODES: [&str; 4] = [
    "blixard-consensus",
    "blixard-hypervisor",
    "blixard-node",
    "blixard-router",
];

/// Lints the client for macOS, and uses it on Linux.
pub fn run() -> Result<()> {
    prepare(&[setup::BOOT, &[setup::Tool::Ssh, setup::Tool::Curl]].concat())?;
    let mut tree = process::cargo();
    tree.args([
        "tree",
        "--locked",
        "--package=blixard",
        "--no-default-features",
        "--edges=normal",
    ]);
    let tree = process::text(tree.current_dir(workspace_root()))?;
    for name in OF_NODES {
        ensure!(!tree.contains(name), "the client contains {name}");
    }
    cross::lint_for_mac()?;

    // With the whole workspace, the external packages have the features that the tests have compiled.
    let mut build = process::cargo();
    build.args([
        "build",
        "--locked",
        "--workspace",
        "--no-default-features",
        "--bin=blixard",
    ]);
    process::check(build.current_dir(workspace_root()))?;
    let folder = tempfile::tempdir_in(workspace_root().join("target"))?;
    let client = folder.path().join("blixard");
    std::fs::rename(workspace_root().join("target/debug/blixard"), &client)?;
    cluster::blixard(Profile::Dev)?;

    let paths = [&tiny_guest()?[..], &[("CLIENT", client)]].concat();
    super::run(
        "client",
        &[DISKS, include_str!("client.sh")].concat(),
        &paths,
    )
}
