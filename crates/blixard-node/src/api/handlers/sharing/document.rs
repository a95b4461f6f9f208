//! Requests about documents. None of them needs a leader: the queried node answers from its own data.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::body::Body as RawBody;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use blixard_core::limits::DOCUMENT_VALUE_BYTES_MAX;
use blixard_core::{AuditOperation, DocumentKey, DocumentName, ShareId};
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use serde::Deserialize;
use tokio::sync::mpsc;

use crate::api::faults::{self, SharingFault};
use crate::api::messages::body::Body;
use crate::api::messages::request::{Path, Query, RequestContext, new_id};
use crate::api::messages::response::{BYTES, CHUNKS_WAITING_MAX, Json, streamed};
use crate::api::state::Server;
use blixard_api::{
    CreateDocumentShare, CreatedDocumentShare, DocumentShareView, DocumentView, EntryView, Fault,
    JoinDocument, OriginView,
};
use blixard_runtime::{clock, tasks};
use blixard_sharing::documents::{
    DocumentError, DocumentShare, DocumentTicket, Entry, Found, Listed, TICKET_NODES_MAX,
};

/// Time for which changes are collected before a watcher is updated, because each update reads every watched key.
const BATCH_DELAY: Duration = Duration::from_millis(20);

/// Selects keys by their prefix.
#[derive(Debug, Clone, Default, schemars::JsonSchema, Deserialize)]
pub(crate) struct PrefixQuery {
    /// Only keys that begin with this text.
    #[serde(default)]
    prefix: String,
}

/// Selects current or all entries.
#[derive(Debug, Clone, Copy, Default, schemars::JsonSchema, Deserialize)]
pub(crate) struct AllQuery {
    /// True for the last write of each node to each key, deletions included. False for current values only.
    #[serde(default)]
    all: bool,
}

/// Selects a key.
#[derive(Debug, Clone, schemars::JsonSchema, Deserialize)]
pub(crate) struct KeyQuery {
    /// Key in the document.
    key: DocumentKey,
}

impl Server {
    fn entry_view(&self, entry: &Entry, latest: bool, here: bool) -> EntryView {
        EntryView {
            key: entry.key.clone(),
            bytes: entry.bytes,
            hash: entry.hash,
            written_at: entry.written_at(),
            written_by: entry.author,
            node: self
                .inner
                .raft
                .read(|state| state.node_of(&entry.author).map(|node| node.id)),
            deleted: entry.is_deleted(),
            latest,
            here,
        }
    }
}

pub(crate) async fn list(State(server): State<Server>) -> Result<Json<Vec<DocumentView>>, Fault> {
    Ok(Json(
        server
            .inner
            .documents
            .list()
            .await?
            .into_iter()
            .map(document_view)
            .collect(),
    ))
}

fn document_view(listed: Listed) -> DocumentView {
    let origin = listed.origin.map(|(write, contact)| OriginView {
        write,
        met_at: contact.met_at,
        failure: contact.failure,
    });
    DocumentView {
        name: listed.name,
        keys: listed.keys,
        bytes: listed.bytes,
        origin,
    }
}

fn share_view((id, share): (ShareId, DocumentShare)) -> DocumentShareView {
    let expired = share.is_expired(clock::now());
    let DocumentShare {
        write,
        created_at,
        expires_at,
        ..
    } = share;
    DocumentShareView {
        id,
        write,
        expired,
        created_at,
        expires_at,
    }
}

pub(crate) async fn share(
    State(server): State<Server>,
    Path(document): Path<DocumentName>,
    Body(context, request): Body<CreateDocumentShare>,
) -> Result<Json<CreatedDocumentShare>, Fault> {
    if request.ttl_ms == Some(0) {
        return Err(SharingFault::TicketWithoutLifetime.into());
    }
    let id = ShareId(new_id(context)?);
    let expires_at = request.ttl_ms.map(|ttl_ms| clock::now().plus_ms(ttl_ms));
    let nodes = server.addresses(TICKET_NODES_MAX);
    let shared = server
        .inner
        .documents
        .share(id, &document, request.write, expires_at, nodes)
        .await;
    let (ticket, share) = shared.map_err(|error| match error {
        // This is a retry. The first try created the ticket, which was lost with the response.
        DocumentError::ShareExists(share) => Fault::from(SharingFault::DocumentTicketLost {
            document: document.clone(),
            share,
        }),
        other => other.into(),
    })?;
    tracing::info!(client = %context.caller.0.short(), share = %id, %document, write = request.write, "document ticket created");
    let right = if request.write { "write" } else { "read" };
    server.record(
        context.caller.0,
        AuditOperation::ShareDocument,
        format!("{document} {right} {id}"),
    );
    Ok(Json(CreatedDocumentShare {
        ticket: ticket.to_string(),
        share: share_view((id, share)),
    }))
}

pub(crate) async fn shares(
    State(server): State<Server>,
    Path(document): Path<DocumentName>,
) -> Result<Json<Vec<DocumentShareView>>, Fault> {
    let mut shares: Vec<_> = server
        .inner
        .documents
        .shares(&document)
        .await?
        .into_iter()
        .map(share_view)
        .collect();
    shares.sort_by_key(|share| share.created_at);
    Ok(Json(shares))
}

pub(crate) async fn stop_share(
    State(server): State<Server>,
    context: RequestContext,
    Path((document, share)): Path<(DocumentName, ShareId)>,
) -> Result<Json<()>, Fault> {
    if !server.inner.documents.stop_share(&document, share).await? {
        return Err(SharingFault::TicketNotFound { document, share }.into());
    }
    tracing::info!(client = %context.caller.0.short(), %share, %document, "document ticket revoked");
    server.record(
        context.caller.0,
        AuditOperation::UnshareDocument,
        format!("{document} {share}"),
    );
    Ok(Json(()))
}

