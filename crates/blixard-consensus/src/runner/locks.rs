//! Locks for the work on disks. A lock exists only while a step holds it or waits for it.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use blixard_core::{DiskId, VmId};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::OwnedMutexGuard;

/// Subject of a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskLock {
    /// The folders of a disk and of its replica.
    Folders(DiskId),
    /// The disks of a VM, for work that a user waits for.
    Job(VmId),
    /// The disks of a VM, for a backup. A backup may hang in a call to its target, so other work interrupts it, but
    /// does not wait.
    BackgroundJob(VmId),
}

/// Locks that are held until this is dropped.
#[derive(Debug)]
pub struct HeldLocks(
    #[expect(dead_code, reason = "its drop frees the locks")] Vec<OwnedMutexGuard<()>>,
);

type Lock = tokio::sync::Mutex<()>;

/// All locks of one node.
#[derive(Debug, Default)]
pub struct DiskLocks(Mutex<BTreeMap<DiskLock, Weak<Lock>>>);

impl DiskLocks {
    fn table(&self) -> MutexGuard<'_, BTreeMap<DiskLock, Weak<Lock>>> {
        self.0.lock()
    }

    /// Waits for some locks.
    pub async fn take(&self, subjects: impl IntoIterator<Item = DiskLock>) -> HeldLocks {
        // All steps take their locks in one order, so that no two wait for each other.
        let mut sorted = Vec::from_iter(subjects);
        sorted.sort();
        sorted.dedup();

        let mut guards = Vec::new();
        for subject in sorted {
            guards.push(self.lock_of(subject).lock_owned().await);
        }
        HeldLocks(guards)
    }

    /// Returns true while a step holds a lock or waits for it.
    pub fn is_wanted(&self, subject: DiskLock) -> bool {
        let table = self.table();
        table
            .get(&subject)
            .is_some_and(|lock| lock.strong_count() > 0)
    }

    fn lock_of(&self, subject: DiskLock) -> Arc<Lock> {
        let mut table = self.table();
        table.retain(|_, lock| lock.strong_count() > 0);
        let lock = table.get(&subject).and_then(Weak::upgrade);
        let lock = lock.unwrap_or_default();
        table.insert(subject, Arc::downgrade(&lock));
        lock
    }
}
