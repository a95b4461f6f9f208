//! Background tasks that keep the dashboard's data current.
//!
//! The feed reads data when a node sends a notice that it has changed. It lists the vms only when the status shows a
//! change, and follows transfers and graphs only while they are on the screen.

use std::time::Duration;

use blixard_api::{
    ChangeView, Client, ClientError, ClusterView, EventFilter, EventView, Followed, HistoryView,
    NodeTransfersView, UsageView, VmView,
};
use blixard_core::NodeId;
use blixard_runtime::tasks;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::graphs::{Graphed, Subject};

/// Shortest and longest pause between two reads of the status. A burst of changes causes one read.
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(3);
/// Time after which the user is told that a read is unanswered.
const SLOW_AFTER: Duration = Duration::from_secs(5);
/// Time for which a focus must last before its data is read. Scrolling through a table causes no requests.
const FOCUS_DELAY: Duration = Duration::from_millis(200);
/// Shortest and longest wait before a retry.
const RETRY_WAITS: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(8));
/// Time between two reads of the resources that VMs use.
const USAGE_INTERVAL: Duration = Duration::from_secs(10);
/// Most events in one update.
const EVENTS_AT_ONCE_MAX: usize = 1000;
/// Updates that may wait for the dashboard. The tasks pause when the queue is full, as during a console.
const UPDATES_MAX: usize = 8;

/// New data, or the reason why there is none.
#[derive(Debug)]
pub(super) enum Update {
    /// The status, and the vms if they may have changed.
    Cluster(Box<ClusterView>, Option<Vec<VmView>>),
    /// No node answers with the status.
    Disconnected(String),
    /// New events, oldest first.
    Events(Result<Vec<EventView>, String>),
    /// Resources that VMs use, as far as they are known.
    Usage(Vec<UsageView>),
    Transfers(Result<Vec<NodeTransfersView>, String>),
    History(Graphed, Result<HistoryView, String>),
}

/// Data that is read only while the screen shows it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum Focus {
    #[default]
    None,
    Transfers,
    History(Graphed),
}

/// Handle of the tasks. Dropping it ends them.
pub(super) struct Feed {
    pub(super) updates: mpsc::Receiver<Update>,
    client: watch::Receiver<Client>,
    focus: watch::Sender<Focus>,
    _tasks: JoinSet<()>,
}

impl Feed {
    /// Starts the tasks. The client should know all members.
    pub(super) fn start(client: Client) -> Self {
        let (send, updates) = mpsc::channel(UPDATES_MAX);
        let (switch, client) = watch::channel(client);
        let (focus, focused) = watch::channel(Focus::default());
        let mut followers = JoinSet::new();
        tasks::spawn_in(&mut followers, follow_status(switch, send.clone()));
        tasks::spawn_in(&mut followers, follow_events(client.clone(), send.clone()));
        tasks::spawn_in(&mut followers, follow_usage(client.clone(), send.clone()));
        tasks::spawn_in(&mut followers, follow_focus(client.clone(), focused, send));
        Self {
            updates,
            client,
            focus,
            _tasks: followers,
        }
    }

    /// Returns a client that prefers the node which the feed uses.
    pub(super) fn client(&self) -> Client {
        self.client.borrow().clone()
    }

    /// Sets the data that the screen shows.
    pub(super) fn focus_on(&self, focus: Focus) {
        if *self.focus.borrow() != focus {
            self.focus.send_replace(focus);
        }
    }
}

/// Returns the wait after this number of failures in a row.
fn backoff(failures: u32) -> Duration {
    let (min, max) = RETRY_WAITS;
    min.saturating_mul(2_u32.saturating_pow(failures.saturating_sub(1)))
        .min(max)
}

fn reason(error: ClientError) -> String {
    format!("{:#}", anyhow::Error::from(error))
}

/// Subscription to a node's notices that some data has changed.
struct Notices {
    of: Followed,
    node: Option<NodeId>,
    stream: Option<BoxStream<'static, anyhow::Result<ChangeView>>>,
    failures: u32,
}

