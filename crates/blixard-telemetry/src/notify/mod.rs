//! Sends the notifications that wait in the cluster's state, while this node leads.
//!
//! Each recipient gets its notifications in order, and independently of the others: a mail server may take minutes.
//! `progress.rs` decides what to send and when to retry, and `destination.rs` sends it.

mod destination;
mod disk;
mod email;
mod progress;
mod smtp;
mod test_runs;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use blixard_consensus::Raft;
use blixard_core::{Actor, Change, Command, NodeId, Notification, Recipient, RecipientName, Text};
use blixard_outbound::{Message, Retry, SendError};
use blixard_runtime::clock;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

pub use destination::Destination;
pub use disk::watch_disk;
use progress::{Progress, Report};
pub use test_runs::TestOutcome;
use test_runs::TestRuns;

/// Least time between two messages to a recipient, and between two reads of the state.
const STEP_WAIT: Duration = Duration::from_millis(200);
/// Time between two checks for a due retry, and the wait after the cluster could not be reached.
const IDLE_WAIT: Duration = Duration::from_secs(1);

/// Sender of notifications. Cheap to clone.
#[derive(Clone)]
pub struct Notifier {
    me: NodeId,
    raft: Raft,
    deliveries: Arc<Mutex<BTreeMap<RecipientName, Delivery>>>,
    tests: Arc<TestRuns>,
}

/// Recipient, and how far this node has got with its notifications.
struct Delivery {
    recipient: Recipient,
    /// The parsed URL, or the reason why this release cannot use it.
    destination: Result<Destination, SendError>,
    progress: Progress,
}

/// Next step for a recipient.
enum Step {
    /// Sends a notification to some of its addresses.
    Send(Notification, Vec<usize>),
    /// Tells the cluster that the recipient is done with the notifications up to this number.
    Record(u64),
}

impl Delivery {
    fn new(recipient: &Recipient, delivered: u64) -> Self {
        // Another release may have stored the URL, and a later leader may understand it.
        let destination = Destination::parse(recipient)
            .map_err(|error| SendError::new(format!("{error:#}"), Retry::Always));
        let addresses = destination
            .as_ref()
            .map_or(1, |destination| destination.addresses().len());
        Self {
            recipient: recipient.clone(),
            destination,
            progress: Progress::new(addresses, delivered),
        }
    }
}

impl Notifier {
    /// Creates the notifier of the node `me`.
    pub fn new(me: NodeId, raft: Raft) -> Self {
        Self {
            me,
            raft,
            deliveries: Arc::default(),
            tests: Arc::default(),
        }
    }

