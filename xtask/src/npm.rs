//! Installs the npm packages of a task below `target/`.

use crate::process;
use anyhow::{Context, Result};
use std::fs;
use std::path::Path;
use std::process::Command;

/// Distributions have older versions, so no task installs Node.js.
const ADVICE: &str =
    "install Node.js 26 or newer with npm (https://nodejs.org), and run this again";

/// Installs the packages that the folder's `package-lock.json` names, unless they are there already.
pub(crate) fn install(folder: &Path) -> Result<()> {
    let lock = fs::read(folder.join("package-lock.json"))
        .context("read the versions of the npm packages")?;
    let installed = folder.join("installed");
    if fs::read(&installed).is_ok_and(|known| known == lock) {
        return Ok(());
    }

    let mut npm = Command::new(process::find("npm").context(ADVICE)?);
    npm.args([
        "ci",
        "--engine-strict",
        "--ignore-scripts",
        "--no-audit",
        "--no-fund",
    ]);
    process::check(npm.current_dir(folder))
        .with_context(|| format!("if npm reports EBADENGINE, {ADVICE}"))?;
    fs::write(installed, lock).context("record the installed npm packages")
}
