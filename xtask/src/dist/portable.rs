//! Builds the program of a release for an old C library, so that one file runs on all current distributions.
//!
//! Zig compiles the C code and links, because it has the symbols of each version of glibc.

use super::package::libc_version;
use crate::{process, setup, workspace_root};
use anyhow::{Context, Result, ensure};
use std::path::{Path, PathBuf};
use std::process::Command;

const TARGET: &str = "x86_64-unknown-linux-gnu";
/// Version of glibc in RHEL 8.
const LIBC: &str = "2.28";
const PROFILE: &str = "packaged";
const TOOLS: &str = "cargo-zigbuild==0.24.1\nziglang==0.17.1\n";

/// Builds the program, and returns its file.
pub(super) fn build() -> Result<PathBuf> {
    setup::install_missing(&[setup::Tool::Python])?;
    let tools = setup::from_pypi("zigbuild", TOOLS)?;
    let others = std::env::var_os("PATH").unwrap_or_default();
    let path = std::env::join_paths(std::iter::once(tools).chain(std::env::split_paths(&others)))?;

    let target_dir = workspace_root().join("target");
    let mut cargo = process::cargo();
    cargo.args([
        "zigbuild",
        "--locked",
        "--package=blixard",
        "--profile",
        PROFILE,
    ]);
    cargo.arg(format!("--target={TARGET}.{LIBC}"));
    cargo.arg("--target-dir").arg(&target_dir);
    process::check(cargo.env("PATH", path).current_dir(workspace_root()))?;

    let program = target_dir.join(TARGET).join(PROFILE).join("blixard");
    check(&program).with_context(|| format!("{} is not portable", program.display()))?;
    Ok(program)
}

fn check(program: &Path) -> Result<()> {
    let numbers =
        |version: &str| Vec::from_iter(version.split('.').map(|it| it.parse::<u32>().ok()));
    let needed = libc_version(program)?;
    ensure!(
        numbers(&needed) <= numbers(LIBC),
        "it needs glibc {needed}, which is newer than {LIBC}"
    );

    let headers = process::text(Command::new("objdump").arg("-p").arg(program))?;
    ensure!(
        !headers.contains("RPATH") && !headers.contains("RUNPATH"),
        "it looks for libraries in a folder of this machine"
    );
    println!("dist: the program needs glibc {needed}");
    Ok(())
}
