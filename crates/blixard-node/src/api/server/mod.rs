//! Server side of the control API: it authorizes callers, serves reads and turns other requests into commands.

mod audit;
mod audit_queue;
mod body;
mod cache;
mod catalogs;
mod changes;
mod clients;
mod clocks;
mod cluster;
mod compare;
mod console;
mod definitions;
mod departure;
mod doctor;
mod documents;
mod events;
pub(crate) mod extract;
mod forward;
mod guests;
mod handler;
mod images;
mod leadership;
mod liveness;
mod logins;
mod logs;
mod monitoring;
mod notifications;
mod openapi;
mod outage;
mod peer;
mod peer_client;
mod peers;
mod queue;
mod rate_limits;
mod reach;
mod recovery;
mod relays;
pub(super) mod routes;
mod shares;
pub(crate) mod tokens;
mod tunnels;
mod view;
mod vms;

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use axum::extract::{FromRequestParts, MatchedPath, Request};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use blixard_core::{
    Actor, Answer, BlobHash, Change, ClientRole, Command, ContentHash, EndpointId, NodeId, RequestId, RequestKey,
};
use http::StatusCode;
use http::request::Parts;
use tracing::{Instrument, info_span};

use crate::agent::Agent;
use crate::catalogs::Catalogs;
use crate::dashboard::Dashboard;
use crate::documents::Documents;
use crate::history::History;
use crate::logs::Logs;
use crate::notify::Notifier;
use crate::shares::Shares;
use crate::transfers::Transfers;
use audit_queue::AuditQueue;
use blixard_api::headers::REQUEST_HEADER;
use blixard_api::{Fault, FaultKind, LocalApi};
use blixard_blobs::Images;
use blixard_consensus::Raft;
use blixard_hypervisor::Driver;
use blixard_runtime::clock;
use blixard_runtime::metrics::{Metrics, observe};
use blixard_runtime::trace;
use blixard_transport::http::{self as transport_http, Caller, Requests};
use blixard_transport::{Handler, PeerAddress, Transport};
use body::Body;
use console::Consoles;
pub(crate) use departure::Departure;
pub(crate) use doctor::HostChecks;
use images::Upload;
pub(crate) use liveness::{Liveness, NodeContacts};

/// Largest JSON body: user data of 64 KiB, escaped, with a margin.
const BODY_BYTES_MAX: usize = 1 << 20;
/// Content type of raw bytes.
const BYTES: &str = "application/octet-stream";
/// Most requests of one client that are processed at once, including followed logs and open consoles.
const REQUESTS_PER_CLIENT_MAX: usize = 256;
/// Most requests of one member that are processed at once. A member forwards the requests of all its clients.
const REQUESTS_PER_MEMBER_MAX: usize = 4096;

impl Deref for Inner {
    type Target = ApiServices;

    fn deref(&self) -> &ApiServices {
        &self.services
    }
}

/// State that all request handlers share. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Server {
    inner: Arc<Inner>,
}

/// Services that request handlers use, and the number of this node.
pub(crate) struct ApiServices {
    pub(crate) me: NodeId,
    pub(crate) raft: Raft,
    pub(crate) transport: Transport,
    pub(crate) images: Images,
    pub(crate) documents: Documents,
    pub(crate) transfers: Transfers,
    pub(crate) shares: Shares,
    pub(crate) catalogs: Catalogs,
    pub(crate) agent: Agent,
    pub(crate) driver: Arc<dyn Driver>,
    /// True if the last periodic check has reached a leader.
    pub(crate) contact: tokio::sync::watch::Receiver<bool>,
    pub(crate) liveness: Liveness,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) history: History,
    pub(crate) logs: Logs,
    pub(crate) notifier: Notifier,
    pub(crate) dashboard: Option<Dashboard>,
    pub(crate) host_checks: HostChecks,
    pub(crate) departure: Departure,
}

struct Inner {
    services: ApiServices,
    /// Uploaded blobs that are not yet part of an image or a share.
    uploads: Mutex<BTreeMap<BlobHash, Upload>>,
    /// Actions for clients that wait to be recorded in the audit trail.
    audit_queue: AuditQueue,
    consoles: Consoles,
    tunnels: tunnels::Tunnels,
}

impl Server {
    pub(crate) fn new(services: ApiServices) -> Self {
        let audit_queue = AuditQueue::new(services.raft.clone());
        Self {
            inner: Arc::new(Inner {
                services,
                uploads: Mutex::default(),
                audit_queue,
                consoles: Consoles::default(),
                tunnels: tunnels::Tunnels::default(),
            }),
        }
    }

