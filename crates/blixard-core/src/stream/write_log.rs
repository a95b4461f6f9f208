//! Numbers the writes of all disks in one sequence, and decides when QEMU gets its answers.
//!
//! ```text
//!        open               Order::Hold               the node disconnects
//!  off --------> copying ---------------> holding -------------------------> holding, without a receiver
//!   ^               | the node disconnects   | release                          | release
//!   +---------------+------------------------+----------------------------------+
//! ```
//!
//! A log never stops holding by itself. Every prefix of a stream is one instant of all disks, because the guest learns
//! of the end of a write only after that write has got its position.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::message::{Entry, EntryKind, HEADER_BYTES, Order, WRITE_BYTES_MAX};
use crate::StreamId;

/// Bytes that wait for the node before further writes wait too.
const UNSENT_BYTES_MAX: usize = 32 << 20;
/// Memory that a short entry takes beside its bytes.
const ENTRY_OVERHEAD_BYTES: usize = 64;

/// Number of one of QEMU's connections. Each has the log of one disk.
pub type Connection = u64;

/// State of the write log of a guard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteLogStatus {
    /// True if QEMU passes the writes of a disk to the guard.
    pub is_logging: bool,
    /// The stream that is open, or that has ended and still holds flushes.
    pub stream: Option<StreamId>,
}

/// Change of a disk that QEMU has made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskChange<'a> {
    /// A write.
    Write {
        /// Its first byte.
        offset: u64,
        /// Its content.
        content: &'a [u8],
    },
    /// A range that reads as zeros from now on.
    Zeros {
        /// Its first byte.
        offset: u64,
        /// Its length.
        length: u32,
    },
    /// A flush.
    Flush,
}

/// Result of one of QEMU's requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IoResult {
    /// The request is complete.
    Done,
    /// QEMU has to pause the guest, and to repeat the request later.
    Refused,
}

/// Condition for the answer to a request.
enum Wait {
    /// The node has taken enough of the unsent entries.
    Room,
    /// The replica has confirmed this position.
    Confirmation(u64),
}

struct Stream {
    id: StreamId,
    /// Connections in the order of the disks of the stream.
    disks: Vec<Connection>,
    is_holding: bool,
    is_connected: bool,
    position: u64,
    confirmed: u64,
    unsent: VecDeque<Vec<u8>>,
    unsent_bytes: usize,
}

/// State of the logs of all disks. `R` identifies a request of QEMU.
pub struct Log<R> {
    disks: BTreeMap<Connection, String>,
    stream: Option<Stream>,
    waiting: Vec<(R, Wait)>,
    /// True while the guard pauses the guest for its lease. QEMU cannot pause while one of its requests waits.
    is_refusing: bool,
}

impl Stream {
    fn append(&mut self, entry: Entry, content: &[u8]) {
        // An entry without a receiver still takes a position, so that no later flush is answered.
        self.position += 1;
        if self.is_connected {
            self.unsent_bytes += HEADER_BYTES + content.len() + ENTRY_OVERHEAD_BYTES;
            self.unsent.push_back([&entry.encode(), content].concat());
        }
    }

    fn append_change(&mut self, disk: u8, change: DiskChange<'_>) {
        match change {
            DiskChange::Write { offset, content } => {
                let offsets = (offset..).step_by(WRITE_BYTES_MAX);
                for (part, offset) in content.chunks(WRITE_BYTES_MAX).zip(offsets) {
                    let entry = Entry {
                        kind: EntryKind::Write,
                        disk,
                        length: part.len() as u32,
                        offset,
                    };
                    self.append(entry, part);
                }
            }
            DiskChange::Zeros { offset, length } => {
                let entry = Entry {
                    kind: EntryKind::Zeros,
                    disk,
                    length,
                    offset,
                };
                self.append(entry, &[]);
            }
            DiskChange::Flush => {}
        }
    }

    fn allows(&self, wait: &Wait) -> bool {
        match wait {
            Wait::Room => self.unsent_bytes <= UNSENT_BYTES_MAX,
            Wait::Confirmation(position) => self.confirmed >= *position,
        }
    }
}

impl<R> Default for Log<R> {
    fn default() -> Self {
        Self {
            disks: BTreeMap::new(),
            stream: None,
            waiting: Vec::new(),
            is_refusing: false,
        }
    }
}