    fn deliveries(&self) -> MutexGuard<'_, BTreeMap<RecipientName, Delivery>> {
        self.deliveries.lock()
    }

    /// Returns the reason why the last delivery to a recipient failed.
    pub fn failure(&self, name: &RecipientName) -> Option<String> {
        self.deliveries().get(name)?.progress.failure()
    }

    /// Sends a test message, or continues to wait for the last one.
    pub async fn test(
        &self,
        name: &RecipientName,
        recipient: &Recipient,
    ) -> anyhow::Result<TestOutcome> {
        let cluster = self
            .raft
            .read(|state| state.cluster)
            .context("find the cluster's id")?;
        let destination = Destination::parse(recipient)?;
        let message = self.with_host_names(Message::test(cluster, self.me, clock::now()));

        let send = async move {
            let count = destination.addresses().len();
            let results = destination.send(message, (0..count).collect()).await;
            let reasons: Vec<String> = results
                .into_iter()
                .filter_map(|result| Some(result.err()?.reason))
                .collect();
            let others = if reasons.len() < count {
                "; the server has accepted the other addresses"
            } else {
                ""
            };
            match progress::joined(reasons) {
                Some(reasons) => TestOutcome::Failed(reasons + others),
                None => TestOutcome::Accepted,
            }
        };
        Ok(self.tests.wait(name, recipient, send).await)
    }

    /// Sends notifications as they are queued. Never returns.
    pub async fn run(self) {
        let mut applied = self.raft.watch();
        let mut running = FuturesUnordered::new();
        let mut busy = BTreeSet::new();
        loop {
            applied.notice();
            let waiting = self.waiting_recipients();
            let is_leader = self.raft.view().is_leader();
            for name in waiting
                .iter()
                .filter(|name| is_leader && self.next_step(name).is_some())
            {
                if busy.insert(name.clone()) {
                    running.push(self.take_step(name.clone()));
                }
            }

            let changed = async {
                if waiting.is_empty() {
                    applied.changed().await;
                }
                tokio::time::sleep(if waiting.is_empty() {
                    STEP_WAIT
                } else {
                    IDLE_WAIT
                })
                .await;
            };
            tokio::select! {
                Some(name) = running.next() => drop(busy.remove(&name)),
                () = changed => {}
            }
        }
    }

    /// Returns the recipients that have notifications to get. Forgets those that were removed or replaced, and
    /// those that another leader has served since.
    fn waiting_recipients(&self) -> Vec<RecipientName> {
        self.raft.read(|state| {
            let notifications = &state.notifications;
            let mut deliveries = self.deliveries();
            let recipients = &notifications.recipients;
            deliveries.retain(|name, known| {
                recipients.get(name).is_some_and(|(to, done)| {
                    *to == known.recipient && *done <= known.progress.done()
                })
            });

            let mut waiting = Vec::new();
            for (name, (to, done)) in recipients {
                if notifications.waiting_for(name).next().is_none() {
                    continue;
                }
                deliveries
                    .entry(name.clone())
                    .or_insert_with(|| Delivery::new(to, *done));
                waiting.push(name.clone());
            }
            waiting
        })
    }

    /// Returns the step that is due for a recipient.
    fn next_step(&self, name: &RecipientName) -> Option<Step> {
        self.raft.read(|state| {
            let notifications = &state.notifications;
            let deliveries = self.deliveries();
            let (recipient, _) = notifications.recipients.get(name)?;
            let delivery = deliveries.get(name)?;
            if delivery.recipient != *recipient {
                return None;
            }
            let progress = &delivery.progress;

            let waiting: Vec<u64> = notifications
                .waiting_for(name)
                .map(|notification| notification.number)
                .collect();
            if *waiting.first()? <= progress.done() {
                return Some(Step::Record(progress.done()));
            }
            let (number, addresses) = progress.next(&waiting, Instant::now())?;
            Some(Step::Send(
                notifications
                    .waiting_for(name)
                    .find(|notification| notification.number == number)?
                    .clone(),
                addresses,
            ))
        })
    }

    /// Carries out the next step for a recipient, and returns its name.
    async fn take_step(&self, name: RecipientName) -> RecipientName {
        // A node that only believes to lead, or that lags behind, would repeat notifications.
        let is_leader = self.raft.barrier().await.is_ok() && self.raft.view().is_leader();
        let step = if is_leader {
            self.next_step(&name)
        } else {
            None
        };
        let wait = match step {
            Some(Step::Send(notification, addresses)) => {
                self.send(&name, notification, addresses).await;
                // The record follows at once, so that a new leader rarely repeats the notification.
                match self.next_step(&name) {
                    Some(Step::Record(number)) => self.record(&name, number).await,
                    _ => STEP_WAIT,
                }
            }
            Some(Step::Record(number)) => self.record(&name, number).await,
            None => IDLE_WAIT,
        };

        tokio::time::sleep(wait).await;
        name
    }

    /// Puts the names of hosts into a message, because its reader has no client that could do so.
    fn with_host_names(&self, mut message: Message) -> Message {
        let text = Text::from_released(&message.text);
        message.text = self
            .raft
            .read(|state| text.with_names(|node| state.unique_node_name(node)));
        message
    }

    async fn send(&self, name: &RecipientName, notification: Notification, addresses: Vec<usize>) {
        let Some(cluster) = self.raft.read(|state| state.cluster) else {
            return;
        };
        let known = self
            .deliveries()
            .get(name)
            .map(|known| (known.recipient.clone(), known.destination.clone()));
        let Some((recipient, destination)) = known else {
            return;
        };

        let number = notification.number;
        let text = notification.text.clone();
        let results = match destination {
            Ok(destination) => {
                let message = self.with_host_names(Message::of(cluster, notification));
                destination.send(message, addresses.clone()).await
            }
            Err(error) => vec![Err(error)],
        };

        let mut deliveries = self.deliveries();
        // The recipient may have been replaced meanwhile.
        let known = match deliveries.get_mut(name) {
            Some(known) if known.recipient == recipient => known,
            _ => return,
        };
        let mut reports: Vec<Report> = Vec::new();
        for (index, result) in addresses.into_iter().zip(results) {
            reports.extend(known.progress.record(index, number, result, Instant::now()));
        }
        reports.dedup();
        for report in reports {
            match report {
                Report::Retrying(error) => {
                    tracing::warn!(recipient = %name, error, "failed to send a notification; retrying");
                }
                Report::GivenUp(error) => {
                    tracing::warn!(recipient = %name, error, text, "a notification was refused; giving it up");
                }
            }
        }
    }

    /// Records deliveries in the cluster's state. Returns the time to wait before the next step.
    async fn record(&self, name: &RecipientName, number: u64) -> Duration {
        let change = Change::ReportDelivery {
            name: name.clone(),
            number,
        };
        let command = Command {
            request: None,
            at: clock::now(),
            by: Actor::Node(self.me),
            change,
        };
        // The command is rejected only if the recipient was removed meanwhile. After a failure, it is proposed again.
        if self.raft.propose(&command).await.is_ok() {
            STEP_WAIT
        } else {
            IDLE_WAIT
        }
    }
}
