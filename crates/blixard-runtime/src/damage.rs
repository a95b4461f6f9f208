//! Errors about damaged or missing files of this host: the path, the problem, and the next step.
//!
//! A damaged file is never replaced silently. A node that continued with an empty log could vote twice in a term or
//! lose acknowledged entries, and a node with a new key would be a different node.

use std::fs::File;
use std::io::{self, Read};
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};

use anyhow::Context;
use redb::{Database, DatabaseError, StorageError};

/// Damaged or missing file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{} {problem}", path.display())]
pub struct Damage {
    /// Path of the file.
    pub path: PathBuf,
    /// Description of the problem, as the rest of a sentence that begins with the path.
    pub problem: String,
    /// Advice for the operator of the node.
    pub next_step: String,
}

impl Damage {
    /// Describes a damaged file.
    pub fn new(path: &Path, problem: impl Into<String>, next_step: impl Into<String>) -> Self {
        Self {
            path: path.to_owned(),
            problem: problem.into(),
            next_step: next_step.into(),
        }
    }

    /// Describes a file that is missing, though the node has been in use.
    pub fn missing(path: &Path, next_step: impl Into<String>) -> Self {
        Self::new(
            path,
            "is missing, though this node has been in use",
            next_step,
        )
    }
}

/// Reads a file of at most `bytes_max` bytes. Counts the bytes read, because a device or virtual file may report a size
/// of 0 and never end.
///
/// # Errors
/// Fails when the file cannot be read or is larger.
pub fn read_bounded(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    File::open(path)?
        .take(bytes_max + 1)
        .read_to_end(&mut content)?;
    if content.len() as u64 > bytes_max {
        let text = format!("it has more than {bytes_max} bytes, so it is not the expected file");
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    Ok(content)
}

/// Reads a whole database, which must exist, and verifies the checksum of every page. A crash causes no failure here:
/// the database itself discards incomplete writes.
///
/// # Errors
/// Returns [`Damage`] when the file is missing, empty or has invalid content. Any other error does not concern the
/// content: the file is in use, or the system does not allow reading it.
pub fn check_database(path: &Path, next_step: &str) -> anyhow::Result<()> {
    let length = match std::fs::metadata(path) {
        Ok(meta) => meta.len(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
        Err(error) => {
            return Err(error).with_context(|| format!("read the size of {}", path.display()));
        }
    };
    // The library treats an empty file as a new database.
    if length == 0 {
        return Err(Damage::missing(path, next_step).into());
    }

    let damaged = |detail: String| Damage::new(path, format!("is damaged: {detail}"), next_step);
    let check = || Database::open(path).map(|mut db| db.check_integrity());
    // The database panics on some content that none of its releases has written.
    match std::panic::catch_unwind(AssertUnwindSafe(check)) {
        Ok(Ok(Ok(true))) => Ok(()),
        Ok(Ok(Ok(false))) => {
            Err(damaged("some of its pages do not match their checksums".into()).into())
        }
        Ok(Ok(Err(error)) | Err(error)) if is_about_content(&error) => {
            Err(damaged(error.to_string()).into())
        }
        Ok(Ok(Err(error)) | Err(error)) => {
            Err(error).with_context(|| format!("read {}", path.display()))
        }
        Err(_) => Err(damaged("it is not a valid database".into()).into()),
    }
}

/// Returns true if the error is caused by the file's content, not by the disk, the system or another process.
fn is_about_content(error: &DatabaseError) -> bool {
    match error {
        DatabaseError::Storage(StorageError::Io(error)) => {
            matches!(
                error.kind(),
                io::ErrorKind::UnexpectedEof
                    | io::ErrorKind::InvalidData
                    | io::ErrorKind::InvalidInput
            )
        }
        // No release has written an older format, so a file that claims one has a damaged header.
        DatabaseError::Storage(StorageError::Corrupted(_)) | DatabaseError::UpgradeRequired(_) => {
            true
        }
        _ => false,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use redb::TableDefinition;

    use super::*;

    const TABLE: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("table");

    #[test]
    fn read_bounded_refuses_larger_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("some.json");
        std::fs::write(&path, "12345").unwrap();
        assert_eq!(read_bounded(&path, 5).unwrap(), b"12345");
        assert!(
            read_bounded(&path, 4)
                .unwrap_err()
                .to_string()
                .contains("more than 4 bytes")
        );
        // The file reports a size of 0, and never ends.
        assert!(read_bounded(Path::new("/dev/zero"), 1 << 20).is_err());
    }

    /// Creates a database with some rows, and closes it.
    fn written(dir: &Path) -> PathBuf {
        let path = dir.join("some.redb");
        let db = Database::create(&path).unwrap();
        for round in 0..4 {
            let txn = db.begin_write().unwrap();
            for row in 0..64 {
                txn.open_table(TABLE)
                    .unwrap()
                    .insert(round * 64 + row, [row as u8; 300].as_slice())
                    .unwrap();
            }
            txn.commit().unwrap();
        }
        path
    }

    #[test]
    fn flipped_bits_in_used_pages_are_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = written(dir.path());
        check_database(&path, "restore it").unwrap();
        let whole = std::fs::read(&path).unwrap();
        let rows = whole
            .iter()
            .enumerate()
            .filter(|(_, byte)| **byte == 7)
            .map(|(at, _)| at);
        let mut found = 0;
        for at in rows.step_by(97) {
            let mut damaged = whole.clone();
            damaged[at] ^= 0x10;
            std::fs::write(&path, &damaged).unwrap();
            found += u32::from(check_database(&path, "restore it").is_err());
        }
        // Some flips hit free pages with data of earlier commits, which no check covers.
        assert!(found >= 10, "only {found} flipped bits were detected");
        std::fs::write(&path, &whole).unwrap();
        check_database(&path, "restore it").unwrap();
    }

    #[test]
    fn invalid_and_missing_databases_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let path = written(dir.path());
        let whole = std::fs::read(&path).unwrap();
        for (content, word) in [
            (Vec::new(), "missing"),
            (whole[..whole.len() / 2].to_vec(), "damaged"),
            (whole[..100].to_vec(), "damaged"),
            (vec![0; whole.len()], "damaged"),
            (b"something else".repeat(1000), "damaged"),
        ] {
            std::fs::write(&path, content).unwrap();
            let damage: Damage = check_database(&path, "restore it")
                .unwrap_err()
                .downcast()
                .unwrap();
            assert!(
                damage.problem.contains(word) && damage.to_string().contains("some.redb"),
                "{damage}"
            );
        }
        std::fs::remove_file(&path).unwrap();
        let damage: Damage = check_database(&path, "restore it")
            .unwrap_err()
            .downcast()
            .unwrap();
        assert!(damage.problem.contains("missing"));
    }

    #[test]
    fn unreadable_files_are_not_reported_as_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let path = written(dir.path());
        let held = Database::open(&path).unwrap();
        let in_use = check_database(&path, "restore it").unwrap_err();
        drop(held);
        check_database(&path, "restore it").unwrap();
        // The system refuses to open a folder for writing, also for root.
        let refused = check_database(dir.path(), "restore it").unwrap_err();
        for error in [in_use, refused] {
            assert!(
                !error.is::<Damage>() && format!("{error:#}").starts_with("read /"),
                "{error:#}"
            );
        }
    }

    #[test]
    fn only_errors_about_the_content_count_as_damage() {
        let disk = |kind: io::ErrorKind| StorageError::Io(kind.into());
        for error in [
            StorageError::Corrupted("a page".into()),
            disk(io::ErrorKind::UnexpectedEof),
        ] {
            assert!(is_about_content(&DatabaseError::Storage(error)));
        }
        assert!(is_about_content(&DatabaseError::UpgradeRequired(2)));
        let poisoned = StorageError::LockPoisoned(std::panic::Location::caller());
        for error in [
            StorageError::PreviousIo,
            poisoned,
            disk(io::ErrorKind::PermissionDenied),
        ] {
            assert!(!is_about_content(&DatabaseError::Storage(error)));
        }
        assert!(!is_about_content(&DatabaseError::RepairAborted));
    }
}