impl<R> Log<R> {
    /// Returns the status.
    pub fn status(&self) -> WriteLogStatus {
        WriteLogStatus {
            is_logging: !self.disks.is_empty(),
            stream: self.stream.as_ref().map(|stream| stream.id),
        }
    }

    /// Records that QEMU sends the log of a disk on a connection.
    pub fn add_disk(&mut self, connection: Connection, disk: String) {
        self.disks.insert(connection, disk);
    }

    /// Records the end of such a connection.
    pub fn remove_disk(&mut self, connection: Connection) {
        self.disks.remove(&connection);
    }

    /// Begins a stream of the writes to these disks.
    ///
    /// # Errors
    /// When there is another stream, or a disk has no log.
    pub fn open(&mut self, id: StreamId, disks: &[String]) -> Result<(), String> {
        if self.stream.is_some() {
            return Err("the guard still has another stream".to_owned());
        }
        let mut connections = Vec::new();
        for disk in disks {
            let found = self.disks.iter().rfind(|(_, logged)| *logged == disk);
            let (connection, _) = found.ok_or("QEMU does not log the writes to each disk")?;
            connections.push(*connection);
        }
        self.stream = Some(Stream {
            id,
            disks: connections,
            is_holding: false,
            is_connected: true,
            position: 0,
            confirmed: 0,
            unsent: VecDeque::new(),
            unsent_bytes: 0,
        });
        Ok(())
    }

    /// Ends a stream, also one that holds flushes.
    pub fn release(&mut self, id: StreamId) {
        self.stream.take_if(|stream| stream.id == id);
    }

    /// Records that the node receives no more entries of a stream.
    pub fn disconnect(&mut self, id: StreamId) {
        let Some(stream) = self.connected(id) else {
            return;
        };
        stream.is_connected = false;
        stream.unsent = VecDeque::new();
        stream.unsent_bytes = 0;
        self.stream.take_if(|stream| !stream.is_holding);
    }

    fn connected(&mut self, id: StreamId) -> Option<&mut Stream> {
        let stream = self.stream.as_mut()?;
        if stream.id != id || !stream.is_connected {
            return None;
        }
        Some(stream)
    }

    /// Returns true while the node receives the entries of a stream.
    pub fn is_connected(&mut self, id: StreamId) -> bool {
        self.connected(id).is_some()
    }

    /// Carries out an order of the node. An order for another stream has no effect.
    pub fn obey(&mut self, id: StreamId, order: Order) {
        let Some(stream) = self.connected(id) else {
            return;
        };
        match order {
            Order::Confirm(position) => stream.confirmed = position.min(stream.position),
            Order::Mark => stream.append(Entry::marker(0), &[]),
            Order::Hold => {
                stream.is_holding = true;
                stream.append(Entry::marker(0), &[]);
            }
        }
    }

    /// Takes the oldest entry of a stream that the node has not got.
    pub fn take_unsent(&mut self, id: StreamId) -> Option<Vec<u8>> {
        let stream = self.connected(id)?;
        let entry = stream.unsent.pop_front()?;
        stream.unsent_bytes -= entry.len() + ENTRY_OVERHEAD_BYTES;
        Some(entry)
    }

    /// Adds a change that QEMU has made. [`Self::take_answers`] returns its request once QEMU may go on.
    pub fn add(&mut self, connection: Connection, change: DiskChange<'_>, request: R) {
        let mut wait = Wait::Room;
        if let Some(stream) = &mut self.stream {
            let index = stream.disks.iter().position(|own| *own == connection);
            if change == DiskChange::Flush && stream.is_holding {
                wait = Wait::Confirmation(stream.position);
            }
            match index {
                Some(index) => stream.append_change(index as u8, change),
                // The stream lacks this disk, so it cannot describe the guest any longer.
                None => {
                    stream.position += 1;
                    let id = stream.id;
                    self.disconnect(id);
                }
            }
        }
        self.waiting.push((request, wait));
    }

    /// Returns the number of requests without an answer.
    pub fn waiting_count(&self) -> usize {
        self.waiting.len()
    }

    /// Begins or ends the refusal of all requests that would wait.
    pub fn set_refusing(&mut self, is_refusing: bool) {
        self.is_refusing = is_refusing;
    }

    /// Returns true if QEMU may have paused the guest because of a refusal.
    pub fn may_have_refused(&self) -> bool {
        self.is_refusing && !self.disks.is_empty()
    }