    /// Returns the handler of the control API.
    pub(crate) fn handler(&self) -> Handler {
        let (app, requests) = (self.routes(), Requests::new(REQUESTS_PER_CLIENT_MAX));
        blixard_transport::handler(move |connection| transport_http::serve(requests.clone(), connection, app.clone()))
    }

    /// Returns the control API for callers in this process.
    pub(crate) fn local(&self) -> LocalApi {
        LocalApi::new(self.routes(), self.inner.transport.access().clone())
    }

    /// Returns the handler of requests between members.
    pub(crate) fn peer_handler(&self) -> Handler {
        let (app, requests) = (peer::router(self.clone()), Requests::new(REQUESTS_PER_MEMBER_MAX));
        blixard_transport::handler(move |connection| transport_http::serve(requests.clone(), connection, app.clone()))
    }

    fn routes(&self) -> axum::Router {
        let metrics = self.inner.metrics.clone();
        routes::all(self)
            // Applies to bodies that are read whole. An upload is a stream that goes straight into the blob store.
            .layer(body_limit())
            .fallback(async || Fault::not_found("the API has no such path"))
            .method_not_allowed_fallback(async || {
                (StatusCode::METHOD_NOT_ALLOWED, Json(Fault::bad_request("the path does not support this method")))
            })
            .layer(axum::middleware::from_fn(move |request, next| with_metrics(metrics.clone(), request, next)))
            .with_state(self.clone())
    }

    /// Returns the addresses of up to `max` nodes for a ticket, this node first.
    fn addresses(&self, max: usize) -> Vec<PeerAddress> {
        let me = self.inner.transport.address();
        let others = self.inner.raft.read(|state| {
            let others = state.nodes.values().filter(|node| node.endpoint != me.endpoint).take(max.saturating_sub(1));
            let address = |node: &blixard_core::Node| PeerAddress {
                endpoint: node.endpoint,
                addresses: node.addresses.clone(),
                relay_url: node.relay_url.clone(),
            };
            others.map(address).collect::<Vec<_>>()
        });
        std::iter::once(me).chain(others).collect()
    }

    /// Waits until reads on this node see every write that was acknowledged before. Does not wait if the caller accepts
    /// stale data.
    async fn read_barrier(&self, freshness: Freshness) -> Result<(), Fault> {
        if !freshness.stale {
            self.inner.raft.barrier().await?;
        }
        Ok(())
    }

    /// Returns the earlier answer if this request was already carried out, or a fault if its id belongs to another
    /// request. Handlers call this before they look up objects by name: an object that the first try removed no longer
    /// exists, and must not be reported as missing.
    fn earlier_answer(&self, context: RequestContext) -> Option<Result<Answer, Fault>> {
        let request = RequestKey { id: context.id?, content: context.content };
        Some(self.inner.raft.read(|state| state.answer_to(request))?.map_err(Fault::from))
    }

    /// Returns a fault unless the client has the role `least` or a higher one.
    async fn check_role(&self, client: EndpointId, least: ClientRole) -> Result<(), Fault> {
        let check = || self.inner.raft.read(|state| state.client_may(client, least).map(drop));
        if check().is_ok() {
            return Ok(());
        }
        // A role that was just granted through another node may not have arrived here. Without a leader it never
        // arrives, and the role that this node knows applies.
        let _ = self.read_or_fall_back().await;
        Ok(check()?)
    }

    /// Proposes a change in the name of the caller.
    async fn change(&self, context: RequestContext, change: Change) -> Result<Answer, Fault> {
        // A leader of an older release cannot decode a command of a later level, so it could not say why it fails.
        let check_level = || self.inner.raft.read(|state| state.check_level(&change));
        if check_level().is_err() {
            self.inner.raft.barrier().await?;
            check_level()?;
        }

        let by = Actor::Client(context.caller.0);
        // Generates an id if the caller sent none, because the command may be sent to more than one leader.
        let id = match context.id {
            Some(id) => id,
            None => {
                let mut id = RequestId([0; 16]);
                getrandom::fill(&mut id.0).map_err(|error| Fault::new(FaultKind::Internal, error))?;
                id
            }
        };
        let request = Some(RequestKey { id, content: context.content });
        let command = Command { request, at: clock::now(), by, change };
        Ok(self.inner.raft.propose(&command).await??)
    }
}

fn body_limit() -> axum::extract::DefaultBodyLimit {
    axum::extract::DefaultBodyLimit::max(BODY_BYTES_MAX)
}

