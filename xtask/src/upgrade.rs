//! `cargo xtask upgrade`: runs the tests of a rolling upgrade from each earlier release.

use crate::releases::{self, Release};
use crate::{guest, process, setup, workspace_root};
use anyhow::Result;

/// Releases that have neither backups nor moves.
const WITHOUT_JOBS: [&str; 2] = ["0.1.0", "0.2.0"];

/// Runs the tests.
pub(crate) fn run() -> Result<()> {
    setup::install_missing(setup::BOOT)?;
    guest::run(false, false)?;
    // The newest release comes first, because most users upgrade from it.
    for release in releases::ALL.iter().rev() {
        upgrade_from(*release)?;
    }
    Ok(())
}

fn upgrade_from(release: Release) -> Result<()> {
    let program = release.build()?.program;

    let mut cargo = process::cargo();
    cargo.args(["test", "--locked", "--package=blixard", "--test=e2e"]);
    cargo.args(["--", "--nocapture", "--test-threads=1", "upgrade::"]);
    if !WITHOUT_JOBS.contains(&release.version) {
        cargo.arg("work_in_upgrades::");
    }
    cargo.env("BLIXARD_E2E_RELEASE", program);
    process::check(cargo.current_dir(workspace_root()))
}
