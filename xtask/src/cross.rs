//! Builds the program for other systems than this machine.
//!
//! Zig compiles the C code and links, because it has the headers of macOS and the symbols of each version of glibc.

use crate::{process, setup, workspace_root};
use anyhow::{Context, Result};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Version of glibc in RHEL 8.
pub(crate) const LIBC: &str = "2.28";
const MAC: &str = "aarch64-apple-darwin";
const TOOLS: &str = "cargo-zigbuild==0.24.1\nziglang==0.17.1\n";

/// Architecture of hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Architecture {
    /// Its name in Linux, Rust and RPM, and that in Debian.
    pub(crate) linux: &'static str,
    pub(crate) debian: &'static str,
    /// Debian's packages with its QEMU, and with the UEFI firmware.
    pub(crate) qemu: &'static str,
    pub(crate) firmware: &'static str,
}

impl Architecture {
    /// x86-64.
    pub const AMD64: Self = Self {
        linux: "x86_64",
        debian: "amd64",
        qemu: "qemu-system-x86",
        firmware: "ovmf",
    };
    pub(crate) const ARM64: Self = Self {
        linux: "aarch64",
        debian: "arm64",
        qemu: "qemu-system-arm",
        firmware: "qemu-efi-aarch64",
    };
}

/// Builds the program for Linux with a profile of cargo, and returns its file.
pub(crate) fn build(architecture: Architecture, profile: &str) -> Result<PathBuf> {
    let target = format!("{}-unknown-linux-gnu", architecture.linux);
    let mut cargo = cargo_for(&target, "zigbuild")?;
    cargo.args(["--profile", profile]);
    process::check(cargo.arg(format!("--target={target}.{LIBC}")))?;

    let folder = if profile == "dev" { "debug" } else { profile };
    Ok(target_folder().join(target).join(folder).join("blixard"))
}

/// Lints the client for macOS. Only a Mac has the frameworks to link it.
pub(crate) fn lint_for_mac() -> Result<()> {
    let mut cargo = cargo_for(MAC, "clippy")?;
    // Nothing runs, so the C code needs no optimisation.
    cargo.args(["--no-default-features", "--profile=xtask", "--target", MAC]);
    process::check(cargo.args(["--", "--deny=warnings"]))
}

fn target_folder() -> PathBuf {
    workspace_root().join("target/cross")
}

fn cargo_for(target: &str, subcommand: &str) -> Result<Command> {
    setup::install_missing(&[setup::Tool::Python])?;
    let tools = setup::from_pypi("zigbuild", TOOLS)?;
    let others = std::env::var_os("PATH").unwrap_or_default();
    let path = std::iter::once(tools.clone()).chain(std::env::split_paths(&others));

    let mut cargo = process::without_package_variables(tools.join("cargo-zigbuild"));
    cargo.args([subcommand, "--locked", "--package=blixard"]);
    cargo.arg("--target-dir").arg(target_folder());
    cargo.env("PATH", std::env::join_paths(path)?);
    cargo.current_dir(workspace_root());
    if !add_target(target)? {
        let source = library_source().with_context(|| format!("rustup cannot add {target}"))?;
        cargo.arg("-Zbuild-std").env("RUSTC_BOOTSTRAP", "1");
        // Cargo has no other way to take the source from outside of the toolchain.
        cargo.env("__CARGO_TESTS_ONLY_SRC_ROOT", source);
    }
    Ok(cargo)
}

/// Has rustup add the standard library of a target. Returns true if the toolchain then has it.
fn add_target(target: &str) -> Result<bool> {
    let folder =
        process::text(Command::new("rustc").args(["--print=target-libdir", "--target", target]))?;
    Ok(Path::new(folder.trim()).is_dir()
        || process::output(Command::new("rustup").args(["target", "add", target])).is_ok())
}

/// Returns the folder with the source of this toolchain's standard library.
fn library_source() -> Result<PathBuf> {
    let text = process::text(Command::new("rustc").arg("--version"))?;
    let version = text.split(' ').nth(1).context("rustc names no version")?;
    setup::file_of_conda_forge(
        &format!("rust-src={version}"),
        "lib/rustlib/src/rust/library",
    )
}
