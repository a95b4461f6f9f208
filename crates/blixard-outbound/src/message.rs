//! Content of a notification or a test, and the ways in which its delivery can fail.

use std::time::Duration;

use blixard_core::{ClusterId, NodeId, Notification, UnixMs, VmName};
use serde::Serialize;

/// Content of a notification or a test. A webhook of the format `json` gets it as it is.
#[derive(Debug, Clone, Serialize)]
pub struct Message {
    /// Equal in each repetition of a notification.
    pub id: String,
    cluster: ClusterId,
    /// Time of the event, as RFC 3339 has it.
    pub at: String,
    topic: &'static str,
    /// True if a problem has ended.
    pub resolved: bool,
    node: Option<NodeId>,
    vm: Option<VmName>,
    /// The event, for people.
    pub text: String,
}

impl Message {
    /// Describes a notification of a cluster.
    pub fn of(cluster: ClusterId, notification: Notification) -> Self {
        let Notification {
            number,
            at,
            topic,
            resolved,
            node,
            vm,
            text,
        } = notification;
        let id = format!("{}-{number}", cluster.short());
        let at = crate::rfc3339(at);
        Self {
            id,
            cluster,
            at,
            topic: topic.word(),
            resolved,
            node,
            vm,
            text,
        }
    }

    /// Returns the message that tests a recipient.
    pub fn test(cluster: ClusterId, leader: NodeId, at: UnixMs) -> Self {
        let id = format!("{}-test-{}", cluster.short(), at.0);
        let text = format!("this is a test from node {leader}");
        let at = crate::rfc3339(at);
        Self {
            id,
            cluster,
            at,
            topic: "test",
            resolved: false,
            node: Some(leader),
            vm: None,
            text,
        }
    }

    /// Returns a title that names the cluster. It has no text of users, so it is safe in a header.
    pub fn title(&self) -> String {
        format!(
            "Blixard {}: {}{}",
            self.cluster.short(),
            self.topic,
            if self.resolved { " resolved" } else { "" }
        )
    }
}

/// Failure to deliver a message to one address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SendError {
    /// The cause, without secrets.
    pub reason: String,
    /// Whether another attempt can succeed.
    pub retry: Retry,
    /// Wait that the service asks for.
    pub retry_after: Option<Duration>,
}

/// Tells whether another attempt can succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retry {
    /// The service is unreachable or busy.
    Always,
    /// The address or its secret seems wrong. But proxies answer the same while the service behind them restarts.
    Briefly,
    /// The service will refuse this message again.
    Never,
}

impl SendError {
    /// Describes a failure after which the service asks for no wait.
    pub fn new(reason: String, retry: Retry) -> Self {
        Self {
            reason,
            retry,
            retry_after: None,
        }
    }
}