    /// Returns the requests that need not wait any longer. Call this after each change of the log.
    pub fn take_answers(&mut self) -> Vec<(R, IoResult)> {
        let mut answers = Vec::new();
        for (request, wait) in std::mem::take(&mut self.waiting) {
            let stream = self.stream.as_ref();
            if stream.is_none_or(|stream| stream.allows(&wait)) {
                answers.push((request, IoResult::Done));
            } else if self.is_refusing {
                answers.push((request, IoResult::Refused));
            } else {
                self.waiting.push((request, wait));
            }
        }
        answers
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::IoResult::{Done, Refused};
    use super::*;

    const ID: StreamId = StreamId([1; 8]);
    const WRITE: DiskChange<'_> = DiskChange::Write {
        offset: 512,
        content: &[7; 512],
    };

    /// Returns a log with two disks, whose stream holds flushes and has been confirmed up to its position 1.
    fn holding() -> Log<&'static str> {
        let mut log = Log::default();
        log.add_disk(5, "volume".to_owned());
        log.add_disk(6, "own".to_owned());
        log.open(ID, &["own".to_owned(), "volume".to_owned()])
            .unwrap();
        log.obey(ID, Order::Hold);
        assert_eq!(log.take_unsent(ID).unwrap(), Entry::marker(0).encode());
        log.obey(ID, Order::Confirm(1));
        log
    }

    #[test]
    fn a_flush_waits_for_the_earlier_writes_of_all_disks() {
        let mut log = holding();
        log.add(6, DiskChange::Flush, "flush without writes");
        log.add(5, WRITE, "write");
        log.add(6, DiskChange::Flush, "flush");
        log.add(6, WRITE, "later write");
        let expected = ["flush without writes", "write", "later write"].map(|name| (name, Done));
        assert_eq!(log.take_answers(), expected);
        assert_eq!(log.take_unsent(ID).unwrap()[1], 1, "the second disk");

        log.obey(ID, Order::Confirm(2));
        assert_eq!(log.take_answers(), [("flush", Done)]);
    }

    #[test]
    fn only_the_release_of_its_stream_ends_a_hold() {
        let mut log = holding();
        log.disconnect(ID);
        log.add(6, WRITE, "write");
        log.add(6, DiskChange::Flush, "flush");
        log.obey(ID, Order::Confirm(9));
        log.release(StreamId([2; 8]));
        assert_eq!(log.take_answers(), [("write", Done)]);
        assert!(log.open(StreamId([2; 8]), &[]).is_err());

        log.release(ID);
        assert_eq!(log.take_answers(), [("flush", Done)]);
        assert_eq!(log.status().stream, None);
    }

    #[test]
    fn a_pause_refuses_a_flush_and_its_repetition_waits_again() {
        let mut log = holding();
        log.add(6, WRITE, "write");
        log.add(6, DiskChange::Flush, "flush");
        log.set_refusing(true);
        assert_eq!(log.take_answers(), [("write", Done), ("flush", Refused)]);

        log.set_refusing(false);
        log.add(6, DiskChange::Flush, "again");
        assert_eq!(log.take_answers(), []);
    }

    #[test]
    fn a_write_to_a_disk_outside_the_stream_is_never_confirmed() {
        let mut log = holding();
        log.add_disk(7, "later".to_owned());
        log.add(7, WRITE, "write");
        log.obey(ID, Order::Confirm(2));
        log.add(7, DiskChange::Flush, "flush");
        assert_eq!(log.take_answers(), [("write", Done)]);
        assert!(!log.is_connected(ID));
    }

    #[test]
    fn writes_wait_for_a_node_that_takes_nothing_until_it_disconnects() {
        let mut log = Log::default();
        log.add_disk(1, "own".to_owned());
        log.open(ID, &["own".to_owned()]).unwrap();
        let content = vec![1; 1 << 20];
        let mut answered_mib = 0;
        while log.waiting_count() == 0 {
            let content = &content;
            log.add(1, DiskChange::Write { offset: 0, content }, ());
            answered_mib += log.take_answers().len();
            assert!(answered_mib < 100, "the log grows without a limit");
        }
        assert_eq!(answered_mib, 31);

        log.disconnect(ID);
        assert_eq!(log.take_answers(), [((), Done)]);
        assert_eq!(log.status().stream, None);
    }
}
