//! The rate at which a leader sends entries to its learners.
//!
//! A packet to each learner for each write would take all of the leader's time. It would delay the heartbeats to the
//! voters, and end the leadership. So the learners take turns, and each gets the entries that have gathered meanwhile.
//! Up to 64 members, a single write is not delayed.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use openraft::raft::AppendEntriesRequest;
use tokio::sync::{Mutex, MutexGuard, OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use crate::blocks::Blocks;
use crate::environment::{Environment, Group};
use crate::wire::put_frame;

/// Time that each send uses up. This allows 2,000 sends a second to all learners together.
const SEND_COST: Duration = Duration::from_micros(500);
/// Rate for all learners together.
const BYTES_PER_S: f64 = (64 << 20) as f64;
/// Time that may be used up in advance: enough to send an entry and its commit to 64 learners at once.
const CREDIT: Duration = Duration::from_millis(64);
/// Most learners of a large group whose answer is awaited. With more, their packets fill the leader's socket, and
/// those of voters and clients wait for a second.
pub(super) const AWAITED_MAX: usize = 32;
/// Time after which a learner no longer counts as awaited. It may be far away, or gone.
const AWAITED_FOR: Duration = Duration::from_millis(100);
/// `AWAITED_FOR` grows by a second for each this many bytes of a send.
const AWAITED_BYTES_PER_S: f64 = (256 << 10) as f64;
/// Most learners of a large group that get a snapshot at a time. Each takes megabytes of buffers.
const SNAPSHOTS_MAX: usize = 8;

/// Returns the longest time for which the answer to a send of this size counts as awaited.
pub(super) fn awaited_for(bytes: usize) -> Duration {
    AWAITED_FOR + Duration::from_secs_f64(bytes as f64 / AWAITED_BYTES_PER_S)
}

/// The sends of one node to all learners. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct Learners {
    awaited: Arc<Semaphore>,
    snapshots: Arc<Semaphore>,
    sends: Arc<Mutex<Sends>>,
    may_compress: Arc<AtomicBool>,
}

#[derive(Debug, Default)]
struct Sends {
    /// Time until which the rate is used up.
    busy_until: Option<Instant>,
    blocks: Blocks,
}

/// The right to prepare one send. Other learners wait meanwhile, so its holder must not wait for the network.
pub(super) struct Turn<'a> {
    sends: MutexGuard<'a, Sends>,
    may_compress: bool,
}

impl Learners {
    /// `may_compress` has to be true only when all members can read compressed entries.
    pub(crate) fn new(may_compress: Arc<AtomicBool>) -> Self {
        Self {
            awaited: Arc::new(Semaphore::new(AWAITED_MAX)),
            snapshots: Arc::new(Semaphore::new(SNAPSHOTS_MAX)),
            sends: Arc::default(),
            may_compress,
        }
    }

    /// Waits until fewer than `AWAITED_MAX` answers are outstanding. The permit counts as one until it is dropped.
    pub(super) async fn await_answer(&self) -> SemaphorePermit<'_> {
        self.awaited
            .acquire()
            .await
            .expect("the semaphore is never closed")
    }

    /// Waits until one more snapshot may be sent.
    pub(super) async fn begin_snapshot(&self) -> OwnedSemaphorePermit {
        self.snapshots
            .clone()
            .acquire_owned()
            .await
            .expect("the semaphore is never closed")
    }

    /// Waits for the turns of earlier callers, and for the rate.
    pub(super) async fn turn<E: Environment>(&self) -> Turn<'_> {
        let sends = self.sends.lock().await;
        let wait = sends.wait(E::now());
        if !wait.is_zero() {
            E::sleep(wait).await;
        }
        Turn {
            sends,
            may_compress: self.may_compress.load(Ordering::Relaxed),
        }
    }
}

impl Sends {
    fn wait(&self, now: Instant) -> Duration {
        match self.busy_until {
            Some(until) => until.saturating_duration_since(now + CREDIT),
            None => Duration::ZERO,
        }
    }
}

impl Turn<'_> {
    /// Appends the frame of a request to a buffer.
    pub(super) fn put<E: Environment>(
        &mut self,
        buffer: &mut BytesMut,
        request: AppendEntriesRequest<Group<E>>,
    ) -> io::Result<()> {
        if self.may_compress {
            self.sends.blocks.put(buffer, request)
        } else {
            put_frame(buffer, &request)
        }
    }

    /// Counts a send of this many bytes.
    pub(super) fn end(mut self, bytes: usize, now: Instant) {
        let begin = self.sends.busy_until.map_or(now, |until| until.max(now));
        self.sends.busy_until =
            Some(begin + SEND_COST + Duration::from_secs_f64(bytes as f64 / BYTES_PER_S));
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn all_learners_share_one_rate_of_sends_and_of_bytes() {
        let learners = Learners::new(Arc::default());
        let now = Instant::now();
        let ms = Duration::from_millis(1);
        let wait_after = |sends, bytes, at| {
            for _ in 0..sends {
                Turn {
                    sends: learners.sends.try_lock().unwrap(),
                    may_compress: false,
                }
                .end(bytes, at);
            }
            learners.sends.try_lock().unwrap().wait(at)
        };
        assert_eq!(wait_after(128, 0, now), Duration::ZERO);
        assert_eq!(wait_after(2000, 0, now), 1000 * ms);
        assert_eq!(
            wait_after(2, 32 << 20, now + 9000 * ms),
            937 * ms,
            "time without sends is saved up"
        );
    }
}