/// Processes a request, and records its route, method, status and duration as metrics.
async fn with_metrics(metrics: Arc<Metrics>, request: Request, next: Next) -> Response {
    // The route and not the path: a path has names that users choose, and metrics need few different labels.
    let route = request.extensions().get::<MatchedPath>().map(|route| route.as_str().to_owned());
    let route = route.unwrap_or_else(|| "unknown".to_owned());
    let method = match request.method().as_str() {
        known @ ("GET" | "POST" | "PUT" | "DELETE") => known.to_owned(),
        _ => "OTHER".to_owned(),
    };
    let parent = request.headers().get(trace::HEADER).and_then(|value| value.to_str().ok()?.parse().ok());
    let span =
        trace::under(parent, || info_span!(target: trace::TARGET, "request", otel.name = %format!("{method} {route}")));
    let start = Instant::now();
    let answer = next.run(request).instrument(span).await;
    observe(&metrics.api_times.get_or_create(&[("route", route.clone().into())]), start.elapsed());
    let labels =
        [("route", route.into()), ("method", method.into()), ("status", answer.status().as_str().to_owned().into())];
    metrics.api_requests.get_or_create(&labels).inc();
    answer
}

/// Caller of a request, and the keys that identify the request. For requests with a body, [`Body`] contains it.
#[derive(Debug, Clone, Copy)]
struct RequestContext {
    caller: Caller,
    id: Option<RequestId>,
    content: ContentHash,
}

impl RequestContext {
    fn of(parts: &Parts, body: &[u8]) -> Result<Self, Fault> {
        let caller = parts.extensions.get::<Caller>().copied();
        let caller = caller.ok_or_else(|| Fault::new(FaultKind::Forbidden, "the caller is unknown"))?;
        let id = match parts.headers.get(REQUEST_HEADER) {
            None => None,
            Some(text) => {
                let id = text.to_str().ok().and_then(|text| text.parse().ok());
                Some(id.ok_or_else(|| Fault::bad_request(format!("{REQUEST_HEADER} must be 32 hexadecimal digits")))?)
            }
        };
        // Hashes the names and bytes as they were sent, not the objects that they stand for. A retry sends the same
        // bytes, but a name may stand for another object by then.
        let content = hash_of(&[&caller.0.0, parts.method.as_str().as_bytes(), parts.uri.path().as_bytes(), body]);
        Ok(Self { caller, id, content })
    }

    /// Makes the request specific to `node`. The same bytes mean another request when they are sent to another node.
    fn on_node(self, node: NodeId) -> Self {
        Self { content: hash_of(&[&self.content.0, &node.0.to_le_bytes()]), ..self }
    }
}

fn hash_of(pieces: &[&[u8]]) -> ContentHash {
    let mut hasher = blake3::Hasher::new();
    for piece in pieces {
        // Includes the lengths, so that different lists of pieces never hash the same bytes.
        hasher.update(&(piece.len() as u64).to_le_bytes()).update(piece);
    }
    let mut hash = ContentHash([0; 16]);
    hasher.finalize_xof().fill(&mut hash.0);
    hash
}

impl<S: Send + Sync> FromRequestParts<S> for RequestContext {
    type Rejection = Fault;
    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Fault> {
        Self::of(parts, &[])
    }
}

/// Selects between a current and a possibly outdated read (`?stale=true`).
#[derive(Debug, Clone, Copy, Default, schemars::JsonSchema, serde::Deserialize)]
struct Freshness {
    /// True to read from the queried node without asking the leader. The response may be out of date.
    #[serde(default)]
    stale: bool,
}

/// Path parameters. Malformed ones give the same kind of fault as a malformed body, as with [`Query`].
struct Path<T>(T);

impl<S: Send + Sync, T: serde::de::DeserializeOwned + Send> FromRequestParts<S> for Path<T> {
    type Rejection = Fault;
    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Fault> {
        let path = axum::extract::Path::<T>::from_request_parts(parts, state).await;
        path.map(|axum::extract::Path(value)| Self(value))
            .map_err(|rejection| Fault::bad_request(rejection.body_text()))
    }
}

struct Query<T>(T);

impl<S: Send + Sync, T: serde::de::DeserializeOwned> FromRequestParts<S> for Query<T> {
    type Rejection = Fault;
    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Fault> {
        let query = axum::extract::Query::<T>::from_request_parts(parts, state).await;
        query
            .map(|axum::extract::Query(value)| Self(value))
            .map_err(|rejection| Fault::bad_request(rejection.body_text()))
    }
}

/// Response with a JSON body.
struct Json<T>(T);

impl<T: serde::Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        axum::Json(self.0).into_response()
    }
}
