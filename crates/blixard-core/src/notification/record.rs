//! Notifications: messages about problems of the cluster, and the recipients outside of it that want them.
//!
//! Apply queues each notification in the state. The leader sends it, and then reports the delivery. So a new leader
//! continues where the last one ended, and repeats at most the notification that was being sent.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::names::name_type;
use crate::vm::VmName;
use crate::{NodeId, UnixMs};

name_type!(
    /// Name of a recipient of notifications: lower-case letters, digits and `-`, at most 63.
    RecipientName,
    "a recipient name",
    63,
    |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-'
);

/// Kind of problem that a notification reports.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, JsonSchema, Serialize, Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum Topic {
    /// A node does not answer the leader.
    NodeLost,
    /// So many voters are lost that the loss of one more would stop the cluster.
    QuorumThin,
    /// The file system of a node's data directory is nearly full.
    DiskFull,
    /// A vm has failed and is not started again, or has lost its disk.
    VmFailed,
}

impl Topic {
    /// All topics.
    pub const ALL: [Self; 4] = [
        Self::NodeLost,
        Self::QuorumThin,
        Self::DiskFull,
        Self::VmFailed,
    ];

    /// Name of the topic.
    pub fn word(self) -> &'static str {
        match self {
            Self::NodeLost => "node-lost",
            Self::QuorumThin => "quorum-thin",
            Self::DiskFull => "disk-full",
            Self::VmFailed => "vm-failed",
        }
    }
}

/// Protocol by which a recipient gets notifications.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RecipientKind {
    /// JSON in an HTTP request.
    Webhook,
    /// A message to an SMTP server.
    Email,
    /// Text to a topic of an ntfy server.
    Ntfy,
}

impl RecipientKind {
    /// All kinds.
    pub const ALL: [Self; 3] = [Self::Webhook, Self::Email, Self::Ntfy];

    /// Name of the kind.
    pub fn word(self) -> &'static str {
        match self {
            Self::Webhook => "webhook",
            Self::Email => "email",
            Self::Ntfy => "ntfy",
        }
    }
}

/// Recipient of notifications.
#[derive(Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Recipient {
    /// Protocol of the recipient.
    pub kind: RecipientKind,
    /// Address of the recipient. It may contain a password or token, so no answer shows it.
    pub url: String,
    /// Topics that the recipient wants, at least one.
    pub topics: BTreeSet<Topic>,
}

impl fmt::Debug for Recipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Recipient")
            .field("kind", &self.kind)
            .field("topics", &self.topics)
            .finish_non_exhaustive()
    }
}

/// Message that a problem has begun or ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notification {
    /// Number of the notification. The first one has number 1.
    pub number: u64,
    /// Time of the command that caused it.
    pub at: UnixMs,
    /// Kind of the problem.
    pub topic: Topic,
    /// True if the problem has ended.
    pub resolved: bool,
    /// Node that the problem concerns.
    pub node: Option<NodeId>,
    /// Vm that the problem concerns.
    pub vm: Option<VmName>,
    /// The problem as a sentence.
    pub text: String,
}

/// Recipients, and the notifications that some of them have not got yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Notifications {
    /// Each recipient, with the number of the last notification that it has got or need not get.
    pub recipients: BTreeMap<RecipientName, (Recipient, u64)>,
    /// Notifications that wait, oldest first.
    pub queue: VecDeque<Notification>,
    /// Number of all notifications so far.
    pub count: u64,
    /// Nodes that have reported a nearly full disk.
    pub full_disks: BTreeSet<NodeId>,
    /// True if the last notification about the quorum said that it is thin.
    pub is_quorum_thin: bool,
}

impl Notifications {
    /// Returns true if a recipient wants this topic.
    pub fn is_wanted(&self, topic: Topic) -> bool {
        self.recipients
            .values()
            .any(|(recipient, _)| recipient.topics.contains(&topic))
    }

    /// Returns the notifications that a recipient has yet to get, oldest first.
    pub fn waiting_for(&self, name: &RecipientName) -> impl Iterator<Item = &Notification> {
        let known = self.recipients.get(name);
        self.queue
            .iter()
            .filter(move |notification| known.is_some_and(|known| awaits(known, notification)))
    }
}

/// Returns true if a recipient wants a notification, and has not got it yet.
pub(crate) fn awaits(
    (recipient, delivered): &(Recipient, u64),
    notification: &Notification,
) -> bool {
    notification.number > *delivered && recipient.topics.contains(&notification.topic)
}
