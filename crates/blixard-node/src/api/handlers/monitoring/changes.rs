//! Notices of changes, which spare dashboards from polling.
//!
//! Each node notices the changes of its own data. The queried node follows the nodes that have the data, and sends one
//! notice for all changes of a short time. A notice has no content: the client reads the data as usual.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use blixard_api::{ChangeView, Fault, Followed};
use blixard_core::{EndpointId, HEALTHY_WITHIN_MS, NodeId};
use blixard_runtime::{backoff, tasks};
use futures::StreamExt;
use futures::future::join_all;
use http_body_util::BodyExt;
use serde::Deserialize;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::sleep;

use crate::api::handlers::monitoring::peers;
use crate::api::messages::request::{Query, RequestContext};
use crate::api::messages::response::streamed;
use crate::api::services::peer_client;
use crate::api::state::Server;
use crate::api::state::server::endpoint_of;
use blixard_agent::transfers::TransferState;

/// Shortest time between two notices.
const NOTICE_GAP: Duration = Duration::from_millis(100);
/// Interval at which a node compares figures that change continuously with those of its last notice.
const COMPARE_EVERY: Duration = Duration::from_secs(1);
/// The same for paths, whose rates and losses are averages over a minute.
const COMPARE_PATHS_EVERY: Duration = Duration::from_secs(5);
/// Step in which the time since the last contact with a lost node counts as a change.
const SILENCE_STEP_MS: u64 = 10_000;
/// Shortest and longest wait before a node that does not answer is asked again.
const RETRY_WAITS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(15));

/// Selects the changes to follow.
#[derive(Debug, Clone, Copy, schemars::JsonSchema, Deserialize)]
pub(crate) struct ChangeQuery {
    /// The data.
    of: Followed,
    /// Only the data of this node, for transfers, limits, paths and figures. Without a value, that of all nodes.
    node: Option<NodeId>,
}

pub(crate) async fn watch(
    State(server): State<Server>,
    context: RequestContext,
    Query(query): Query<ChangeQuery>,
) -> Result<Response, Fault> {
    // An unknown node is refused before the stream begins.
    if let Some(node) = query.node {
        endpoint_of(&server, node)?;
    }
    Ok(notices(server, query, Some(context.caller.0)))
}

pub(crate) async fn watch_here(
    State(server): State<Server>,
    Query(query): Query<ChangeQuery>,
) -> Response {
    notices(
        server,
        ChangeQuery {
            node: None,
            ..query
        },
        None,
    )
}

/// Streams notices until the reader disconnects. With `Some(client)`, this node also follows the other nodes on behalf
/// of that client. With `None`, the reader is another member, which wants only the changes of this node.
fn notices(server: Server, query: ChangeQuery, client: Option<EndpointId>) -> Response {
    let (send, lines) = mpsc::channel(1);
    tasks::spawn(async move {
        let Ok(line) = serde_json::to_string(&ChangeView { of: query.of }) else {
            return;
        };
        let changed = Notify::new();
        // Every node has a replica of this data, so local changes count whichever node the query names.
        let is_shared = matches!(query.of, Followed::Cluster | Followed::Documents);
        let here = async {
            if is_shared || query.node.is_none_or(|node| node == server.inner.me) {
                follow_here(&server, query.of, &changed).await;
            }
        };
        let elsewhere = async {
            if let Some(client) = client {
                follow_others(&server, query, client, &changed).await;
            }
        };
        let sending = async {
            while send.send(Ok(format!("{line}\n").into())).await.is_ok() {
                sleep(NOTICE_GAP).await;
                changed.notified().await;
            }
        };
        // `biased` polls `here` before `sending`. So this node already watches its data when the first notice makes the
        // client read that data, and no change is missed.
        tokio::select! {
            _ = async { tokio::join!(biased; here, elsewhere, sending) } => {}
            () = send.closed() => {}
        }
    });
    streamed(lines, "application/x-ndjson")
}

/// Signals each change of this node's own data.
async fn follow_here(server: &Server, of: Followed, changed: &Notify) {
    let inner = &server.inner;
    match of {
        Followed::Documents => follow_watch(inner.documents.changes(), changed).await,
        Followed::Limits => follow_watch(inner.transfers.watch_settings(), changed).await,
        Followed::Figures => follow_watch(inner.history.recorded(), changed).await,
        Followed::Paths => compare(COMPARE_PATHS_EVERY, || paths(server), changed).await,
        Followed::Transfers => {
            tokio::join!(
                follow_watch(inner.transfers.changed(), changed),
                compare(COMPARE_EVERY, || progress_of_transfers(server), changed)
            );
        }
        _ => {
            let applied = async {
                let mut applied = inner.raft.watch();
                loop {
                    applied.changed().await;
                    changed.notify_one();
                }
            };
            // A cluster that loses its majority applies no more entries, so that change is found by polling.
            let contact = compare(COMPARE_EVERY, || Contact::of(server), changed);
            tokio::join!(applied, contact);
        }
    }
}

