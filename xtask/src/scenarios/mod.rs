//! `cargo xtask boot` and `cargo xtask access`: use guests that others have built, as a new user would.
//!
//! The tests of the workspace have only tiny guests. Each scenario here is a shell script with a user's commands and
//! their checks. It runs in namespaces of its own: its network has no way out, and its processes end with it.
//! `prelude.sh` starts local servers under the names of Debian's.
//!
//! [`tutorial`] needs several hosts, and takes its commands from the page that it tests.

pub mod tutorial;

use crate::cluster::{self, Profile};
use crate::guest::{self, cloud};
use crate::setup;
use anyhow::{Context, Result, ensure};
use std::process::Command;
use std::time::Instant;

const PRELUDE: &str = include_str!("prelude.sh");

/// Boots Debian's cloud image by BIOS and UEFI, and the systems that Debian ships as packages.
pub fn boot() -> Result<()> {
    run("packages", include_str!("packages.sh"))?;
    run("debian", include_str!("debian.sh"))
}

/// Tests shells, copies and the guest agent with a Debian guest, through a node that does not run it.
pub fn access() -> Result<()> {
    run("access", include_str!("access.sh"))
}

fn run(name: &str, script: &str) -> Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "this task makes namespaces, which needs root");
    setup::install_missing(setup::SCENARIOS)?;
    let (program, image) = (cluster::blixard(Profile::Dev)?, cloud::image(cloud::RELEASE, &[])?);
    let packages = guest::bootable_packages()?;
    let folder = tempfile::Builder::new().prefix("blixard-").tempdir().context("make a temporary folder")?;

    let started = Instant::now();
    let mut shell = Command::new("unshare");
    shell.args(["--net", "--mount", "--pid", "--mount-proc", "--kill-child", "sh", "-euc"]);
    shell.args([&[PRELUDE, script].concat(), name]).current_dir(folder.path());
    shell.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").env("PROGRAM", program);
    shell.env("IMAGE", image.disk).env("MIRROR", image.mirror).env("PACKAGES", packages);
    ensure!(shell.status().context("start unshare")?.success(), "a check of the scenario `{name}` failed");
    println!("{name}: passed in {} s", started.elapsed().as_secs());
    Ok(())
}
