//! Creates the files of the log and of the state together, and checks them before they are opened.

use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use anyhow::Context;
use blixard_runtime::damage::check_database;

use super::files::{LOG_FILE, STATE_FILE};
use super::log::check_journal;

/// Advice for the case that one of the files is lost.
const LOG_LOST: &str = "at another node, remove this one with `blixard host remove`, then start it with an empty data \
                        directory to join again. Do not restore an older copy: it lacks votes and entries that this node has \
                        acknowledged since then. Only a cluster with a single node can be restored from a copy";

/// Checks that log and state in `dir` are complete and undamaged. Creates empty ones for a node that is not in use
/// yet.
///
/// A node in use must have both files. With an empty log in place of a lost one it could vote twice in one term, or
/// help to elect a leader that lacks entries which this node acknowledged.
///
/// # Errors
/// With [`blixard_runtime::damage::Damage`] when a file is damaged or missing.
pub fn prepare(dir: &Path, is_in_use: bool) -> anyhow::Result<()> {
    let is_empty = std::fs::read_dir(dir).map_or(true, |mut entries| entries.next().is_none());
    if !is_in_use && is_empty {
        make_empty(dir).with_context(|| format!("create {}", dir.display()))?;
    }
    for file in [LOG_FILE, STATE_FILE] {
        check_database(&dir.join(file), LOG_LOST)?;
    }
    check_journal(&dir.join(LOG_FILE), LOG_LOST)
}

/// Creates both stores empty. They appear together or not at all, so a store that is missing later was lost.
fn make_empty(dir: &Path) -> anyhow::Result<()> {
    let fresh = dir.with_extension("fresh");
    if fresh.exists() {
        std::fs::remove_dir_all(&fresh)?;
    }
    // Same access mode as the directory that it replaces.
    std::fs::DirBuilder::new().mode(0o700).create(&fresh)?;
    for file in [LOG_FILE, STATE_FILE] {
        redb::Database::create(fresh.join(file))?;
    }
    std::fs::File::open(&fresh)?.sync_all()?;
    std::fs::rename(&fresh, dir)?;
    if let Some(parent) = dir.parent() {
        std::fs::File::open(parent)?.sync_all()?;
    }
    Ok(())
}
