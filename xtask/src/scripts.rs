//! Checks each shell script of the repository with shellcheck.

use crate::setup;
use anyhow::{Context, Result, ensure};
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Folders without sources.
const SKIPPED: [&str; 2] = [".git", "target"];
/// Length of the beginning of a file in which its interpreter is looked for.
const HEAD_BYTES: u64 = 128;

/// Checks all scripts below `root`, and prints the findings.
pub(crate) fn check(root: &Path) -> Result<()> {
    setup::install_missing(&[setup::Tool::Shellcheck])?;
    let mut scripts = Vec::new();
    collect(root, &mut scripts)?;
    scripts.sort();

    let mut shellcheck = Command::new("shellcheck");
    let status = shellcheck.args(&scripts).current_dir(root).status();
    ensure!(
        status.context("start shellcheck")?.success(),
        "shellcheck has findings"
    );
    Ok(())
}

fn collect(folder: &Path, scripts: &mut Vec<PathBuf>) -> Result<()> {
    for entry in fs::read_dir(folder).with_context(|| format!("read {}", folder.display()))? {
        let entry = entry?;
        let kind = entry.file_type()?;
        let path = entry.path();
        if kind.is_dir() && !SKIPPED.iter().any(|name| entry.file_name() == *name) {
            collect(&path, scripts)?;
        } else if kind.is_file() && is_script(&path)? {
            scripts.push(path);
        }
    }
    Ok(())
}

/// Recognises a script by its extension, or by a first line that names a shell.
fn is_script(path: &Path) -> Result<bool> {
    if path.extension().is_some_and(|extension| extension == "sh") {
        return Ok(true);
    }

    let mut head = Vec::new();
    let file = File::open(path).with_context(|| format!("open {}", path.display()))?;
    file.take(HEAD_BYTES).read_to_end(&mut head)?;
    let head = String::from_utf8_lossy(&head);
    let first_line = head.lines().next().unwrap_or_default();
    let has_shebang =
        first_line.starts_with("#!") && first_line.split(' ').any(|word| word.ends_with("sh"));
    Ok(has_shebang || first_line.starts_with("# shellcheck shell="))
}