impl Notices {
    fn new(of: Followed, node: Option<NodeId>) -> Self {
        Self {
            of,
            node,
            stream: None,
            failures: 0,
        }
    }

    /// Waits until the data has to be read: after notices, and after each failure to follow them.
    async fn next(&mut self, client: &Client) {
        if self.stream.is_none() {
            if self.failures > 0 {
                sleep(backoff(self.failures)).await;
            }
            let opened =
                tokio::time::timeout(SLOW_AFTER, client.watch_changes(self.of, self.node)).await;
            self.stream = opened.ok().and_then(Result::ok);
        }
        let mut is_open = false;
        if let Some(stream) = &mut self.stream {
            is_open = matches!(stream.next().await, Some(Ok(_)));
            // One read covers all notices that have arrived.
            while is_open && let Some(notice) = stream.next().now_or_never() {
                is_open = matches!(notice, Some(Ok(_)));
            }
        }
        if is_open {
            self.failures = 0;
        } else {
            self.stream = None;
            self.failures += 1;
        }
    }
}

/// Returns true if the list of vms may differ between the two. It depends on the log, and on the nodes that answer.
/// Without a leader, guests start and end without a change of the log.
fn vms_may_differ(before: &ClusterView, now: &ClusterView) -> bool {
    let states = |view: &ClusterView| view.nodes.iter().map(|node| node.state).collect::<Vec<_>>();
    now.leader.is_none()
        || (before.applied, before.leader) != (now.applied, now.leader)
        || states(before) != states(now)
}

/// Reads the status, and the vms if necessary. Both come from the node's own replica, so they need no leader.
async fn read_status(
    client: &Client,
    before: Option<&ClusterView>,
) -> Result<(ClusterView, Option<Vec<VmView>>), ClientError> {
    let cluster = client.cluster_without_digest(true).await?;
    let is_changed = before.is_none_or(|before| vms_may_differ(before, &cluster));
    Ok((
        cluster,
        if is_changed {
            Some(client.vms(true).await?)
        } else {
            None
        },
    ))
}

async fn follow_status(switch: watch::Sender<Client>, send: mpsc::Sender<Update>) {
    let mut before = None;
    let mut failures = 0;
    let mut notices = Notices::new(Followed::Cluster, None);
    while !send.is_closed() {
        let mut client = switch.borrow().clone();
        let begun = Instant::now();
        let answer = {
            let mut read = std::pin::pin!(read_status(&client, before.as_ref()));
            match tokio::time::timeout(SLOW_AFTER, &mut read).await {
                Ok(answer) => answer,
                Err(_) => {
                    if failures == 0 {
                        let why = format!("no answer within {} s", SLOW_AFTER.as_secs());
                        let _ = send.send(Update::Disconnected(why)).await;
                    }
                    read.await
                }
            }
        };
        let (cluster, vms) = match answer {
            Ok(answer) => answer,
            Err(error) => {
                failures += 1;
                let _ = send.send(Update::Disconnected(reason(error))).await;
                sleep(backoff(failures)).await;
                continue;
            }
        };
        // A slow answer lengthens the pause, so that a busy cluster is not read all the time.
        let pause = begun.elapsed().clamp(PAUSE_MIN, PAUSE_MAX);
        let _ = send
            .send(Update::Cluster(Box::new(cluster.clone()), vms))
            .await;
        let has_new_members = before
            .as_ref()
            .is_some_and(|before| before.nodes.len() < cluster.nodes.len());
        let has_leader = cluster.leader.is_some();
        before = Some(cluster);
        failures = 0;
        if !has_leader {
            // Tries another node: this node may be the only one that is cut off from the leader.
            client.switch_node().await;
            switch.send_replace(client);
            notices = Notices::new(Followed::Cluster, None);
            sleep(PAUSE_MAX).await;
            continue;
        }
        if has_new_members && let Ok(members) = client.with_members().await {
            switch.send_replace(members);
        }
        sleep(pause).await;
        notices.next(&client).await;
    }
}

