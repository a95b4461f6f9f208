//! Confirmation that the cluster has removed this node, for the request that asked for the removal.
//!
//! The leader closes its connections to a removed node, so its answer may never arrive. While a request waits, the node
//! asks the members whether they still accept it.

use tokio::sync::watch;

/// Tells whether the cluster has removed this node. Clones share the value.
#[derive(Debug, Clone, Default)]
pub(crate) struct Departure {
    is_confirmed: watch::Sender<bool>,
}

impl Departure {
    /// Records that the cluster has removed this node.
    pub(crate) fn confirm(&self) {
        self.is_confirmed.send_replace(true);
    }

    /// Returns true when the cluster has removed this node.
    pub(crate) fn is_confirmed(&self) -> bool {
        *self.is_confirmed.borrow()
    }

    /// Waits until the cluster has removed this node.
    pub(crate) async fn confirmed(&self) {
        // Cannot fail, because `self` keeps the channel open.
        let _ = self
            .is_confirmed
            .subscribe()
            .wait_for(|is_confirmed| *is_confirmed)
            .await;
    }

    /// Returns true while a request waits for the confirmation.
    pub(crate) fn is_awaited(&self) -> bool {
        self.is_confirmed.receiver_count() > 0
    }
}
