//! Confirmation that the cluster has removed this node, for the request that asked for the removal.
//!
//! The leader closes its connections to a removed node, so its answer may never arrive. While a request waits, the node
//! asks the members whether they still accept it. The removed node stops only after it has answered that request.

use std::time::Duration;

use tokio::sync::watch;

/// Longest time for which a removed node waits for the end of the requests that asked for its removal.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for an answer to reach a distant client, also if a packet is lost.
const DELIVERY_TIME: Duration = Duration::from_secs(1);

/// Tells whether the cluster has removed this node. Clones share the value.
#[derive(Debug, Clone, Default)]
pub(crate) struct Departure {
    is_confirmed: watch::Sender<bool>,
    /// True once a client has asked this node for its removal. Each open request holds a receiver.
    was_requested: watch::Sender<bool>,
}

/// An open request for the removal of this node. The node does not stop while this value exists.
pub(crate) struct DepartureRequest {
    _receiver: watch::Receiver<bool>,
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

    /// Returns true while a request waits in `confirmed`, which holds a receiver of the channel.
    pub(crate) fn is_awaited(&self) -> bool {
        self.is_confirmed.receiver_count() > 0
    }

    /// Records that a client has asked this node for its removal.
    pub(crate) fn begin_request(&self) -> DepartureRequest {
        self.was_requested.send_replace(true);
        DepartureRequest {
            _receiver: self.was_requested.subscribe(),
        }
    }

    /// Waits until the clients that asked for the removal have their answers. No other node could answer a retry.
    pub(crate) async fn answered(&self) {
        if !*self.was_requested.borrow() {
            return;
        }
        let _ = tokio::time::timeout(REQUEST_TIMEOUT, self.was_requested.closed()).await;
        tokio::time::sleep(DELIVERY_TIME).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_removed_node_waits_only_for_an_open_request() {
        let departure = Departure::default();
        assert!(departure.answered().now_or_never().is_some());

        let request = departure.begin_request();
        let slow_handler = async move {
            tokio::time::sleep(DELIVERY_TIME * 2).await;
            drop(request);
        };
        tokio::select! {
            biased;
            () = slow_handler => {}
            () = departure.answered() => panic!("the node stops before it has answered"),
        }
    }
}
