//! The pace of long work on a target: it waits through outages, and keeps to rate limits.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::Progress;

/// Most bytes that are requested from the rate limiter at once. The work can be interrupted between two such requests.
const STEP_BYTES: u64 = 64 << 10;

/// Direction of a transfer, as this host sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// To the target.
    Up,
    /// From the target.
    Down,
}

/// Blocks until some bytes may be transferred.
type RateLimit = dyn Fn(Direction, u64) + Send + Sync;

/// Progress and rate limit of long work, such as a backup. Requests of such work are retried for minutes while a server
/// has a temporary failure.
#[derive(Clone)]
pub struct Pacing {
    progress: Progress,
    rate_limit: Option<Arc<RateLimit>>,
    /// Held by the object that waits for the rate limit. If all objects waited together, they would all leave at once.
    turn: Arc<Mutex<()>>,
}

impl Pacing {
    /// Describes work without a rate limit. The progress shows each wait, and can end it.
    pub fn new(progress: &Progress) -> Self {
        Self {
            progress: progress.clone(),
            rate_limit: None,
            turn: Arc::default(),
        }
    }

    /// Adds a function that blocks until some bytes may be transferred.
    pub fn with_rate_limit(self, wait: impl Fn(Direction, u64) + Send + Sync + 'static) -> Self {
        Self {
            rate_limit: Some(Arc::new(wait)),
            ..self
        }
    }

    pub(crate) fn progress(&self) -> &Progress {
        &self.progress
    }

    pub(crate) fn admit(&self, direction: Direction, mut bytes: u64) -> io::Result<()> {
        let Some(wait) = &self.rate_limit else {
            return Ok(());
        };
        let _turn = self.turn.lock();
        while bytes > STEP_BYTES {
            wait(direction, STEP_BYTES);
            bytes -= STEP_BYTES;
            // Advancing by 0 only checks whether the work has to end.
            self.progress.advance(0)?;
        }
        wait(direction, bytes);
        Ok(())
    }
}
