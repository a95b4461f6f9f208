//! Builds the routers for clients and members from the tables in `routes.rs` and `peer.rs`, with limits and metrics.

use std::sync::Arc;
use std::time::Instant;

use axum::Router;
use axum::extract::{MatchedPath, Request};
use axum::middleware::Next;
use axum::response::Response;
use http::StatusCode;
use tracing::{Instrument, info_span};

use super::{authorize, from_routes, peer};
use crate::api::messages::body::body_limit;
use crate::api::messages::response::Json;
use crate::api::state::Server;
use blixard_api::{ErrorCode, Fault, FaultKind, LocalApi};
use blixard_runtime::metrics::{Metrics, observe};
use blixard_runtime::trace;
use blixard_transport::Handler;
use blixard_transport::http::{self as transport_http, Requests};

/// Most requests of one client that are processed at once, including followed logs and open consoles.
const REQUESTS_PER_CLIENT_MAX: usize = 256;
/// Most requests of one member that are processed at once. A member forwards the requests of all its clients.
const REQUESTS_PER_MEMBER_MAX: usize = 4096;

impl Server {
    /// Returns the handler of the control API.
    pub(crate) fn handler(&self) -> Handler {
        let app = self.routes();
        let requests = Requests::new(REQUESTS_PER_CLIENT_MAX);
        blixard_transport::handler(move |connection| {
            transport_http::serve(requests.clone(), connection, app.clone())
        })
    }

    /// Returns the control API for callers in this process.
    pub(crate) fn local(&self) -> LocalApi {
        LocalApi::new(self.routes(), self.inner.transport.access().clone())
    }

    /// Returns the handler of requests between members.
    pub(crate) fn peer_handler(&self) -> Handler {
        let app = peer::router(self.clone());
        let requests = Requests::new(REQUESTS_PER_MEMBER_MAX);
        blixard_transport::handler(move |connection| {
            transport_http::serve(requests.clone(), connection, app.clone())
        })
    }

    fn routes(&self) -> Router {
        let metrics = self.inner.metrics.clone();
        let routes = from_routes::all(self)
            // Applies to bodies that are read whole. An upload is a stream that goes straight into the blob store.
            .layer(body_limit())
            // An unknown path probably comes from a client of a later release, hence `NeedsUpgrade`. Clients of release
            // 0.3.0 recognize this fault by its text, so the text must not change.
            .fallback(async || {
                let text = "the API has no such path";
                Fault::with_code(FaultKind::NotFound, ErrorCode::NeedsUpgrade, text)
            })
            .method_not_allowed_fallback(async || {
                (
                    StatusCode::METHOD_NOT_ALLOWED,
                    Json(Fault::bad_request("the path does not support this method")),
                )
            })
            .layer(axum::middleware::from_fn(move |request, next| {
                with_metrics(metrics.clone(), request, next)
            }))
            .with_state(self.clone());
        // `qualify_path` rewrites the path, so it wraps an outer router. As a layer of `routes`, it would run only
        // after the path has been matched.
        let qualify = axum::middleware::from_fn_with_state(self.clone(), authorize::qualify_path);
        Router::new().fallback_service(routes).layer(qualify)
    }
}

/// Returns a router for all requests of the API and between members. It parses all inputs of a request, and then sends
/// an empty response.
pub(crate) fn readers() -> Router {
    let readers = from_routes::readers().chain(peer::readers());
    readers
        .fold(Router::new(), |router, (path, reader)| {
            router.route(path, reader)
        })
        .layer(body_limit())
}

/// Processes a request, and records its route, method, status and duration as metrics.
async fn with_metrics(metrics: Arc<Metrics>, request: Request, next: Next) -> Response {
    // The route and not the path: a path has names that users choose, and metrics need few different labels.
    let route = request
        .extensions()
        .get::<MatchedPath>()
        .map(|route| route.as_str().to_owned());
    let route = route.unwrap_or_else(|| "unknown".to_owned());
    let method = match request.method().as_str() {
        known @ ("GET" | "POST" | "PUT" | "DELETE") => known.to_owned(),
        _ => "OTHER".to_owned(),
    };
    let parent = request
        .headers()
        .get(trace::HEADER)
        .and_then(|value| value.to_str().ok()?.parse().ok());
    let span = trace::under(
        parent,
        || info_span!(target: trace::TARGET, "request", otel.name = %format!("{method} {route}")),
    );
    let start = Instant::now();
    let answer = next.run(request).instrument(span).await;
    observe(
        &metrics
            .api_times
            .get_or_create(&[("route", route.clone().into())]),
        start.elapsed(),
    );
    let labels = [
        ("route", route.into()),
        ("method", method.into()),
        ("status", answer.status().as_str().to_owned().into()),
    ];
    metrics.api_requests.get_or_create(&labels).inc();
    answer
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use blixard_core::EndpointId;
    use tower::ServiceExt;

    use super::*;
    use blixard_transport::http::Caller;

    #[tokio::test]
    async fn the_readers_know_every_request_of_the_api() {
        for rule in from_routes::rules() {
            let path = rule.path.replace(['{', '}'], "");
            let request = http::Request::builder().method(&rule.method).uri(&path);
            let mut request = request.body(axum::body::Body::empty()).unwrap();
            request.extensions_mut().insert(Caller(EndpointId([0; 32])));
            let status = readers().oneshot(request).await.unwrap().status();
            let is_known = !matches!(
                status,
                StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED
            );
            assert!(is_known, "{} {path}: {status}", rule.method);
        }
    }
}