/// Follows the events. Their numbers are the same on all nodes, so a new stream continues where the last one ended.
async fn follow_events(mut clients: watch::Receiver<Client>, send: mpsc::Sender<Update>) {
    let mut after = 0;
    let mut failures = 0;
    while !send.is_closed() {
        let client = clients.borrow_and_update().clone();
        match client.watch_events(&EventFilter::default(), after).await {
            Ok(events) => {
                // An empty update clears the dashboard's notice of an earlier failure.
                let _ = send.send(Update::Events(Ok(Vec::new()))).await;
                // A node that is cut off keeps the stream open but gets no events. So the stream is ended when
                // `follow_status` switches to another node.
                let mut chunks = std::pin::pin!(
                    events
                        .take_until(clients.changed())
                        .ready_chunks(EVENTS_AT_ONCE_MAX)
                );
                while let Some(chunk) = chunks.next().await {
                    let events: Vec<EventView> = chunk.into_iter().map_while(Result::ok).collect();
                    let Some(last) = events.last() else { break };
                    after = last.number;
                    failures = 0;
                    let _ = send.send(Update::Events(Ok(events))).await;
                }
            }
            Err(error) => drop(send.send(Update::Events(Err(reason(error)))).await),
        }
        failures += 1;
        sleep(backoff(failures)).await;
    }
}

async fn follow_usage(clients: watch::Receiver<Client>, send: mpsc::Sender<Update>) {
    while !send.is_closed() {
        let client = clients.borrow().clone();
        let _ = send
            .send(Update::Usage(client.usage().await.unwrap_or_default()))
            .await;
        sleep(USAGE_INTERVAL).await;
    }
}

async fn follow_focus(
    clients: watch::Receiver<Client>,
    mut focus: watch::Receiver<Focus>,
    send: mpsc::Sender<Update>,
) {
    loop {
        let focused = focus.borrow_and_update().clone();
        tokio::select! {
            () = follow(&clients, &focused, &send) => {}
            changed = focus.changed() => if changed.is_err() { return },
        }
    }
}

/// Reads the data of a focus after each change, until the caller cancels it.
async fn follow(clients: &watch::Receiver<Client>, focus: &Focus, send: &mpsc::Sender<Update>) {
    let mut failures = 0;
    let mut notices = match focus {
        Focus::History(graphed) => Notices::new(Followed::Figures, graphed.node),
        _ => Notices::new(Followed::Transfers, None),
    };
    sleep(FOCUS_DELAY).await;
    loop {
        let client = clients.borrow().clone();
        let update = match focus {
            Focus::None => return std::future::pending().await,
            Focus::Transfers => Update::Transfers(client.transfers().await.map_err(reason)),
            Focus::History(graphed) => {
                let history = match &graphed.subject {
                    Subject::Node(node) => client.node_history(*node, graphed.span).await,
                    Subject::Vm(name) => client.vm_history(name, graphed.span).await,
                };
                Update::History(graphed.clone(), history.map_err(reason))
            }
        };
        let has_failed = matches!(
            update,
            Update::Transfers(Err(_)) | Update::History(_, Err(_))
        );
        failures = if has_failed { failures + 1 } else { 0 };
        let _ = send.send(update).await;
        sleep(if has_failed {
            backoff(failures)
        } else {
            PAUSE_MIN
        })
        .await;
        if !has_failed {
            notices.next(&client).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::status::tests::cluster;

    #[test]
    fn retries_slow_down_to_a_limit() {
        let waits = [1, 2, 3, 5, 6, u32::MAX].map(|failures| backoff(failures).as_millis());
        assert_eq!(waits, [500, 1000, 2000, 8000, 8000, 8000]);
    }

    #[test]
    fn vms_are_listed_only_after_a_change() {
        let before = cluster(3, &[]);
        let mut same = before.clone();
        same.nodes[1].last_contact_ms = Some(90);
        assert!(!vms_may_differ(&before, &same));
        assert!(vms_may_differ(
            &before,
            &ClusterView {
                applied: before.applied + 1,
                ..same.clone()
            }
        ));
        assert!(vms_may_differ(
            &before,
            &ClusterView {
                leader: None,
                ..same
            }
        ));
        assert!(vms_may_differ(&before, &cluster(3, &[2])));
    }
}
