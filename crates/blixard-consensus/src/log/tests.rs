//! Tests of the log store.

use std::path::Path;

use blixard_runtime::damage::Damage;
use openraft::StorageError;
use openraft::storage::RaftLogStorageExt;
use openraft::testing::log::{StoreBuilder, Suite};
use redb::backends::InMemoryBackend;
use tempfile::TempDir;

use super::super::machine::Machine;
use super::super::real::Real;
use super::*;

struct InTempDir;

fn open(path: &Path) -> LogStore<Real> {
    LogStore::open(Database::create(path).unwrap(), path.into(), Arc::default()).unwrap()
}

async fn close(log: LogStore<Real>) {
    let held = log.held();
    drop(log);
    while held.strong_count() > 0 {
        tokio::task::yield_now().await;
    }
}

impl StoreBuilder<Group<Real>, LogStore<Real>, Machine<Real>, TempDir> for InTempDir {
    async fn build(
        &self,
    ) -> Result<(TempDir, LogStore<Real>, Machine<Real>), StorageError<Group<Real>>> {
        let dir = tempfile::tempdir().unwrap();
        let log = open(&dir.path().join("log.redb"));
        log.has_third_level.store(true, Ordering::Relaxed);
        let path = dir.path().join("state.redb");
        let machine = Machine::open(Database::create(&path).unwrap(), path).unwrap();
        Ok((dir, log, machine))
    }
}

#[tokio::test]
async fn log_and_state_machine_pass_the_test_suite_of_openraft() {
    Suite::test_all(InTempDir).await.unwrap();
}

#[tokio::test]
async fn a_commit_mark_without_its_entries_is_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log.redb");
    let ahead = LogId::new(openraft::vote::leader_id_std::CommittedLeaderId::new(1), 7);
    let mut log = open(&path);
    log.save_committed(Some(ahead)).await.unwrap();
    // Written with the next request of any kind.
    log.save_vote(&Vote::new(1, 1)).await.unwrap();
    close(log).await;
    let mut log = open(&path);
    assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(1, 1)));
    assert_eq!(log.read_committed().await.unwrap(), None);
}

fn log_id(index: u64) -> LogId {
    LogId::new(
        openraft::vote::leader_id_std::CommittedLeaderId::new(1),
        index,
    )
}

/// An entry with a command of `bytes` bytes.
fn entry(index: u64, bytes: usize) -> Entry {
    let logged = crate::Logged(bytes::Bytes::from(vec![0; bytes]), None);
    Entry {
        log_id: log_id(index),
        payload: EntryPayload::Normal(logged),
    }
}

#[tokio::test]
async fn a_batch_of_entries_fits_into_a_frame() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open(&dir.path().join("log.redb"));
    let large = BATCH_BYTES_MAX / 4;
    log.memory_mut()
        .entries
        .extend((0..9).map(|index| entry(index, large)));
    let batch = log.limited_get_log_entries(0, 9).await.unwrap();
    assert_eq!(
        batch
            .iter()
            .map(|entry| entry.log_id.index)
            .collect::<Vec<_>>(),
        [0, 1, 2],
        "the overhead of entries does not count"
    );
    // An entry above the limit is sent alone, so that there is always progress.
    log.memory_mut()
        .entries
        .extend((9..11).map(|index| entry(index, 2 * BATCH_BYTES_MAX)));
    let alone = log.limited_get_log_entries(9, 11).await.unwrap();
    assert_eq!(
        alone
            .iter()
            .map(|entry| entry.log_id.index)
            .collect::<Vec<_>>(),
        [9]
    );
    assert_eq!(log.limited_get_log_entries(3, 5).await.unwrap().len(), 2);
}

