//! `cargo xtask dist`: builds a release, and runs the checks that need no running systemd. `cargo xtask service` and
//! `cargo xtask provision` have the others.
//!
//! `dpkg-deb` and `rpmbuild` build the packages, like the distributions' own. `package.rs` and `packaging/` define the
//! content.

mod check;
mod components;
pub(crate) mod package;
mod portable;
mod release;
mod rpm;
#[cfg(test)]
mod script_tests;
mod tarball;

use crate::cluster::{self, Profile};
use crate::cross::Architecture;
use crate::{process, setup, workspace_root};
use anyhow::{Context, Result};
use package::{Package, Packing};
use release::Publication;
use std::fs;
use std::path::Path;
use std::process::Command;

/// Profile of cargo for a release. The benchmarks measure the same one.
const PROFILE: &str = "release";

/// Builds the release in `target/dist` and checks it. With `is_dev` it contains the build that tests use, which saves
/// minutes of build time, and needs the C library of this machine.
pub fn run(is_dev: bool) -> Result<()> {
    let publication = Publication::read()?;
    setup::install_missing(&[setup::PACKAGE, setup::BOOT].concat())?;
    let (binary, packing) = match is_dev {
        true => (cluster::blixard(Profile::Dev)?, Packing::Quick),
        false => (
            portable::build(Architecture::AMD64, PROFILE)?,
            Packing::Small,
        ),
    };
    let for_arm = portable::build(Architecture::ARM64, if is_dev { "dev" } else { PROFILE })?;
    let folder = workspace_root().join("target/dist");
    empty(&folder)?;

    let scratch = tempfile::tempdir_in(workspace_root().join("target"))?;
    let package = Package::write(&workspace_root(), &binary, scratch.path(), packing)?;
    let arm = package.for_arm(&for_arm)?;
    check::contents(&arm.build_deb(&folder)?, arm.architecture)?;
    rpm::build(&arm, &folder)?;
    tarball::build(&arm, &folder)?;
    let deb = package.build_deb(&folder)?;
    let rpm = rpm::build(&package, &folder)?;
    tarball::build(&package, &folder)?;
    components::write(&package.version, &folder)?;
    publication.complete(&folder, &package.version)?;
    println!("dist: {} has the release", folder.display());

    check::guest(&package.program(), scratch.path())?;
    check::contents(&deb, package.architecture)?;
    check::lifecycle(&deb, &scratch.path().join("dpkg"))?;
    rpm::check(&rpm, &scratch.path().join("rpm"))?;
    let unit = workspace_root().join("packaging/blixard.service");
    check::unit(&unit, &binary, scratch.path())?;
    check::lint(&deb)
}

/// Checks the workflows of the hosted CI.
pub(crate) fn check_workflows() -> Result<()> {
    let actionlint = match process::find("actionlint") {
        Some(program) => program,
        None => setup::from_conda_forge("actionlint", "actionlint")?,
    };
    process::check(Command::new(actionlint).current_dir(workspace_root()))?;
    println!("dist: actionlint found no problem in the workflows");
    Ok(())
}

/// Writes two releases for tests into a folder: `release`, with a Debian package and a tarball of the program; and
/// `broken`, with a Debian package whose node fails at its start.
pub(crate) fn write_test_releases(program: &Path, folder: &Path) -> Result<()> {
    let scratch = tempfile::tempdir_in(workspace_root().join("target"))?;
    let package = Package::write(&workspace_root(), program, scratch.path(), Packing::None)?;
    let release = folder.join("release");
    empty(&release)?;
    package.build_deb(&release)?;
    tarball::build(&package, &release)?;
    Publication::default().complete(&release, &package.version)?;

    let broken = folder.join("broken");
    empty(&broken)?;
    let failure = "#!/bin/sh\necho 'this program is broken' >&2\nexit 1\n";
    fs::write(package.program(), failure)?;
    package.build_deb(&broken)?;
    Publication::default().complete(&broken, &package.version)
}

/// Writes the Debian package for ARM64, of the build that tests use, into a folder. Returns its path.
pub(crate) fn write_arm_deb(folder: &Path) -> Result<std::path::PathBuf> {
    let for_arm = portable::build(Architecture::ARM64, "dev")?;
    let scratch = tempfile::tempdir_in(workspace_root().join("target"))?;
    let program = cluster::blixard(Profile::Dev)?;
    let package = Package::write(&workspace_root(), &program, scratch.path(), Packing::None)?;
    package.for_arm(&for_arm)?.build_deb(folder)
}

fn empty(folder: &Path) -> Result<()> {
    if folder.exists() {
        fs::remove_dir_all(folder).with_context(|| format!("empty {}", folder.display()))?;
    }
    fs::create_dir_all(folder).with_context(|| format!("make {}", folder.display()))
}
