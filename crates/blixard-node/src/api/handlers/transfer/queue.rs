//! Requests about the transfer queues of nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use axum::extract::State;
use blixard_core::{
    AuditOperation, EndpointId, ImageId, ImageName, NodeId, Rejection, State as ClusterState,
};
use serde::Deserialize;

use crate::api::faults::TransferFault;
use crate::api::messages::request::{Freshness, Query, RequestContext};
use crate::api::messages::response::Json;
use crate::api::services::forward::ById;
use crate::api::services::peer_client;
use crate::api::state::Server;
use blixard_agent::transfers::{Cancelled, FailureClass, Priority, TransferState, TransferStatus};
use blixard_api::{
    Fault, NodeTransfersView, PeerBytesView, QueuedState, QueuedView, TransferOrder,
    TransferStatsView,
};
use blixard_blobs::Direction;
use blixard_runtime::clock;
use blixard_runtime::metrics::{Counters, REUSED, outcome};

/// Latest deadline, in milliseconds from now: a month. A transfer that may take longer needs no deadline.
const DEADLINE_MS_MAX: u64 = 31 * 24 * 3600 * 1000;

pub(crate) async fn list(
    State(server): State<Server>,
    context: RequestContext,
) -> Json<Vec<NodeTransfersView>> {
    let silent = |node, why| {
        let stats = TransferStatsView::default();
        NodeTransfersView {
            node,
            silent: Some(why),
            transfers: Vec::new(),
            stats,
        }
    };
    let mut views =
        peer_client::query_others(&server, context.caller.0, "/transfers", silent).await;
    views.push(local_view(&server));
    views.sort_by_key(|view| view.node);
    Json(views)
}

/// Returns the transfers of this node.
pub(crate) fn local_view(server: &Server) -> NodeTransfersView {
    let listed = server.inner.transfers.list();
    let now = Instant::now();
    let pulled = server.inner.catalogs.names();
    let transfers = server.inner.raft.read(|state| {
        listed
            .into_iter()
            .filter_map(|(image, status)| queued(state, &pulled, image, status, now))
            .collect()
    });
    NodeTransfersView {
        node: server.inner.me,
        silent: None,
        transfers,
        stats: stats(server),
    }
}

/// Returns a transfer, or `None` if its image was just deleted and the queue is about to drop it.
fn queued(
    state: &ClusterState,
    pulled: &BTreeMap<ImageId, ImageName>,
    image: ImageId,
    status: TransferStatus,
    now: Instant,
) -> Option<QueuedView> {
    let TransferStatus {
        priority,
        progress,
        bytes_per_s,
        sources,
        failures,
        failure,
        deadline,
        ..
    } = status;
    let (state_word, retry_at) = match status.state {
        TransferState::Queued => (QueuedState::Queued, None),
        TransferState::Running => (QueuedState::Running, None),
        TransferState::Paused => (QueuedState::Paused, None),
        TransferState::Failed { retry_at } => (QueuedState::Failed, retry_at),
    };

    let missing = progress.bytes_total.saturating_sub(progress.bytes_done);
    let is_running = state_word == QueuedState::Running;
    Some(QueuedView {
        image: state
            .images
            .get(&image)
            .map(|image| &image.name)
            .or(pulled.get(&image))?
            .clone(),
        image_id: image,
        priority: priority.word().to_owned(),
        state: state_word,
        bytes_done: progress.bytes_done,
        bytes_total: progress.bytes_total,
        bytes_reused: progress.bytes_reused,
        bytes_zero: progress.bytes_zero,
        bytes_per_s,
        eta_ms: if is_running {
            missing.saturating_mul(1000).checked_div(bytes_per_s)
        } else {
            None
        },
        sources: if is_running { progress.sources } else { 0 },
        holders: sources
            .iter()
            .filter_map(|source| state.node_of(source))
            .map(|node| node.id)
            .collect(),
        failures,
        failure_class: failure
            .as_ref()
            .map(|failure| failure.class.word().to_owned()),
        failure: failure.map(|failure| failure.reason),
        retry_in_ms: retry_at.map(|at| ms_until(at, now)),
        deadline_in_ms: deadline.map(|at| ms_until(at, now)),
    })
}

fn ms_until(at: Instant, now: Instant) -> u64 {
    u64::try_from(at.saturating_duration_since(now).as_millis()).unwrap_or(u64::MAX)
}

