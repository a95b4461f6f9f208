//! Rate limits for image content that is sent and received, for the node as a whole and for each peer. They can be
//! changed at any time.
//!
//! A sender asks for permission before each piece of about 16 KiB. A receiver asks before each request, and makes its
//! requests as short as the limit requires. Content that was requested is always read as it arrives, because an unread
//! stream endangers its whole connection. `fair_queue.rs` decides which peer is next, `token_bucket.rs` decides when.
//! The content of images and of replicas is limited.

mod fair_queue;
mod token_bucket;

use std::sync::Arc;
use std::time::Instant;

use blixard_core::EndpointId;
use blixard_runtime::tasks;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};

use fair_queue::FairQueue;

use blixard_runtime::metrics::PeerBytes;

/// Requests per second under a limit: a request asks for the bytes that the limit allows in this fraction of a second.
/// That is short enough that requests under way hardly matter when the limit changes, and long enough that round trips
/// hardly matter either.
const REQUESTS_PER_S: u64 = 16;
/// Length of the shortest request: four groups of 16 KiB, the unit of verification.
const REQUEST_BYTES_MIN: u64 = 64 << 10;
/// The length of a request is rounded down to a multiple of this: whole groups, the unit of verification.
const REQUEST_STEP_BYTES: u64 = 16 << 10;

/// Direction in which content is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    /// From this node to a peer.
    Up,
    /// From a peer to this node.
    Down,
}

/// Limits in bytes per second; `None` for no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Rates {
    /// Limit for sent content.
    pub up_bytes_per_s: Option<u64>,
    /// Limit for received content.
    pub down_bytes_per_s: Option<u64>,
}

/// Rate limits of one node, and counters of the bytes that were moved. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Limits {
    up: Arc<DirectionLimiter>,
    down: Arc<DirectionLimiter>,
    _drivers: Arc<[Driver; 2]>,
}

/// State of one direction.
#[derive(Debug, Default)]
struct DirectionLimiter {
    queue: Mutex<FairQueue<oneshot::Sender<()>>>,
    /// Wakes the driver.
    wake: Notify,
    moved_bytes: Arc<PeerBytes>,
}

/// Task that admits waiting requests. It ends when the last clone of the limits is dropped.
#[derive(Debug)]
struct Driver(tokio::task::AbortHandle);

impl Drop for Driver {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl DirectionLimiter {
    fn queue(&self) -> MutexGuard<'_, FairQueue<oneshot::Sender<()>>> {
        self.queue.lock()
    }

    /// Admits all requests that may go now. Returns the time at which the next one may go, if any are left.
    fn admit_ready(&self, queue: &mut FairQueue<oneshot::Sender<()>>) -> Option<Instant> {
        let now = Instant::now();
        while let Some((peer, bytes, waiter)) = queue.admit_next(now) {
            if waiter.send(()).is_err() {
                queue.refund(peer, bytes);
            }
        }
        queue.next_at()
    }

    /// Admits the waiting requests, each at its time. Never returns.
    async fn drive(self: Arc<Self>) {
        loop {
            let next_at = {
                let mut queue = self.queue();
                self.admit_ready(&mut queue)
            };
            let due = async {
                match next_at {
                    Some(at) => tokio::time::sleep_until(at.into()).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = self.wake.notified() => {}
                () = due => {}
            }
        }
    }

    async fn admit(&self, peer: EndpointId, bytes: u64) {
        let (waiter, mut granted) = oneshot::channel();
        {
            let mut queue = self.queue();
            if queue.rate(peer).is_none() {
                return;
            }
            queue.enqueue(peer, bytes, waiter);
            // Usually the request may go at once, without the driver.
            self.admit_ready(&mut queue);
        }
        if granted.try_recv().is_ok() {
            return;
        }
        self.wake.notify_one();
        // The driver outlives all callers. If it did not, the closed channel would admit them at once.
        let _ = granted.await;
    }
}

impl Limits {
    /// Creates limits that restrict nothing. Must be called on a runtime.
    pub fn none() -> Self {
        let [up, down] = [(); 2].map(|()| Arc::<DirectionLimiter>::default());
        let drivers = [&up, &down]
            .map(|limiter| Driver(tasks::spawn(limiter.clone().drive()).abort_handle()));
        Self {
            up,
            down,
            _drivers: Arc::new(drivers),
        }
    }

