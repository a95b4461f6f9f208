//! `cargo xtask sign-on`: tests single sign-on against two real identity providers, and keys that expire.

use super::{NODES, prepare, tiny_guest};
use crate::setup::{self, Tool};
use crate::{npm, process, workspace_root};
use anyhow::{Context, Result};
use std::fs;
use std::path::PathBuf;
use std::process::Command;

const BROWSER: &str = include_str!("browser.sh");

/// Runs the scenarios.
pub fn run() -> Result<()> {
    let tools = [
        Tool::Curl,
        Tool::Openssl,
        Tool::Ssh,
        Tool::Chromium,
        Tool::Chromedriver,
        Tool::Glewlwyd,
    ];
    prepare(&[setup::BOOT, &tools].concat())?;
    let paths = [
        ("NODE_JS", process::find("node").context("find Node.js")?),
        ("PROVIDER", install_provider()?),
    ];
    let script = [NODES, BROWSER, include_str!("sign_on.sh")].concat();
    super::run("sign-on", &script, &paths)?;

    let script = [NODES, BROWSER, include_str!("glewlwyd.sh")].concat();
    super::run("glewlwyd", &script, &[])?;

    let script = [NODES, BROWSER, include_str!("expiry.sh")].concat();
    super::run("expiry", &script, &tiny_guest()?)
}

/// Installs the provider's packages below `target/` if necessary, and returns its program.
fn install_provider() -> Result<PathBuf> {
    let folder = workspace_root().join("target/sign-on");
    fs::create_dir_all(&folder)?;
    // Node.js looks for packages above the program, so that is a copy.
    let source = workspace_root().join("xtask/sign-on/.");
    process::output(Command::new("cp").arg("-r").arg(source).arg(&folder))?;

    npm::install(&folder)?;
    Ok(folder.join("provider.js"))
}
