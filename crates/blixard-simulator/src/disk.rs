//! Disks that lose unflushed writes.
//!
//! A process reads its own writes back at once. They are durable when the flush after them has completed, which takes
//! time. A crash of the process alone loses nothing. After a power loss, any subset of the sectors written since the
//! last completed flush remains.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use redb::StorageBackend;

use super::executor::virtual_ns;
use super::rng::SeededRng;

/// Size of a sector, which a disk writes either completely or not at all.
const SECTOR_BYTES: usize = 512;

/// A write that is not yet durable.
enum Change {
    Bytes {
        offset: usize,
        before: Vec<u8>,
        after: Vec<u8>,
    },
    Length {
        before: usize,
        after: usize,
        cut: Vec<u8>,
    },
}

#[derive(Default)]
struct Content {
    bytes: Vec<u8>,
    /// Changes in the order in which they were made. Each group has the virtual time, in nanoseconds, at which its
    /// flush completes, or `None` while no flush was requested.
    unflushed: VecDeque<(Option<u64>, Vec<Change>)>,
}

impl Content {
    fn record(&mut self, change: Change) {
        match self.unflushed.back_mut() {
            Some((None, changes)) => changes.push(change),
            _ => self.unflushed.push_back((None, vec![change])),
        }
    }

    fn set_len(&mut self, after: usize) {
        let before = self.bytes.len();
        let cut = self
            .bytes
            .get(after..)
            .map(<[u8]>::to_vec)
            .unwrap_or_default();
        self.bytes.resize(after, 0);
        self.record(Change::Length { before, after, cut });
    }

    fn drop_flushed(&mut self, now: u64) {
        while self
            .unflushed
            .front()
            .is_some_and(|(flushed, _)| flushed.is_some_and(|at| at <= now))
        {
            self.unflushed.pop_front();
        }
    }

    fn undo(&mut self, changes: &[Change]) {
        for change in changes.iter().rev() {
            match change {
                Change::Bytes { offset, before, .. } => {
                    self.bytes[*offset..offset + before.len()].copy_from_slice(before);
                }
                Change::Length { before, cut, .. } => {
                    self.bytes.resize(*before, 0);
                    let from = before - cut.len();
                    self.bytes[from..].copy_from_slice(cut);
                }
            }
        }
    }

    /// Restores the content that a power loss leaves. Returns true when there were unflushed changes.
    fn after_power_loss(&mut self, now: u64, rng: &SeededRng) -> bool {
        self.drop_flushed(now);
        let unflushed = std::mem::take(&mut self.unflushed);
        unflushed
            .iter()
            .rev()
            .for_each(|(_, changes)| self.undo(changes));
        let Some((_, mut changes)) = unflushed.into_iter().next() else {
            return false;
        };
        // Only the oldest unflushed group can have reached the platter in part: a flush held back the later ones. The
        // order in which the process wrote the changes does not matter to a disk, so it must not influence the random
        // choices.
        changes.sort_by_key(|change| match change {
            Change::Length { .. } => (0, 0),
            Change::Bytes { offset, .. } => (1, *offset),
        });
        let chance = *rng.pick(&[0, 50, 90]).expect("the list has members");
        for change in changes {
            match change {
                Change::Length { after, .. } => {
                    if rng.percent(chance) {
                        self.bytes.resize(after, 0);
                    }
                }
                Change::Bytes { offset, after, .. } => {
                    let mut at = 0;
                    while at < after.len() {
                        let step =
                            (SECTOR_BYTES - (offset + at) % SECTOR_BYTES).min(after.len() - at);
                        let end = offset + at + step;
                        if rng.percent(chance) && end <= self.bytes.len() {
                            self.bytes[offset + at..end].copy_from_slice(&after[at..at + step]);
                        }
                        at += step;
                    }
                }
            }
        }
        true
    }
}

