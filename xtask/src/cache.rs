//! The folder in which the tasks keep other QEMUs and earlier releases, for all clones on this machine.

use anyhow::{Context, Result};
use std::fs;
use std::path::PathBuf;

/// Cache of root. The guests of root run as other users, which cannot enter root's home folder.
const CACHE_OF_ROOT: &str = "/var/cache/blixard-xtask";

/// Returns the folder, and creates it if necessary.
pub(crate) fn folder() -> Result<PathBuf> {
    let folder = if nix::unistd::geteuid().is_root() {
        PathBuf::from(CACHE_OF_ROOT)
    } else {
        cache_home()?.join("blixard-xtask")
    };
    fs::create_dir_all(&folder).with_context(|| format!("create {}", folder.display()))?;
    Ok(folder)
}

fn cache_home() -> Result<PathBuf> {
    if let Some(folder) = absolute_path_in("XDG_CACHE_HOME") {
        return Ok(folder);
    }
    let home = absolute_path_in("HOME").context("HOME is not set")?;
    Ok(home.join(".cache"))
}

fn absolute_path_in(variable: &str) -> Option<PathBuf> {
    let path = PathBuf::from(std::env::var_os(variable)?);
    path.is_absolute().then_some(path)
}