/// Returns the counters of a family for these values of its one label.
fn counts<T: FromIterator<(String, u64)>>(
    family: &Counters<1>,
    label: &'static str,
    values: &[&'static str],
) -> T {
    values
        .iter()
        .map(|&value| {
            let count = family.get_or_create(&[(label, value.into())]).get();
            (value.to_owned(), count)
        })
        .collect()
}

fn stats(server: &Server) -> TransferStatsView {
    let limits = server.inner.transfers.limits();
    let sent = limits.moved_bytes(Direction::Up).read();
    let received = limits.moved_bytes(Direction::Down).read();
    let keys: BTreeSet<EndpointId> = sent.keys().chain(received.keys()).copied().collect();
    let peers = server.inner.raft.read(|state| {
        keys.iter()
            .map(|key| PeerBytesView {
                peer: state.node_of(key).map(|node| node.id),
                endpoint_id: *key,
                sent_bytes: sent.get(key).copied().unwrap_or(0),
                received_bytes: received.get(key).copied().unwrap_or(0),
            })
            .collect()
    });

    let metrics = &server.inner.metrics;
    let priorities = Priority::ALL.map(|priority| priority.word());
    let classes = FailureClass::ALL.map(|class| class.word());
    TransferStatsView {
        fetched_bytes: counts(&metrics.fetched_bytes, "priority", &priorities),
        reused_bytes: counts(&metrics.reused_bytes, "source", &REUSED),
        done: metrics.fetches.get_or_create(&outcome(true)).get(),
        failed: counts(&metrics.transfer_failures, "class", &classes),
        peers,
    }
}

/// Deadline of a transfer.
#[derive(Debug, Clone, Copy, Default, schemars::JsonSchema, Deserialize)]
pub(crate) struct Deadline {
    /// Time in milliseconds after which the transfer is given up, counted from when the node receives the request.
    /// Without a value, there is no deadline.
    #[schemars(range(min = 1, max = DEADLINE_MS_MAX))]
    deadline_ms: Option<u64>,
}

pub(crate) async fn fetch(
    State(server): State<Server>,
    context: RequestContext,
    ById(image): ById<ImageId>,
    Query(by): Query<Deadline>,
) -> Result<Json<NodeId>, Fault> {
    if by
        .deadline_ms
        .is_some_and(|ms| ms == 0 || ms > DEADLINE_MS_MAX)
    {
        let max_ms = DEADLINE_MS_MAX;
        return Err(TransferFault::DeadlineOutOfRange { max_ms }.into());
    }
    carry_out(&server, context, image, TransferOrder::Fetch, by).await
}

pub(crate) async fn pause(
    State(server): State<Server>,
    context: RequestContext,
    ById(image): ById<ImageId>,
) -> Result<Json<NodeId>, Fault> {
    carry_out(
        &server,
        context,
        image,
        TransferOrder::Pause,
        Deadline::default(),
    )
    .await
}

pub(crate) async fn resume(
    State(server): State<Server>,
    context: RequestContext,
    ById(image): ById<ImageId>,
) -> Result<Json<NodeId>, Fault> {
    carry_out(
        &server,
        context,
        image,
        TransferOrder::Resume,
        Deadline::default(),
    )
    .await
}

pub(crate) async fn cancel(
    State(server): State<Server>,
    context: RequestContext,
    ById(image): ById<ImageId>,
) -> Result<Json<NodeId>, Fault> {
    carry_out(
        &server,
        context,
        image,
        TransferOrder::Cancel,
        Deadline::default(),
    )
    .await
}

/// Carries out a request about a transfer to this node.
async fn carry_out(
    server: &Server,
    context: RequestContext,
    image: ImageId,
    request: TransferOrder,
    by: Deadline,
) -> Result<Json<NodeId>, Fault> {
    let me = server.inner.me;
    let transfers = &server.inner.transfers;

    match request {
        TransferOrder::Fetch => fetch_here(server, image, by).await?,
        TransferOrder::Pause if !transfers.pause(image).await? => {
            return Err(TransferFault::NotFound(me).into());
        }
        TransferOrder::Resume if !transfers.resume(image).await? => {
            return Err(TransferFault::NotFound(me).into());
        }
        TransferOrder::Pause | TransferOrder::Resume => {}
        TransferOrder::Cancel if server.inner.catalogs.cancel(image).await? => {}
        TransferOrder::Cancel => match transfers.cancel_request(image).await? {
            None => return Err(TransferFault::NotFound(me).into()),
            Some(Cancelled::Gone) => {}
            Some(Cancelled::Wanted(priority)) => {
                let reason = match priority {
                    Priority::Guest => "a guest there reads it",
                    Priority::Vm => "a VM there waits for it",
                    Priority::Operator | Priority::Copy => "the cluster keeps a copy there",
                    Priority::Prefetch => "the cluster prefetches a copy there",
                };
                return Err(TransferFault::InUse { node: me, reason }.into());
            }
        },
    }
    let operation = match request {
        TransferOrder::Fetch => AuditOperation::FetchImage,
        TransferOrder::Pause => AuditOperation::PauseTransfer,
        TransferOrder::Resume => AuditOperation::ResumeTransfer,
        TransferOrder::Cancel => AuditOperation::CancelTransfer,
    };
    let mut object = server.image_here(image);
    if let Some(ms) = by.deadline_ms {
        object += &format!(" deadline={ms}ms");
    }
    server.record(context.caller.0, operation, object);
    Ok(Json(me))
}

async fn fetch_here(server: &Server, image: ImageId, by: Deadline) -> Result<(), Fault> {
    let me = server.inner.me;
    let raft = &server.inner.raft;
    if !raft.read(|state| state.images.contains_key(&image)) {
        // The node that forwarded the request may have learned of the image before this one.
        server.read_barrier(Freshness::default()).await?;
    }
    let (manifest, shares) = raft.read(|state| {
        let image = state.images.get(&image).ok_or(Rejection::UnknownImage)?;
        let shares = state.nodes.get(&me).is_some_and(|node| node.shares_images);
        Ok::<_, Rejection>((image.manifest.clone(), shares))
    })?;
    if server.inner.images.is_complete(&manifest).await {
        return Ok(());
    }
    if !shares {
        return Err(TransferFault::NodeSharesNoImages(me).into());
    }
    let deadline = by.deadline_ms.map(|ms| clock::now().plus_ms(ms));
    Ok(server.inner.agent.request(image, deadline).await?)
}
