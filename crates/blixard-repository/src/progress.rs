//! Progress of long work, and the means to interrupt it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use blixard_hypervisor::{CHUNK_BYTES, Piece};

/// Counts the bytes of some work. Clones share their state.
#[derive(Clone)]
pub struct Progress(Arc<Inner>);

struct Inner {
    bytes_done: AtomicU64,
    bytes_total: AtomicU64,
    check: Box<dyn Fn() -> io::Result<()> + Send + Sync>,
}

impl Progress {
    /// Creates the counter. The work calls `check` after each chunk and while it waits, and ends at its first error.
    pub fn new(check: impl Fn() -> io::Result<()> + Send + Sync + 'static) -> Self {
        Self(Arc::new(Inner {
            bytes_done: AtomicU64::new(0),
            bytes_total: AtomicU64::new(0),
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

    /// Adds work to do.
    pub fn expect(&self, bytes: u64) {
        self.0.bytes_total.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Adds work that is done.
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
