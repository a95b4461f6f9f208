//! Audit trail of the actions that a node carries out for clients without asking the leader.
//!
//! Rate limits, pauses, pins, shares and logins concern one node, and clients need them without a quorum too. So
//! the node acts first. It records the actions as soon as there is a leader, in the order in which they happened. If
//! the node dies before that, the audit trail lacks the waiting entries. The node's own log output still has them.

use blixard_core::{
    Actor, Change, Command, ConsensusError, ContentHash, NodeId, RequestId, RequestKey,
};
use tokio::sync::mpsc;

use blixard_consensus::Raft;
use blixard_runtime::{clock, tasks};

/// Most actions that wait to be recorded: hours of manual work without a leader.
const WAITING_MAX: usize = 1000;

/// Queue of actions that wait to be recorded.
pub(crate) struct AuditQueue(mpsc::Sender<Command>);

impl AuditQueue {
    /// Starts the task that records the actions. The task ends when the queue is dropped, or when Raft stops.
    pub(crate) fn new(raft: Raft) -> Self {
        let (waiting, commands) = mpsc::channel(WAITING_MAX);
        tasks::spawn(record(raft, commands));
        Self(waiting)
    }

    /// Queues an entry of the audit trail, to be proposed in the name of `node`. Drops the entry if the queue is full.
    pub(crate) fn push(&self, node: NodeId, change: Change) {
        let mut id = RequestId([0; 16]);
        // The id ensures that there is one entry, however often the command is proposed. Without random bytes there may
        // be two.
        let request = getrandom::fill(&mut id.0).is_ok().then_some(RequestKey {
            id,
            content: ContentHash([0; 16]),
        });
        let command = Command {
            request,
            at: clock::now(),
            by: Actor::Node(node),
            change,
        };
        if self.0.try_send(command).is_err() {
            tracing::warn!("too many actions wait for the audit trail: this one is not recorded");
        }
    }
}

async fn record(raft: Raft, mut commands: mpsc::Receiver<Command>) {
    while let Some(command) = commands.recv().await {
        loop {
            match raft.propose(&command).await {
                Ok(Ok(_)) => break,
                Ok(Err(rejection)) => {
                    tracing::warn!(%rejection, "the cluster rejected an entry of the audit trail");
                    break;
                }
                Err(ConsensusError::Stopped { .. }) => return,
                // `propose` has already waited for a leader.
                Err(error) => tracing::debug!(%error, "retrying an entry of the audit trail"),
            }
        }
    }
}
