//! The disk of a VM with an RPO of zero, and the guest that appends records to it.

use blixard_core::stream::{Connection, DiskChange, IoResult, Log};

use crate::rng::SeededRng;

/// Name of the one disk of a guest, and the connection that has its log.
pub(crate) const DISK: &str = "disk";
const CONNECTION: Connection = 0;

/// Content of a disk or replica. Each record names the guest that has written it, and zero is a gap.
#[derive(Debug, Clone, Default)]
pub(crate) struct Records {
    values: Vec<u64>,
    /// Number of records that outlast a power loss.
    flushed: usize,
}

impl Records {
    pub(crate) fn write(&mut self, offset: u64, content: &[u8]) {
        let index = offset as usize;
        if self.values.len() <= index {
            self.values.resize(index + 1, 0);
        }
        self.values[index] = u64::from_be_bytes(content.try_into().expect("a whole record"));
    }

    pub(crate) fn flush(&mut self) {
        self.flushed = self.values.len();
    }

    pub(crate) fn lose_power(&mut self) {
        self.values.truncate(self.flushed);
    }

    pub(crate) fn durable(&self) -> &[u64] {
        &self.values[..self.flushed]
    }
}

/// Progress of a guest.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The guest rests until this true time.
    Resting(u64),
    /// A flush has no answer yet.
    Flushing,
    /// The guard has refused the flush, and the hypervisor repeats it when the guest resumes.
    Refused,
    Flushed,
}

/// A guest's writes, with the product's log of its guard.
pub(crate) struct Writer {
    /// The request of a flush is `true`.
    pub(crate) log: Log<bool>,
    stage: Stage,
}

impl Writer {
    pub(crate) fn new() -> Self {
        let mut log = Log::default();
        log.add_disk(CONNECTION, DISK.to_owned());
        // A database trusts all that it finds at its start, even before it writes.
        Self {
            log,
            stage: Stage::Refused,
        }
    }

    /// Passes the answers of the guard to the hypervisor, which also takes them while the guest is paused.
    pub(crate) fn take_answers(&mut self) {
        for (is_flush, result) in self.log.take_answers() {
            match result {
                _ if !is_flush => {}
                IoResult::Done => self.stage = Stage::Flushed,
                IoResult::Refused => self.stage = Stage::Refused,
            }
        }
    }

    /// Executes one step of the guest with this number. Returns true if the guest has seen a flush end.
    pub(crate) fn step(
        &mut self,
        guest: usize,
        disk: &mut Records,
        now_ms: u64,
        rng: &SeededRng,
    ) -> bool {
        match self.stage {
            Stage::Resting(until_ms) if now_ms >= until_ms => {
                let offset = disk.values.len() as u64;
                let content = &(guest as u64 + 1).to_be_bytes();
                disk.write(offset, content);
                let write = DiskChange::Write { offset, content };
                self.log.add(CONNECTION, write, false);
                if rng.percent(50) {
                    self.flush(disk);
                }
            }
            Stage::Refused => self.flush(disk),
            Stage::Flushed => {
                self.stage = Stage::Resting(now_ms + rng.between(0, 150));
                return true;
            }
            Stage::Resting(_) | Stage::Flushing => {}
        }
        false
    }

    fn flush(&mut self, disk: &mut Records) {
        disk.flush();
        self.log.add(CONNECTION, DiskChange::Flush, true);
        self.stage = Stage::Flushing;
    }
}
