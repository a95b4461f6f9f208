//! The index of the last applied log entry, and waits for it.
//!
//! Wakes waiting tasks in the order in which they began to wait. tokio's watch channel does not, so two simulations
//! with one seed could differ.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

#[derive(Debug, Default)]
struct Shared {
    index: AtomicU64,
    changed: Notify,
}

/// Index of the last entry that this node has applied. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Applied(Arc<Shared>);

impl Applied {
    pub(crate) fn set(&self, index: u64) {
        self.0.index.store(index, Ordering::Release);
        self.0.changed.notify_waiters();
    }

    pub(crate) fn index(&self) -> u64 {
        self.0.index.load(Ordering::Acquire)
    }

    /// Returns a watch that notices changes from now on.
    pub(crate) fn watch(&self) -> AppliedWatch {
        AppliedWatch {
            seen: self.index(),
            applied: self.clone(),
        }
    }

    /// Waits until an entry with at least this index is applied.
    pub(crate) async fn reaches(&self, index: u64) {
        let mut watch = self.watch();
        while watch.seen < index {
            watch.changed().await;
        }
    }
}

/// Notices applied entries.
#[derive(Debug, Clone)]
pub struct AppliedWatch {
    applied: Applied,
    seen: u64,
}

impl AppliedWatch {
    /// Treats all entries that are applied by now as noticed. Call this before reading the state.
    pub fn notice(&mut self) {
        self.seen = self.applied.index();
    }

    /// Waits until entries were applied since the last call, or since this watch began.
    pub async fn changed(&mut self) {
        loop {
            let changed = self.applied.0.changed.notified();
            let index = self.applied.index();
            if index != self.seen {
                self.seen = index;
                return;
            }
            changed.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn each_change_is_reported_once_even_if_it_precedes_the_wait() {
        let applied = Applied::default();
        let mut watch = applied.watch();
        assert!(watch.changed().now_or_never().is_none());
        applied.set(7);
        assert!(watch.changed().now_or_never().is_some());
        assert!(
            watch.changed().now_or_never().is_none(),
            "the same change is reported twice"
        );
        let waiting = async {
            watch.changed().await;
            applied.reaches(9).await;
        };
        let applying = async {
            applied.set(8);
            tokio::task::yield_now().await;
            applied.set(9);
        };
        tokio::join!(waiting, applying);
        assert_eq!(applied.index(), 9);
    }
}
