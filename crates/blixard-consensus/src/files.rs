//! The databases of the log and of the state: their names, transactions, copies and errors.

use std::fmt;
use std::fs::{self, File};
use std::io;
use std::path::Path;

use redb::{
    Database, Key, ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition,
    TransactionError, Value, WriteTransaction,
};

/// File with the log and the vote.
pub(super) const LOG_FILE: &str = "log.redb";
/// File with the last snapshot of the state.
pub(super) const STATE_FILE: &str = "state.redb";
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

/// Replaces a database and its file by a copy, which lacks the deleted content in free pages. After a failure, the
/// database is as before. The new file survives a power loss only after [`sync_folder`].
pub(super) fn replace_by_copy(
    db: &mut Database,
    path: &Path,
    copy_tables: impl FnOnce(&ReadTransaction, &WriteTransaction) -> Result<(), redb::Error>,
) -> io::Result<()> {
    let fresh = path.with_extension("fresh");
    *db = copy_over(db, path, &fresh, copy_tables).map_err(|error| {
        // The disk may be full. The next attempt overwrites a file that remains.
        let _ = fs::remove_file(&fresh);
        storage_error(path, "copy", error)
    })?;
    Ok(())
}

/// Copies a database to the file `fresh`, and renames that file to `path`. Returns the open copy.
fn copy_over(
    db: &Database,
    path: &Path,
    fresh: &Path,
    copy_tables: impl FnOnce(&ReadTransaction, &WriteTransaction) -> Result<(), redb::Error>,
) -> Result<Database, redb::Error> {
    // A killed process may have left an incomplete copy.
    File::create(fresh)?;
    let copy = Database::create(fresh)?;
    let txn = begin_write(&copy)?;
    copy_tables(&db.begin_read()?, &txn)?;
    txn.commit()?;
    fs::rename(fresh, path)?;
    Ok(copy)
}

pub(super) fn copy_table<K: Key + 'static, V: Value + 'static>(
    table: TableDefinition<'_, K, V>,
    from: &ReadTransaction,
    to: &WriteTransaction,
) -> Result<(), redb::Error> {
    let mut copy = to.open_table(table)?;
    for row in from.open_table(table)?.iter()? {
        let (key, value) = row?;
        copy.insert(key.value(), value.value())?;
    }
    Ok(())
}

/// Flushes the folder that has a file.
pub(super) fn sync_folder(path: &Path) -> io::Result<()> {
    let folder = path.with_file_name(".");
    let synced = File::open(&folder).and_then(|folder| folder.sync_all());
    synced.map_err(|error| storage_error(&folder, "flush", error))
}

/// An I/O error that names the file.
pub(super) fn storage_error(path: &Path, doing: &str, error: impl fmt::Display) -> io::Error {
    io::Error::other(format!("{doing} {}: {error}", path.display()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use blixard_runtime::damage::{Damage, check_database};

    const ROWS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("rows");

    #[test]
    fn damage_to_the_last_commit_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("some.redb");
        let db = Database::create(&path).unwrap();
        for row in 1..=3_u8 {
            let txn = begin_write(&db).unwrap();
            txn.open_table(ROWS)
                .unwrap()
                .insert(u64::from(row), [row; 300].as_slice())
                .unwrap();
            txn.commit().unwrap();
        }
        // The file as a killed process leaves it.
        let mut left = std::fs::read(&path).unwrap();
        drop(db);
        std::fs::write(&path, &left).unwrap();
        check_database(&path, "restore it").unwrap();
        let last = left
            .windows(300)
            .position(|bytes| bytes == [3; 300])
            .unwrap();
        left[last + 100] ^= 1;
        std::fs::write(&path, &left).unwrap();
        let damage: Damage = check_database(&path, "restore it")
            .unwrap_err()
            .downcast()
            .unwrap();
        assert!(damage.problem.contains("damaged"), "{damage}");
    }
}