    fn limiter(&self, direction: Direction) -> &Arc<DirectionLimiter> {
        match direction {
            Direction::Up => &self.up,
            Direction::Down => &self.down,
        }
    }

    /// Sets the limits of the whole node or, if `peer` is given, of one peer. They apply at once, but a request that
    /// was already made is served to its end.
    pub fn set(&self, peer: Option<EndpointId>, rates: Rates) {
        let now = Instant::now();
        for (limiter, rate) in [
            (&self.up, rates.up_bytes_per_s),
            (&self.down, rates.down_bytes_per_s),
        ] {
            match peer {
                Some(peer) => limiter.queue().limit_peer(peer, rate, now),
                None => limiter.queue().limit_total(rate, now),
            }
            limiter.wake.notify_one();
        }
    }

    /// Waits until `bytes` may be sent or received.
    pub async fn admit(&self, direction: Direction, peer: EndpointId, bytes: u64) {
        self.limiter(direction).admit(peer, bytes).await;
    }

    /// Returns true if a limit applies to a peer: its own, or that of the node.
    pub(super) fn is_limited(&self, direction: Direction, peer: EndpointId) -> bool {
        self.limiter(direction).queue().rate(peer).is_some()
    }

    /// Longest request that may be made to a peer now, in bytes; `None` for no limit.
    pub(super) fn request_bytes_max(&self, peer: EndpointId) -> Option<u64> {
        let rate = self.down.queue().rate(peer)?;
        let bytes = (rate / REQUESTS_PER_S).max(REQUEST_BYTES_MIN);
        Some(bytes - bytes % REQUEST_STEP_BYTES)
    }

    /// Counters of the bytes moved between this node and each peer since the process started.
    pub fn moved_bytes(&self, direction: Direction) -> &Arc<PeerBytes> {
        &self.limiter(direction).moved_bytes
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use blixard_core::limits::BYTES_PER_S_MIN;

    const PEER: EndpointId = EndpointId([1; 32]);

    #[tokio::test]
    async fn the_request_size_follows_the_limit() {
        let limits = Limits::none();
        assert_eq!(limits.request_bytes_max(PEER), None);
        for (rate, bytes) in [
            (BYTES_PER_S_MIN, 64 << 10),
            (10 << 20, 640 << 10),
            ((10 << 20) + 1, 640 << 10),
        ] {
            limits.set(
                Some(PEER),
                Rates {
                    down_bytes_per_s: Some(rate),
                    ..Rates::default()
                },
            );
            assert_eq!(limits.request_bytes_max(PEER), Some(bytes), "{rate}");
        }
    }

    #[tokio::test]
    async fn waiting_requests_are_admitted_at_once_when_the_limit_is_removed() {
        let limits = Limits::none();
        limits.admit(Direction::Up, PEER, u64::MAX).await;
        limits.set(
            None,
            Rates {
                up_bytes_per_s: Some(BYTES_PER_S_MIN),
                ..Rates::default()
            },
        );
        limits.admit(Direction::Down, PEER, u64::MAX).await;
        // The limit needs 1000 seconds for this, so later requests have to wait.
        limits
            .admit(Direction::Up, PEER, 1000 * BYTES_PER_S_MIN)
            .await;
        let waits = tokio::spawn({
            let limits = limits.clone();
            async move { limits.admit(Direction::Up, PEER, 1).await }
        });
        assert!(
            tokio::time::timeout(
                Duration::from_millis(20),
                limits.admit(Direction::Up, PEER, 1)
            )
            .await
            .is_err()
        );
        limits.set(None, Rates::default());
        tokio::time::timeout(Duration::from_secs(60), waits)
            .await
            .expect("the request still waits")
            .expect("the task panicked");
    }
}
