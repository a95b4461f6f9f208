//! `cargo xtask arm`: ARM guests on this machine, and the package for ARM64 on an emulated host with KVM.

use super::{NODES, prepare};
use crate::cross::Architecture;
use crate::qemus::Qemu;
use crate::{dist, guest, mirror, setup, workspace_root};
use anyhow::Result;
use std::fs;
use std::path::PathBuf;

const FUNCTIONS: &str = include_str!("arm.sh");
const SUITE: &str = "trixie";
/// What a guest boots, and what the package depends on.
const PACKAGES: [&str; 9] = [
    "busybox-static",
    "iproute2",
    "kmod",
    "linux-image-cloud-arm64",
    "nftables",
    "qemu-efi-aarch64",
    "qemu-system-arm",
    "qemu-utils",
    "systemd-boot-efi",
];

/// Runs ARM guests by emulation, on nodes beside one for x86-64.
pub(crate) fn guests() -> Result<()> {
    let qemus = vec![
        ("QEMU_7", Qemu::ARM_7_2.install()?),
        ("QEMU_NEWEST", Qemu::ARM_NEWEST.install()?),
    ];
    run_script("arm-guests", include_str!("arm-guests.sh"), qemus)
}

/// Runs the program for ARM64 on an emulated host.
pub(crate) fn host() -> Result<()> {
    setup::install_missing(&[setup::ARM, setup::PACKAGE].concat())?;
    let folder = tempfile::tempdir_in(workspace_root().join("target"))?;
    let package = dist::write_arm_deb(folder.path())?;
    run_script(
        "arm-host",
        include_str!("arm-host.sh"),
        vec![("PACKAGE", package)],
    )
}

fn run_script(name: &str, script: &str, mut paths: Vec<(&str, PathBuf)>) -> Result<()> {
    prepare(&[setup::POWER, setup::ARM].concat())?;
    paths.extend([("DEBIAN", debian()?), ("BUSYBOX", guest::busybox()?)]);
    super::run(name, &[NODES, FUNCTIONS, script].concat(), &paths)
}

/// Returns a folder with Debian's unpacked packages for ARM64.
fn debian() -> Result<PathBuf> {
    let root = workspace_root().join("target/debian-arm64");
    if !root.is_dir() {
        let scratch = tempfile::tempdir_in(workspace_root().join("target"))?;
        let fresh = scratch.path().join("root");
        mirror::unpack(SUITE, Architecture::ARM64, &PACKAGES, &fresh)?;
        fs::rename(fresh, &root)?;
    }
    Ok(root)
}
