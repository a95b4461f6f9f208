//! Thread that writes log lines to disk, so that no task of the node waits for the disk when it logs.

use std::collections::BTreeMap;

use blixard_api::{LogLevel, LogLine};
use blixard_runtime::clock;
use blixard_runtime::secret::without_tickets;
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::watch;

use super::segments::Appender;

/// Most lines that wait for the disk. Further lines are counted and dropped.
const WAITING_MAX: usize = 8192;
/// Longest text of a line, with the names and values of its fields. JSON may make it six times as long.
pub(super) const TEXT_BYTES_MAX: usize = 8 << 10;

/// Lines that wait for the writer.
#[derive(Debug, Default)]
pub(super) struct Queue {
    waiting: Mutex<Waiting>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Waiting {
    lines: Vec<LogLine>,
    dropped: u64,
    is_closed: bool,
}

impl Queue {
    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock()
    }

    /// Adds a line. The writer gives it its number.
    pub(super) fn push(&self, line: LogLine) {
        let mut waiting = self.waiting();
        // Guests get half of the slots, so that they cannot displace lines of the node.
        let slots = if line.guest.is_some() {
            WAITING_MAX / 2
        } else {
            WAITING_MAX
        };
        if waiting.lines.len() < slots && !waiting.is_closed {
            waiting.lines.push(line);
        } else {
            waiting.dropped += 1;
        }
        self.changed.notify_one();
    }

    /// Makes the writer end after the lines that wait.
    pub(super) fn close(&self) {
        self.waiting().is_closed = true;
        self.changed.notify_one();
    }

    /// Waits for lines. Returns them and the number of dropped ones, or `None` when the queue is closed and empty.
    fn take(&self) -> Option<(Vec<LogLine>, u64)> {
        let mut waiting = self.waiting();
        while waiting.lines.is_empty() {
            if waiting.is_closed {
                return None;
            }
            self.changed.wait(&mut waiting);
        }
        let lines = std::mem::take(&mut waiting.lines);
        Some((lines, std::mem::take(&mut waiting.dropped)))
    }
}

/// Writer of both logs. It must not log: each line would cause the next.
pub(super) struct Writer {
    pub(super) node: Appender,
    pub(super) guests: Appender,
    /// Number of the newest line that readers may see.
    pub(super) newest: watch::Sender<u64>,
}

impl Writer {
    /// Writes lines until the queue is closed.
    pub(super) fn run(mut self, queue: &Queue) {
        let mut number = *self.newest.borrow();
        let mut lost = 0;
        while let Some((lines, dropped)) = queue.take() {
            for line in lines {
                if !self.write(line, &mut number) {
                    lost += 1;
                }
            }
            lost += dropped;
            if lost > 0 && self.write(loss(lost), &mut number) {
                lost = 0;
            }
            self.newest.send_replace(number);
        }
    }

    /// Writes a line with the next number. Returns false if the disk did not take it.
    fn write(&mut self, line: LogLine, number: &mut u64) -> bool {
        // No number is below its line's time in microseconds. So a search by time can skip the lower numbers, and the
        // numbers of lines that a power failure has lost are not used again.
        *number = number.saturating_add(1).max(line.at.0.saturating_mul(1000));
        let line = LogLine {
            number: *number,
            ..storable(line)
        };
        let Ok(mut json) = serde_json::to_vec(&line) else {
            return false;
        };
        json.push(b'\n');
        let log = if line.guest.is_some() {
            &mut self.guests
        } else {
            &mut self.node
        };
        log.append(line.number, &json).is_ok()
    }
}

fn loss(lines: u64) -> LogLine {
    let message = "log lines were not stored, because the disk was full or too slow".to_owned();
    let fields = BTreeMap::from([("lines".to_owned(), lines.to_string())]);
    LogLine {
        number: 0,
        at: clock::now(),
        level: LogLevel::Warn,
        guest: None,
        message,
        fields,
    }
}

/// Returns a line without tickets, and cut to the limit.
fn storable(mut line: LogLine) -> LogLine {
    let mut left = TEXT_BYTES_MAX;
    for text in std::iter::once(&mut line.message).chain(line.fields.values_mut()) {
        *text = without_tickets(text);
        if text.len() > left {
            text.truncate(text.floor_char_boundary(left));
            text.push_str("...");
        }
        left = left.saturating_sub(text.len());
    }
    line
}
