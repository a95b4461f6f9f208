//! Faults of requests about test messages to the recipients of notifications.

use blixard_api::{Fault, FaultKind};
use blixard_core::{NodeId, RecipientName};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NotificationFault {
    TestFailed {
        node: NodeId,
        recipient: RecipientName,
        reason: String,
    },
    TestContinues {
        node: NodeId,
        recipient: RecipientName,
    },
}

impl From<NotificationFault> for Fault {
    fn from(fault: NotificationFault) -> Self {
        match fault {
            NotificationFault::TestFailed {
                node,
                recipient,
                reason,
            } => {
                let problem = format!("node {node} failed to send to {recipient}: {reason}");
                let next_step =
                    format!("`blixard notify show {recipient}` shows the address to check");
                Self::new(FaultKind::Conflict, problem).with_hint(next_step)
            }
            NotificationFault::TestContinues { node, recipient } => {
                let problem = format!("node {node} is still waiting for the server of {recipient}");
                Self::new(FaultKind::Unknown, problem)
            }
        }
    }
}
