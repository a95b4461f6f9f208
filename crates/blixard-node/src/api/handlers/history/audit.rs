//! Requests about the audit trail, which records each requested write and its outcome.

use axum::extract::State;
use axum::response::Response;
use blixard_core::{AUDIT_MAX, Actor, AuditEntry};
use blixard_runtime::tasks;
use bytes::Bytes;
use serde::Deserialize;
use tokio::sync::mpsc;

use crate::api::messages::request::{Freshness, Query};
use crate::api::messages::response::{CHUNKS_WAITING_MAX, Json, streamed};
use crate::api::state::Server;
use blixard_api::{AuditView, Fault};

/// Selects entries of the audit trail.
#[derive(Debug, Clone, Copy, schemars::JsonSchema, Deserialize)]
pub(crate) struct AuditQuery {
    /// Number of entries, counted from the latest one.
    #[serde(default = "no_limit")]
    last: usize,
}

fn no_limit() -> usize {
    AUDIT_MAX
}

fn view(entry: &AuditEntry) -> AuditView {
    let (client, node) = match entry.by {
        Actor::Client(key) => (Some(key), None),
        Actor::Node(node) => (None, Some(node)),
    };
    AuditView {
        number: entry.number,
        at: entry.at,
        client,
        client_name: entry.client_name.clone(),
        node,
        deed: entry.deed,
        action: Some(entry.action()),
        object: entry.object.clone(),
        rejection: entry.rejection.as_ref().map(ToString::to_string),
    }
}

fn after(server: &Server, number: u64, max: usize) -> Vec<AuditView> {
    server
        .inner
        .raft
        .read(|state| state.audit.after(number, max).map(view).collect())
}

pub(crate) async fn list(
    State(server): State<Server>,
    Query(query): Query<AuditQuery>,
    Query(freshness): Query<Freshness>,
) -> Result<Json<Vec<AuditView>>, Fault> {
    server.read_barrier(freshness).await?;
    Ok(Json(after(&server, 0, query.last)))
}

/// Streams one JSON line per entry: the latest ones, and then new ones until the reader disconnects.
pub(crate) async fn watch(
    State(server): State<Server>,
    Query(query): Query<AuditQuery>,
) -> Result<Response, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let (send, lines) = mpsc::channel::<std::io::Result<Bytes>>(CHUNKS_WAITING_MAX);
    tasks::spawn(async move {
        let mut applied = server.inner.raft.watch();
        applied.notice();
        let mut seen = server.inner.raft.read(|state| state.audit.count);
        let mut fresh = after(&server, 0, query.last);
        loop {
            for entry in fresh {
                seen = seen.max(entry.number);
                let Ok(mut line) = serde_json::to_vec(&entry) else {
                    return;
                };
                line.push(b'\n');
                if send.send(Ok(line.into())).await.is_err() {
                    return;
                }
            }
            tokio::select! {
                () = applied.changed() => {}
                () = send.closed() => return,
            }
            fresh = after(&server, seen, AUDIT_MAX);
        }
    });
    Ok(streamed(lines, "application/x-ndjson"))
}
