//! Progress of long work, and the means to interrupt it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use blixard_disks::{CHUNK_BYTES, Piece};
use parking_lot::{Mutex, MutexGuard};

/// Interval at which a wait checks whether the work has to end.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// Counts the bytes of some work. Clones share their state.
#[derive(Clone)]
pub struct Progress(Arc<Inner>);

struct Inner {
    bytes_done: AtomicU64,
    bytes_total: AtomicU64,
    /// Reason for the last wait, and the end of that wait.
    delay: Mutex<Option<(String, Instant)>>,
    check: Box<dyn Fn() -> io::Result<()> + Send + Sync>,
}

impl Progress {
    /// Creates the counter. The work calls `check` after each chunk and while it waits, and ends at its first error.
    pub fn new(check: impl Fn() -> io::Result<()> + Send + Sync + 'static) -> Self {
        Self(Arc::new(Inner {
            bytes_done: AtomicU64::new(0),
            bytes_total: AtomicU64::new(0),
            delay: Mutex::default(),
            check: Box::new(check),
        }))
    }

    /// Returns the bytes that are done, and all that are known to be needed.
    pub fn bytes(&self) -> (u64, u64) {
        (
            self.0.bytes_done.load(Ordering::Relaxed),
            self.0.bytes_total.load(Ordering::Relaxed),
        )
    }

    /// Returns the reason why the work waits, if it does.
    pub fn delay(&self) -> Option<String> {
        let (reason, end) = self.last_delay().clone()?;
        (Instant::now() < end).then_some(reason)
    }

    fn last_delay(&self) -> MutexGuard<'_, Option<(String, Instant)>> {
        self.0.delay.lock()
    }

    /// Sleeps for `time`, while `delay` reports `reason`. Fails early if the work has to end.
    pub(crate) fn wait(&self, time: Duration, reason: &str) -> io::Result<()> {
        let end = Instant::now() + time;
        *self.last_delay() = Some((reason.to_owned(), end));
        while let Some(rest) = end.checked_duration_since(Instant::now()) {
            self.advance(0)?;
            std::thread::sleep(rest.min(CHECK_EVERY));
        }
        Ok(())
    }

    /// Adds work to do.
    pub fn expect(&self, bytes: u64) {
        self.0.bytes_total.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Adds work that is done, and calls `check`. Callers pass 0 to only check whether the work has to end.
    ///
    /// # Errors
    /// When the work has to end.
    pub fn advance(&self, bytes: u64) -> io::Result<()> {
        self.0.bytes_done.fetch_add(bytes, Ordering::Relaxed);
        (self.0.check)()
    }

    /// Counts a piece of a point like [`Self::advance`].
    ///
    /// # Errors
    /// When the work has to end.
    pub fn count(&self, piece: &Piece) -> io::Result<()> {
        if let Piece::Disk { chunks, .. } = piece {
            self.expect(chunks.saturating_mul(CHUNK_BYTES));
        }
        self.advance(match piece {
            Piece::Data(..) | Piece::Zeros(_) => CHUNK_BYTES,
            Piece::Part(_, content) => content.len() as u64,
            _ => 0,
        })
    }
}
