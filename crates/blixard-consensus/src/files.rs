//! Files of the log and of the state. Both are created together, and checked before they are opened.

use std::fmt;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use anyhow::Context;

use redb::{Database, TransactionError, WriteTransaction};

use super::log::check_journal;
use blixard_runtime::damage::check_database;

/// File with the log and the vote.
pub(super) const LOG_FILE: &str = "log.redb";
/// File with the last snapshot of the state.
pub(super) const STATE_FILE: &str = "state.redb";
/// Advice for the case that one of the files is lost.
const LOG_LOST: &str = "at another node, remove this one with `blixard cluster remove`, then start it with an empty data \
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

/// Begins a transaction with a two-phase commit: redb flushes the new pages first, then the header that makes them
/// valid.
///
/// With a single flush, redb could not tell a damaged page of the last commit from a commit that was cut short. It
/// would silently return to the commit before, and lose entries that this node acknowledged or a vote that it gave.
pub(super) fn begin_write(db: &Database) -> Result<WriteTransaction, TransactionError> {
    let mut txn = db.begin_write()?;
    txn.set_two_phase_commit(true);
    Ok(txn)
}

/// An I/O error that names the file.
pub(super) fn storage_error(path: &Path, doing: &str, error: impl fmt::Display) -> io::Error {
    io::Error::other(format!("{doing} {}: {error}", path.display()))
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

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use redb::TableDefinition;

    use super::*;
    use blixard_runtime::damage::Damage;

    const ROWS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("rows");

    #[test]
    fn damage_to_the_last_commit_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("some.redb");
        let db = Database::create(&path).unwrap();
        for row in 1..=3_u8 {
            let txn = begin_write(&db).unwrap();
            txn.open_table(ROWS).unwrap().insert(u64::from(row), [row; 300].as_slice()).unwrap();
            txn.commit().unwrap();
        }
        // The file as a killed process leaves it.
        let mut left = std::fs::read(&path).unwrap();
        drop(db);
        std::fs::write(&path, &left).unwrap();
        check_database(&path, "restore it").unwrap();
        let last = left.windows(300).position(|bytes| bytes == [3; 300]).unwrap();
        left[last + 100] ^= 1;
        std::fs::write(&path, &left).unwrap();
        let damage: Damage = check_database(&path, "restore it").unwrap_err().downcast().unwrap();
        assert!(damage.problem.contains("damaged"), "{damage}");
    }
}
