//! Public HTTP endpoint of a node, on TCP port `bind` + 1000. It serves only what may be public.
//!
//! `/bootstrap` gives the addresses that a joining node needs, `/healthz` shows that the process runs, `/readyz` shows
//! that the node can serve requests, and `/metrics` returns its metrics. No response contains a secret, and no request
//! changes anything. The endpoint starts before the node has joined, so that it can report why the node is not ready.
//! It stops when its task is dropped.

mod domains;
mod metrics;
mod process;
mod usage;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use blixard_core::HEALTHY_WITHIN_MS;
use http::StatusCode;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::api::state::Liveness;
use crate::config::HTTP_PORT_OFFSET;
use crate::listener;
use blixard_api::bootstrap::Bootstrap;
use blixard_consensus::Raft;
use blixard_runtime::metrics::{Counters, Metrics, PeerBytes};
use blixard_runtime::tasks;
use blixard_telemetry::history::History;
use blixard_transport::Transport;

/// Maximum size of a request head: several times what a browser or a scraper sends. Request bodies are not read.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// Time limit for sending a request, and for a connection that is idle between two requests.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum duration of a connection. Each response takes less than a second.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// Startup state of the node.
#[derive(Debug, Clone)]
pub(crate) enum Stage {
    /// The node is not a member yet, for this reason.
    Starting(String),
    /// The node is a member of its cluster.
    Member(Bootstrap),
}

/// Sources of the responses.
#[derive(Clone)]
pub(crate) struct Sources {
    pub(crate) stage: watch::Receiver<Stage>,
    /// True while a leader exists that a majority follows.
    pub(crate) contact: watch::Receiver<bool>,
    pub(crate) raft: Raft,
    pub(crate) liveness: Liveness,
    pub(crate) transport: Transport,
    pub(crate) metrics: Arc<Metrics>,
    /// Image content sent to and received from each peer.
    pub(crate) sent_bytes: Arc<PeerBytes>,
    pub(crate) received_bytes: Arc<PeerBytes>,
    /// Received image content, by the reason of its fetch.
    pub(crate) received_by_reason: Counters<1>,
    /// Measures the use of the host and of its VMs.
    pub(crate) history: History,
    pub(crate) proxy: blixard_agent::network::DomainProxy,
    /// False if no metric may have the name of a VM.
    pub(crate) names_vms: bool,
    /// True if the metrics have the use of each running VM, provided that they may name VMs.
    pub(crate) has_vm_usage: bool,
}

/// Binds the endpoint's port.
///
/// # Errors
/// Fails when the port cannot be bound.
pub(crate) async fn listen(bind: SocketAddr) -> anyhow::Result<TcpListener> {
    let port = bind
        .port()
        .checked_add(HTTP_PORT_OFFSET)
        .context("the port is too high for the HTTP port, which is 1000 higher")?;
    let address = SocketAddr::new(bind.ip(), port);
    listener::bind(address)
        .await
        .with_context(|| format!("bind TCP {address}, the HTTP port of a node at {bind}"))
}

/// Serves requests for as long as the node runs. Never returns.
pub(crate) async fn run(listener: Arc<TcpListener>, sources: Sources) {
    let app = axum::Router::new()
        .route("/bootstrap", get(bootstrap))
        .route("/healthz", get(async || "ok\n"))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
        .fallback(async || {
            (
                StatusCode::NOT_FOUND,
                "not found: this port serves /bootstrap, /healthz, /readyz and /metrics\n",
            )
        })
        .with_state(sources);
    serve(listener, app).await;
}

async fn serve(listener: Arc<TcpListener>, app: axum::Router) {
    let serve = |stream, _| {
        let serving = hyper::server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_TIMEOUT)
            .max_buf_size(HEAD_BYTES_MAX)
            .serve_connection(TokioIo::new(stream), TowerToHyperService::new(app.clone()));
        // Errors here are caused by the client: a broken connection, or data that is not HTTP.
        async { drop(tokio::time::timeout(CONNECTION_TIMEOUT, serving).await) }
    };
    listener::accept(&listener, serve).await;
}

async fn bootstrap(State(sources): State<Sources>) -> Response {
    match &*sources.stage.borrow() {
        Stage::Starting(why) => {
            (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")).into_response()
        }
        Stage::Member(facts) => axum::Json(facts.clone()).into_response(),
    }
}

async fn readyz(State(sources): State<Sources>) -> Response {
    match why_not_ready(&sources) {
        Some(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")).into_response(),
        None => "ready\n".into_response(),
    }
}

fn why_not_ready(sources: &Sources) -> Option<String> {
    if let Stage::Starting(why) = &*sources.stage.borrow() {
        return Some(why.clone());
    }
    let view = sources.raft.view();
    if view.stopped.is_some() {
        return view.stopped;
    }

    let is_led = view.leader.is_some()
        && !view.lacks_majority(HEALTHY_WITHIN_MS)
        && *sources.contact.borrow();
    if is_led {
        return None;
    }
    let why = "no leader with a majority of the voters is known: too few voters may be running";
    Some(why.to_owned())
}

async fn metrics(State(sources): State<Sources>) -> Response {
    let kind = [(
        http::header::CONTENT_TYPE,
        "application/openmetrics-text; version=1.0.0; charset=utf-8",
    )];
    let history = sources.history.clone();
    let readings = tasks::blocking(move || history.readings()).await;
    let readings = readings.unwrap_or_default();
    (kind, metrics::text(&sources, readings.as_deref())).into_response()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn an_idle_connection_ends_with_the_endpoint() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut scraper = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let app = axum::Router::new().route("/healthz", get(async || "ok\n"));
        let serving = tokio::spawn(serve(Arc::new(listener), app));
        scraper
            .write_all(b"GET /healthz HTTP/1.1\r\nhost: x\r\n\r\n")
            .await
            .unwrap();
        let mut status = [0; 12];
        scraper.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
        serving.abort();
        let mut rest = Vec::new();
        let ended = tokio::time::timeout(HEAD_TIMEOUT / 2, scraper.read_to_end(&mut rest)).await;
        assert!(ended.is_ok(), "the connection stays open until its timeout");
    }
}
