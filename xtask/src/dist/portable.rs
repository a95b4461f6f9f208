//! Builds the program of a release for an old C library, so that one file runs on all current distributions.

use super::package::libc_version;
use crate::cross::{self, Architecture, LIBC};
use crate::process;
use anyhow::{Context, Result, ensure};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Builds the program with a profile of cargo, and returns its file.
pub(super) fn build(architecture: Architecture, profile: &str) -> Result<PathBuf> {
    let program = cross::build(architecture, profile)?;
    check(&program).with_context(|| format!("{} is not portable", program.display()))?;
    Ok(program)
}

/// Splits a version into its numbers, which compare as versions do.
fn version_numbers(version: &str) -> Vec<Option<u32>> {
    version.split('.').map(|part| part.parse().ok()).collect()
}

fn check(program: &Path) -> Result<()> {
    let needed = libc_version(program)?;
    ensure!(
        version_numbers(&needed) <= version_numbers(LIBC),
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
