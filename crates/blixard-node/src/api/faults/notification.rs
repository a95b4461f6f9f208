//! Faults of requests about test messages to the recipients of notifications.

use blixard_api::{Fault, FaultKind};
use blixard_core::{NodeId, RecipientName, text};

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
                let problem = text!("{node} failed to send to {recipient}: {reason}", node);
                let next_step =
                    format!("`blixard notify show {recipient}` shows the address to check");
                Self::about_hosts(FaultKind::Conflict, problem).with_hint(next_step)
            }
            NotificationFault::TestContinues { node, recipient } => {
                let problem = text!(
                    "{node} is still waiting for the server of {recipient}",
                    node
                );
                Self::about_hosts(FaultKind::Unknown, problem)
            }
        }
    }
}
