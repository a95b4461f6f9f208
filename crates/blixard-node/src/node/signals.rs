//! Values that tasks of a node publish for its other tasks.

use std::time::Instant;

use tokio::sync::watch;

use super::Ended;
use crate::api::state::{Departure, Liveness};
use crate::http::Stage;
use blixard_runtime::secret::without_tickets;

/// Channels between the tasks of a node. Clones share them.
#[derive(Clone)]
pub(super) struct Signals {
    /// True while a leader exists that a majority follows.
    pub(super) contact: watch::Sender<bool>,
    /// Nodes that do not answer.
    pub(super) liveness: Liveness,
    /// Content of `/bootstrap` on the public HTTP port: the progress while the node starts, and then the node's id, key
    /// and addresses, and the id of its cluster.
    pub(super) stage: watch::Sender<Stage>,
    /// Time from which guests may start, once it is known.
    pub(super) begin: watch::Sender<Option<Instant>>,
    /// Confirmation that the cluster has removed this node.
    pub(super) departure: Departure,
    /// Reason why the node has to end, once there is one.
    pub(super) end: watch::Sender<Option<Ended>>,
}

impl Signals {
    pub(super) fn new() -> Self {
        Self {
            contact: watch::Sender::new(false),
            liveness: Liveness::default(),
            stage: watch::Sender::new(Stage::Starting("the node is starting".into())),
            begin: watch::Sender::new(None),
            departure: Departure::default(),
            end: watch::Sender::new(None),
        }
    }

    /// Publishes the progress of the start on the public HTTP port. An error about a mistyped setting may quote a
    /// ticket, so tickets are removed.
    pub(super) fn set_progress(&self, progress: &str) {
        self.stage
            .send_replace(Stage::Starting(without_tickets(progress)));
    }

    /// Waits until the node has to end, and returns the reason.
    pub(super) async fn ended(&self) -> Ended {
        let mut end = self.end.subscribe();
        let reason = end
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|end| end.clone());
        reason.expect("`self` keeps the channel open")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tickets_are_removed_from_the_published_progress() {
        let signals = Signals::new();
        signals.set_progress(&format!("waiting: read blixard{}", "a2b3c4d5".repeat(9)));
        let stage = signals.stage.borrow().clone();
        assert!(
            matches!(&stage, Stage::Starting(text) if text == "waiting: read (a ticket)"),
            "{stage:?}"
        );
    }
}