/// A disk with its files.
pub(crate) struct Disk {
    files: Mutex<BTreeMap<String, Arc<Mutex<Content>>>>,
    shared: Arc<Shared>,
}

struct Shared {
    rng: SeededRng,
    /// Makes flushes report success without doing anything: the planted bug `NoFsync`.
    skips_flushes: bool,
    busy_until: Mutex<u64>,
}

impl Disk {
    pub(crate) fn new(seed: u64, skips_flushes: bool) -> Self {
        let shared = Shared {
            rng: SeededRng::new(seed),
            skips_flushes,
            busy_until: Mutex::default(),
        };
        Self {
            files: Mutex::default(),
            shared: Arc::new(shared),
        }
    }

    /// Returns when the last requested flush completes, in virtual nanoseconds.
    pub(crate) fn busy_until(&self) -> u64 {
        *self.shared.busy_until.lock()
    }

    /// Lets no flush complete for this time.
    pub(crate) fn stall(&self, time: std::time::Duration) {
        let mut busy_until = self.shared.busy_until.lock();
        *busy_until = (*busy_until).max(virtual_ns() + u64::try_from(time.as_nanos()).unwrap_or(0));
    }

    /// Opens a file, and creates it when it is missing.
    pub(crate) fn open(&self, name: &str) -> File {
        let content = self
            .files
            .lock()
            .entry(name.to_owned())
            .or_default()
            .clone();
        File {
            content,
            shared: self.shared.clone(),
        }
    }

    /// Ends the process's access to its files: handles that are still open see empty files. With `power_lost`,
    /// unflushed changes are lost; returns true when there were any.
    pub(crate) fn crash(&self, power_lost: bool, rng: &SeededRng) -> bool {
        let now = virtual_ns();
        let mut lost = false;
        for content in self.files.lock().values_mut() {
            let mut found = std::mem::take(&mut *content.lock());
            if power_lost {
                lost |= found.after_power_loss(now, rng);
            }
            // The content moves into a new `Arc`. The handles of the dead process keep the old, empty one.
            *content = Arc::new(Mutex::new(found));
        }
        lost
    }

    /// Deletes all files, as when a host is set up again.
    pub(crate) fn wipe(&self) {
        self.files.lock().clear();
    }
}

/// An open file.
pub(crate) struct File {
    content: Arc<Mutex<Content>>,
    shared: Arc<Shared>,
}

impl std::fmt::Debug for File {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("File")
    }
}

fn index(offset: u64) -> io::Result<usize> {
    usize::try_from(offset).map_err(io::Error::other)
}

impl StorageBackend for File {
    fn len(&self) -> io::Result<u64> {
        Ok(self.content.lock().bytes.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let offset = index(offset)?;
        let content = self.content.lock();
        // The handle of a dead process sees an empty file. Only destructors still read from it.
        let bytes = content
            .bytes
            .get(offset..offset + out.len())
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        out.copy_from_slice(bytes);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let len = index(len)?;
        self.content.lock().set_len(len);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let now = virtual_ns();
        let mut busy_until = self.shared.busy_until.lock();
        let took = if self.shared.rng.percent(3) {
            self.shared.rng.micros(20_000, 150_000)
        } else {
            self.shared.rng.micros(80, 1_500)
        };
        *busy_until = now.max(*busy_until) + u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        let mut content = self.content.lock();
        content.drop_flushed(now);
        if let Some((flushed @ None, _)) = content.unflushed.back_mut()
            && !self.shared.skips_flushes
        {
            *flushed = Some(*busy_until);
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let offset = index(offset)?;
        let mut content = self.content.lock();
        let end = offset + data.len();
        if end > content.bytes.len() {
            content.set_len(end);
        }
        let before = content.bytes[offset..end].to_vec();
        content.bytes[offset..end].copy_from_slice(data);
        content.record(Change::Bytes {
            offset,
            before,
            after: data.to_vec(),
        });
        Ok(())
    }
}