/// Returns the bytes and the rate of each running transfer.
fn progress_of_transfers(server: &Server) -> Vec<(u64, u64)> {
    let mut progress = Vec::new();
    for (_, transfer) in server.inner.transfers.list() {
        if transfer.state == TransferState::Running {
            progress.push((transfer.progress.bytes_done, transfer.bytes_per_s));
        }
    }
    progress
}

/// Summary of the Raft group that changes only when a dashboard would show something else.
#[derive(PartialEq)]
struct Contact {
    leader: Option<NodeId>,
    lost: Vec<NodeId>,
    /// Longest silence of a lost node, in steps of [`SILENCE_STEP_MS`].
    silence_steps: Option<u64>,
}

impl Contact {
    fn of(server: &Server) -> Self {
        let group = server.inner.raft.view();
        let mut lost = Vec::new();
        let mut longest_ms = None;
        for (node, silent_ms) in group.silent_ms {
            if silent_ms.is_none_or(|ms| ms > HEALTHY_WITHIN_MS) {
                lost.push(node);
                longest_ms = longest_ms.max(silent_ms);
            }
        }
        Self {
            leader: group.leader,
            lost,
            silence_steps: longest_ms.map(|ms| ms / SILENCE_STEP_MS),
        }
    }
}

async fn follow_watch<T>(mut source: watch::Receiver<T>, changed: &Notify) {
    while source.changed().await.is_ok() {
        changed.notify_one();
    }
}

/// Signals whenever a value differs from the one before.
async fn compare<T: PartialEq>(every: Duration, read: impl Fn() -> T, changed: &Notify) {
    let mut before = read();
    loop {
        sleep(every).await;
        if std::mem::replace(&mut before, read()) != before {
            changed.notify_one();
        }
    }
}

/// Returns this node's paths with rounded figures, so that noise is no change.
fn paths(server: &Server) -> Vec<impl PartialEq + use<>> {
    let mut summaries = Vec::new();
    for peer in peers::views(server) {
        let figures = [
            peer.round_trip_us.unwrap_or(0),
            peer.sent_bytes_per_s,
            peer.received_bytes_per_s,
        ];
        summaries.push((
            peer.node,
            peer.path,
            peer.via,
            peer.path_reason,
            peer.lost_permille,
            figures.map(keep_two_highest_bits),
        ));
    }
    summaries
}

fn keep_two_highest_bits(figure: u64) -> u64 {
    let dropped_bits = figure.checked_ilog2().unwrap_or(0).saturating_sub(1);
    (figure >> dropped_bits) << dropped_bits
}

/// Returns the other nodes that have the followed data.
fn sources(server: &Server, query: ChangeQuery) -> BTreeMap<NodeId, EndpointId> {
    let leader = server.inner.raft.view().leader;
    server.inner.raft.read(|state| {
        let mut sources = BTreeMap::new();
        for node in state.nodes.values() {
            let has_data = match query.of {
                Followed::Documents => false,
                Followed::Cluster => Some(node.id) == leader,
                _ => query.node.is_none_or(|only| only == node.id),
            };
            if has_data && node.id != server.inner.me {
                sources.insert(node.id, node.endpoint);
            }
        }
        sources
    })
}

/// Signals each change on the other nodes that have the data. For the cluster, that is the leader.
async fn follow_others(server: &Server, query: ChangeQuery, client: EndpointId, changed: &Notify) {
    loop {
        let followed = sources(server, query);
        let replaced = async {
            while sources(server, query) == followed {
                sleep(COMPARE_EVERY).await;
            }
        };
        let following = async {
            join_all(
                followed
                    .values()
                    .map(|peer| follow_member(server, *peer, client, query.of, changed)),
            )
            .await;
            std::future::pending().await
        };
        tokio::select! {
            () = replaced => changed.notify_one(),
            () = following => {}
        }
    }
}

/// Signals each notice of a member, and each loss of the connection to it. Never returns.
async fn follow_member(
    server: &Server,
    peer: EndpointId,
    client: EndpointId,
    of: Followed,
    changed: &Notify,
) {
    let mut failures = 0;
    loop {
        if let Ok(answer) = peer_client::changes(server, peer, client, of).await {
            let mut notices = answer.into_body().into_data_stream();
            while let Some(Ok(_)) = notices.next().await {
                failures = 0;
                changed.notify_one();
            }
            changed.notify_one();
        }
        failures += 1;
        sleep(backoff::after(failures, RETRY_WAITS.0, RETRY_WAITS.1)).await;
    }
}
