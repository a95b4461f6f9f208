//! `cargo xtask upgrade`: builds each earlier release from the git history, and runs the test of a rolling upgrade with it.

use crate::{guest, process, setup, workspace_root};
use anyhow::{Context, Result};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use toml::Table;

/// Version and commit of each release, oldest first.
pub(crate) const RELEASES: [(&str, &str); 3] = [
    ("0.1.0", "54c693ec2a43c28ad36c2344995e30dfa223576b"),
    ("0.2.0", "736f4b23a14b5f1105ea9b21e4a0240a428de9d7"),
    ("0.3.0", "40f192c54107bf3ff2c8fd49736e58524f33a700"),
];

/// Releases that have neither backups nor moves.
const WITHOUT_JOBS: [&str; 2] = ["0.1.0", "0.2.0"];

/// Runs the tests.
pub fn run() -> Result<()> {
    setup::install_missing(setup::BOOT)?;
    guest::run(false, false)?;
    RELEASES.into_iter().try_for_each(upgrade_from)
}

fn upgrade_from(release: (&str, &str)) -> Result<()> {
    let program = build_release(release)?.program;
    let mut cargo = process::cargo();
    cargo.args([
        "test",
        "--locked",
        "--workspace",
        "--test",
        "e2e",
        "--",
        "--nocapture",
        "--test-threads=1",
        "upgrade::",
    ]);
    if !WITHOUT_JOBS.contains(&release.0) {
        cargo.arg("work_in_upgrades::");
    }
    process::check(
        cargo
            .env("BLIXARD_E2E_RELEASE", program)
            .current_dir(workspace_root()),
    )
}

/// Files of an earlier release.
pub(crate) struct Release {
    /// Root of its source tree.
    pub(crate) source: PathBuf,
    pub(crate) program: PathBuf,
}

/// Builds the program of the release with this version and commit, unless an earlier run has.
pub(crate) fn build_release((version, commit): (&str, &str)) -> Result<Release> {
    let source = workspace_root().join("target/releases").join(version);
    let program = source.join("target/debug/blixard");
    if !program.is_file() {
        build_commit(commit, &source).with_context(|| format!("build release {version}"))?;
    }
    Ok(Release { source, program })
}

fn build_commit(commit: &str, folder: &Path) -> Result<()> {
    let root = workspace_root();
    fs::create_dir_all(folder).with_context(|| format!("create {}", folder.display()))?;
    let archive = folder.join("source.tar");
    process::output(
        Command::new("git")
            .args(["archive", commit, "--output"])
            .arg(&archive)
            .current_dir(&root),
    )
    .context("read its commit; a shallow clone needs `git fetch --unshallow` first")?;
    process::output(
        Command::new("tar")
            .arg("-xf")
            .arg(&archive)
            .current_dir(folder),
    )?;

    // With today's profiles, build folder and selection of crates, cargo reuses most compiled external packages.
    let today: Table = fs::read_to_string(root.join("Cargo.toml"))?.parse()?;
    let mut manifest: Table = fs::read_to_string(folder.join("Cargo.toml"))?.parse()?;
    manifest.extend(today.into_iter().filter(|(key, _)| key == "profile"));
    fs::write(folder.join("Cargo.toml"), manifest.to_string())?;
    let mut cargo = process::cargo();
    cargo.args([
        "test",
        "--no-run",
        "--locked",
        "--workspace",
        "--test",
        "cli",
        "--target-dir",
        "target",
    ]);
    cargo
        .env("CARGO_BUILD_BUILD_DIR", root.join("target"))
        .env("CARGO_INCREMENTAL", "0");
    // A release cannot be corrected, so it is not linted. A wrapper of its own also keeps its crates apart from today's,
    // which may have the same version.
    process::check(
        cargo
            .env("RUSTC_WORKSPACE_WRAPPER", "env")
            .current_dir(folder),
    )
}