pub(crate) async fn join(
    State(server): State<Server>,
    Path(document): Path<DocumentName>,
    Body(context, request): Body<JoinDocument>,
) -> Result<Json<()>, Fault> {
    let ticket = request.ticket.parse::<DocumentTicket>();
    let ticket = ticket.map_err(|error| faults::sharing::of_ticket(&error))?;
    server.inner.documents.join(&document, &ticket).await?;
    tracing::info!(client = %context.caller.0.short(), %document, "joined a document of another cluster");
    server.record(
        context.caller.0,
        AuditOperation::JoinDocument,
        document.to_string(),
    );
    Ok(Json(()))
}

pub(crate) async fn leave(
    State(server): State<Server>,
    context: RequestContext,
    Path(document): Path<DocumentName>,
) -> Result<Json<()>, Fault> {
    server.inner.documents.leave(&document).await?;
    tracing::info!(client = %context.caller.0.short(), %document, "left a document of another cluster");
    server.record(
        context.caller.0,
        AuditOperation::LeaveDocument,
        document.to_string(),
    );
    Ok(Json(()))
}

pub(crate) async fn create(
    State(server): State<Server>,
    Path(document): Path<DocumentName>,
) -> Result<Json<()>, Fault> {
    server.inner.documents.create(&document).await?;
    Ok(Json(()))
}

pub(crate) async fn entries(
    State(server): State<Server>,
    Path(document): Path<DocumentName>,
    Query(keys): Query<PrefixQuery>,
    Query(which): Query<AllQuery>,
) -> Result<Json<Vec<EntryView>>, Fault> {
    let found = server
        .inner
        .documents
        .entries(&document, &keys.prefix, which.all)
        .await?;
    Ok(Json(
        found
            .iter()
            .map(|found| server.entry_view(&found.entry, found.is_current, found.has_value))
            .collect(),
    ))
}

pub(crate) async fn get(
    State(server): State<Server>,
    Path(document): Path<DocumentName>,
    Query(KeyQuery { key }): Query<KeyQuery>,
) -> Result<Response, Fault> {
    let (_, value) = server.inner.documents.get(&document, &key).await?;
    Ok(([(CONTENT_TYPE, BYTES)], value).into_response())
}

pub(crate) async fn set(
    State(server): State<Server>,
    Path(document): Path<DocumentName>,
    Query(KeyQuery { key }): Query<KeyQuery>,
    body: RawBody,
) -> Result<Json<EntryView>, Fault> {
    let bytes_max = usize::try_from(DOCUMENT_VALUE_BYTES_MAX).unwrap_or(usize::MAX);
    let value = match Limited::new(body, bytes_max).collect().await {
        Ok(value) => value,
        Err(error) if error.is::<LengthLimitError>() => return Err(DocumentError::TooLarge.into()),
        Err(error) => {
            let reason = error.to_string();
            return Err(SharingFault::ValueInterrupted { reason }.into());
        }
    };
    let entry = server
        .inner
        .documents
        .set(&document, &key, value.to_bytes().to_vec())
        .await?;
    Ok(Json(server.entry_view(&entry, true, true)))
}

pub(crate) async fn delete(
    State(server): State<Server>,
    Path(document): Path<DocumentName>,
    Query(KeyQuery { key }): Query<KeyQuery>,
) -> Result<Json<EntryView>, Fault> {
    let entry = server.inner.documents.delete(&document, &key).await?;
    Ok(Json(server.entry_view(&entry, true, true)))
}

/// Streams one JSON line per key: the existing ones, and then each that is written or deleted, as soon as its value is
/// on this node. The stream ends when the reader disconnects.
pub(crate) async fn watch(
    State(server): State<Server>,
    Path(document): Path<DocumentName>,
    Query(keys): Query<PrefixQuery>,
) -> Result<Response, Fault> {
    let documents = server.inner.documents.clone();
    let mut changes = documents.changes();
    // Reports errors in the request before the response begins.
    let mut found = documents.entries(&document, &keys.prefix, true).await?;
    let (send, lines) = mpsc::channel::<std::io::Result<Bytes>>(CHUNKS_WAITING_MAX);
    tasks::spawn(async move {
        let mut sent: BTreeMap<DocumentKey, Entry> = BTreeMap::new();
        let mut is_first = true;
        loop {
            for Found { entry, .. } in found
                .into_iter()
                .filter(|found| found.is_current && found.has_value)
            {
                if sent.get(&entry.key) == Some(&entry) {
                    continue;
                }
                // Skips keys that were deleted before the stream began.
                if !(is_first && entry.is_deleted()) {
                    let Ok(mut line) = serde_json::to_vec(&server.entry_view(&entry, true, true))
                    else {
                        return;
                    };
                    line.push(b'\n');
                    if send.send(Ok(line.into())).await.is_err() {
                        return;
                    }
                }
                sent.insert(entry.key.clone(), entry);
            }
            is_first = false;
            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return },
                () = send.closed() => return,
            }
            tokio::time::sleep(BATCH_DELAY).await;
            changes.borrow_and_update();
            found = match documents.entries(&document, &keys.prefix, true).await {
                Ok(found) => found,
                Err(error) => {
                    // Tells the reader that the stream did not end normally.
                    let _ = send.send(Err(std::io::Error::other(error))).await;
                    return;
                }
            };
        }
    });
    Ok(streamed(lines, "application/x-ndjson"))
}