#[tokio::test]
async fn entries_in_the_journal_survive_a_restart_and_their_loss_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("raft");
    crate::prepare(&dir, false).unwrap();
    let path = dir.join("log.redb");
    let journal = dir.join("log.journal");
    let mut log = open(&path);
    log.blocking_append([entry(0, 9)]).await.unwrap();
    assert!(!journal.exists(), "earlier releases cannot read a journal");

    // The large entries fill the journal once. The truncated ones must not come back.
    log.has_third_level.store(true, Ordering::Relaxed);
    for index in 1..8 {
        log.blocking_append([entry(index, 700 << 10)])
            .await
            .unwrap();
    }
    log.truncate_after(Some(log_id(6))).await.unwrap();
    log.blocking_append([entry(7, 1), entry(8, 1)])
        .await
        .unwrap();
    log.purge(log_id(7)).await.unwrap();
    log.save_committed(Some(log_id(8))).await.unwrap();
    let database = std::fs::read(&path).unwrap();
    log.blocking_append([entry(9, 2)]).await.unwrap();
    assert!(
        std::fs::read(&path).unwrap() == database,
        "an append has changed the database"
    );
    close(log).await;

    let good = std::fs::read(&journal).unwrap();
    let problem = || crate::prepare(&dir, true).unwrap_err();
    std::fs::write(&journal, [&[!good[0]], &good[1..]].concat()).unwrap();
    assert!(
        problem()
            .downcast::<Damage>()
            .unwrap()
            .to_string()
            .contains("log.journal is damaged: sector 0 of")
    );
    std::fs::remove_file(&journal).unwrap();
    assert!(
        problem()
            .downcast::<Damage>()
            .unwrap()
            .to_string()
            .contains("log.journal is missing")
    );
    std::fs::write(&journal, good).unwrap();
    for _ in 0..2 {
        crate::prepare(&dir, true).unwrap();
        let mut log = open(&path);
        assert_eq!(
            log.try_get_log_entries(..).await.unwrap(),
            [entry(8, 1), entry(9, 2)]
        );
        assert_eq!(log.read_committed().await.unwrap(), Some(log_id(8)));
        close(log).await;
    }
}

/// A file whose flushes fail while the flag is set.
#[derive(Debug, Default)]
struct FailingFile(InMemoryBackend, Arc<AtomicBool>);

impl StorageBackend for FailingFile {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read(offset, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        if self.1.load(Ordering::Relaxed) {
            Err(io::ErrorKind::StorageFull.into())
        } else {
            Ok(())
        }
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write(offset, data)
    }
}

#[test]
fn a_log_works_without_a_journal_but_ends_when_its_journal_fails() {
    let results = |failures: [bool; 3]| {
        let file = FailingFile::default();
        let db = Database::builder().create_with_backend(InMemoryBackend::new());
        let fails = file.1.clone();
        let (mut disk, _) =
            Disk::open_with(db.unwrap(), "log".into(), Box::new(file), 64 << 10).unwrap();
        [0, 1, 2].map(|index| {
            fails.store(failures[index], Ordering::Relaxed);
            disk.write(&[&Change::append(&[entry(index as u64, 1)])], None, true)
                .is_ok()
        })
    };
    assert_eq!(results([true, true, true]), [true, true, true]);
    assert_eq!(results([false, true, false]), [true, false, false]);
}

fn id_of(term: u64, index: u64) -> LogId {
    LogId::new(
        openraft::vote::leader_id_std::CommittedLeaderId::new(term),
        index,
    )
}

/// Opens a log with the entries 0 to 9 of term 1.
async fn log_of_ten(dir: &TempDir) -> LogStore<Real> {
    let mut log = open(&dir.path().join("log.redb"));
    let entries = (0..10).map(|index| Entry::new_blank(id_of(1, index)));
    log.blocking_append(entries).await.unwrap();
    log
}

/// Returns the index before an excerpt that begins at `first`, and the indexes of its entries.
fn excerpt_from(log: &LogStore<Real>, first: u64) -> Option<(Option<u64>, Vec<u64>)> {
    let Excerpt { previous, entries } = log.log_view().excerpt(first, 9)?;
    let indexes = entries.iter().map(|entry| entry.log_id.index).collect();
    Some((previous.map(|id| id.index), indexes))
}

#[tokio::test]
async fn purged_entries_can_be_passed_on_for_a_while() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = log_of_ten(&dir).await;
    log.purge(id_of(1, 3)).await.unwrap();
    log.purge(id_of(1, 6)).await.unwrap();
    assert_eq!(log.log_view().first_index(), 0);
    assert_eq!(excerpt_from(&log, 2), Some((Some(1), vec![2, 3, 4, 5, 6])));
    assert_eq!(excerpt_from(&log, 7), Some((Some(6), vec![7, 8, 9])));
    assert_eq!(log.try_get_log_entries(0..7).await.unwrap(), []);

    log.memory_mut().purged_lately.forget_through(3);
    assert_eq!(log.log_view().first_index(), 4);
    assert_eq!(excerpt_from(&log, 3), None);
    assert_eq!(excerpt_from(&log, 4), Some((Some(3), vec![4, 5, 6])));
}

#[tokio::test]
async fn entries_that_a_snapshot_has_replaced_are_not_passed_on() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = log_of_ten(&dir).await;
    log.purge(id_of(1, 3)).await.unwrap();
    log.purge(id_of(2, 8)).await.unwrap();
    assert_eq!(log.log_view().first_index(), 9);
    assert_eq!(excerpt_from(&log, 2), None);
    assert_eq!(excerpt_from(&log, 5), None);
}
