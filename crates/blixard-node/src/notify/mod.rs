//! Sends the notifications that wait in the cluster's state, while this node leads.
//!
//! Each recipient gets its notifications in order. One that fails is tried again after a growing wait.

mod destination;
mod disk;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::Context;
use blixard_consensus::Raft;
use blixard_core::{Actor, Change, Command, NodeId, Notification, Recipient, RecipientName};
use blixard_runtime::{backoff, clock};
use tokio::time::Instant;

pub(crate) use destination::Destination;
use destination::Message;
pub(crate) use disk::watch_disk;

/// Waits after failures.
const RETRY_WAIT_MIN: Duration = Duration::from_secs(2);
const RETRY_WAIT_MAX: Duration = Duration::from_secs(120);
/// Least time between two rounds. It limits the rate of messages to a recipient.
const ROUND_WAIT: Duration = Duration::from_millis(200);

/// Sender of notifications. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Notifier {
    me: NodeId,
    raft: Raft,
    attempts: Arc<Mutex<BTreeMap<RecipientName, Attempts>>>,
}

/// Unfinished delivery of a notification to a recipient.
struct Attempts {
    /// Number of the notification that the recipient has accepted, while the cluster does not know that yet.
    accepted: Option<u64>,
    failures: u32,
    reason: String,
    retry_at: Instant,
}

impl Notifier {
    pub(crate) fn new(me: NodeId, raft: Raft) -> Self {
        Self { me, raft, attempts: Arc::default() }
    }

    fn attempts(&self) -> MutexGuard<'_, BTreeMap<RecipientName, Attempts>> {
        self.attempts.lock().expect("no holder of this lock panics")
    }

    /// Returns the reason why the last delivery to a recipient failed.
    pub(crate) fn failure(&self, name: &RecipientName) -> Option<String> {
        self.attempts().get(name).map(|attempts| attempts.reason.clone())
    }

    /// Sends a test message.
    pub(crate) async fn test(&self, recipient: &Recipient) -> anyhow::Result<()> {
        let cluster = self.raft.read(|state| state.cluster).context("find the cluster's id")?;
        Destination::parse(recipient)?.send(&Message::test(cluster, self.me, clock::now())).await
    }

    /// Sends notifications as they are queued. Never returns.
    pub(crate) async fn run(self) {
        let mut applied = self.raft.watch();
        loop {
            applied.notice();
            let waiting = self.waiting();
            self.attempts().retain(|name, _| waiting.iter().any(|(waits, ..)| waits == name));
            if waiting.is_empty() {
                applied.changed().await;
                tokio::time::sleep(ROUND_WAIT).await;
                continue;
            }
            let is_due =
                |name: &RecipientName| self.attempts().get(name).is_none_or(|it| it.retry_at <= Instant::now());
            // A node that only believes to lead, or that lags behind, would repeat notifications.
            let may_send = waiting.iter().any(|(name, ..)| is_due(name)) && self.raft.view().is_leader();
            if may_send && self.raft.barrier().await.is_ok() && self.raft.view().is_leader() {
                let due: Vec<_> = self.waiting().into_iter().filter(|(name, ..)| is_due(name)).collect();
                futures::future::join_all(due.into_iter().map(|waiting| self.deliver(waiting))).await;
                tokio::time::sleep(ROUND_WAIT).await;
            } else {
                tokio::time::sleep(ROUND_WAIT * 5).await;
            }
        }
    }

    /// Returns the next notification of each recipient that has one.
    fn waiting(&self) -> Vec<(RecipientName, Recipient, Notification)> {
        self.raft.read(|state| {
            let recipients = state.notifications.recipients.iter();
            let next = |name| state.notifications.waiting_for(name).next().cloned();
            recipients.filter_map(|(name, (to, _))| Some((name.clone(), to.clone(), next(name)?))).collect()
        })
    }

    async fn deliver(&self, (name, recipient, notification): (RecipientName, Recipient, Notification)) {
        let number = notification.number;
        let (mut accepted, failures) = self.attempts().get(&name).map_or((None, 0), |it| (it.accepted, it.failures));
        let delivery = async {
            if accepted != Some(number) {
                let cluster = self.raft.read(|state| state.cluster).context("find the cluster's id")?;
                Destination::parse(&recipient)?.send(&Message::of(cluster, notification)).await?;
                accepted = Some(number);
            }
            let change = Change::ReportDelivery { name: name.clone(), number };
            let command = Command { request: None, at: clock::now(), by: Actor::Node(self.me), change };
            // The command is rejected only if the recipient was removed meanwhile.
            self.raft.propose(&command).await.map(drop).context("record the delivery")
        };
        match delivery.await {
            Ok(()) => drop(self.attempts().remove(&name)),
            Err(error) => {
                let (reason, failures) = (format!("{error:#}"), failures.saturating_add(1));
                if failures == 1 {
                    tracing::warn!(recipient = %name, error = reason, "failed to send a notification; retrying");
                }
                let retry_at = Instant::now() + backoff::after(failures, RETRY_WAIT_MIN, RETRY_WAIT_MAX);
                self.attempts().insert(name, Attempts { accepted, failures, reason, retry_at });
            }
        }
    }
}
