//! Requests about the recipients of notifications.

use axum::extract::State;
use blixard_api::{Fault, FaultKind, RecipientView};
use blixard_core::{Change, Recipient, RecipientName, Rejection};

use super::{Body, Freshness, Json, Path, RequestContext, Server};
use crate::notify::Destination;

/// Lists the recipients. The leader answers, because only it knows why deliveries fail.
pub(super) async fn list(State(server): State<Server>) -> Result<Json<Vec<RecipientView>>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let notifications = server.inner.raft.read(|state| state.notifications.clone());
    let view = |(name, (recipient, _)): (&RecipientName, &(Recipient, u64))| RecipientView {
        name: name.clone(),
        kind: recipient.kind,
        address: Destination::parse(recipient).map(|parsed| parsed.shown()).unwrap_or_default(),
        topics: recipient.topics.clone(),
        waiting: notifications.waiting_for(name).count(),
        failure: server.inner.notifier.failure(name),
    };
    Ok(Json(notifications.recipients.iter().map(view).collect()))
}

pub(super) async fn add(
    State(server): State<Server>,
    Path(name): Path<RecipientName>,
    Body(context, recipient): Body<Recipient>,
) -> Result<Json<()>, Fault> {
    Destination::parse(&recipient).map_err(|error| Fault::bad_request(format!("{error:#}")))?;
    server.change(context, Change::AddRecipient { name, recipient }).await?;
    Ok(Json(()))
}

pub(super) async fn remove(
    State(server): State<Server>,
    context: RequestContext,
    Path(name): Path<RecipientName>,
) -> Result<Json<()>, Fault> {
    server.change(context, Change::RemoveRecipient(name)).await?;
    Ok(Json(()))
}

/// Sends a test message from the leader, which also sends the notifications.
pub(super) async fn test(State(server): State<Server>, Path(name): Path<RecipientName>) -> Result<Json<()>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let recipient = server.inner.raft.read(|state| state.notifications.recipients.get(&name).cloned());
    let (recipient, _) = recipient.ok_or_else(|| Rejection::UnknownRecipient(name.clone()))?;
    server.inner.notifier.test(&recipient).await.map_err(|error| {
        Fault::new(FaultKind::Conflict, format!("node {} failed to send to {name}: {error:#}", server.inner.me))
    })?;
    Ok(Json(()))
}
