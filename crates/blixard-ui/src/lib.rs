//! The web dashboard: static pages, and a server that forwards their requests to the control API with a user's key.
//!
//! The pages are plain ES modules in `assets/`. They contain no data, and get all of it from these routes:
//!
//! | route | purpose |
//! |---|---|
//! | `POST /session` | exchanges a one-time token for a session |
//! | `GET /session` | checks the session, and returns the flags for equivalent commands |
//! | `/v1/...` | the control API |
//! | `/socket/v1/...` | a stream, console or screen of the control API, as a WebSocket |
//!
//! The server takes no decision about the cluster, and checks no roles: nodes do both.

mod assets;
mod guard;
mod socket;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use blixard_api::headers::REQUEST_HEADER;
use blixard_api::{Client, Fault, FaultKind, Proxy};
use http::{HeaderName, HeaderValue, Method, Request, header};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

use guard::{Guard, Refusal};

/// Longest time for a browser to send the head of a request. It also ends idle connections.
const HEAD_TIMEOUT: Duration = Duration::from_secs(60);
/// Headers of every response. The policy allows only this server's own files, and no conversion of text to markup.
const HEADERS: &[(&str, &str)] = &[
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    ("cache-control", "no-store"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
];

/// Server of the dashboard. Cheap to clone.
#[derive(Clone)]
pub struct Dashboard {
    client: Client,
    proxy: Proxy,
    guard: Arc<Guard>,
    flags: Arc<[String]>,
}

impl Dashboard {
    /// Creates a server for browsers that connect to the loopback address `address`. The pages append `flags` to each
    /// command that they show, so that it reaches the same cluster.
    ///
    /// # Errors
    /// Fails when the system has no random numbers.
    pub fn new(client: Client, address: SocketAddr, flags: Vec<String>) -> anyhow::Result<Self> {
        let proxy = Proxy::new(client.clone(), None);
        Ok(Self { client, proxy, guard: Arc::new(Guard::new(address)?), flags: flags.into() })
    }

    /// Returns the link that logs in one browser. Each login replaces it.
    pub fn link(&self) -> watch::Receiver<String> {
        self.guard.link()
    }

    /// Serves one connection until it ends.
    pub async fn serve(self, stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) {
        let service = hyper::service::service_fn(move |request: Request<hyper::body::Incoming>| {
            let dashboard = self.clone();
            async move {
                let mut answer = dashboard.answer(request.map(Body::new)).await.into_response();
                for (name, value) in HEADERS {
                    answer.headers_mut().insert(*name, HeaderValue::from_static(value));
                }
                Ok::<_, Infallible>(answer)
            }
        });
        let served = hyper::server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_TIMEOUT)
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades()
            .await;
        if let Err(error) = served {
            tracing::debug!(%error, "the connection of a browser failed");
        }
    }

    async fn answer(&self, mut request: Request<Body>) -> Result<Response, Refusal> {
        guard::check_source(&request)?;
        let path = request.uri().path();
        if let Some(asset) = assets::find(path).filter(|_| request.method() == Method::GET) {
            return Ok(asset);
        }
        if path == "/session" && request.method() == Method::POST {
            return self.guard.log_in(request.headers());
        }
        self.guard.check_session(request.headers())?;
        Ok(if path == "/session" {
            Json(json!({ "flags": *self.flags })).into_response()
        } else if path.starts_with("/socket/v1/") {
            socket::accept(self.client.clone(), self.proxy.clone(), request).into_response()
        } else if path.starts_with("/v1/") {
            // Nodes must not learn the secrets of the session, or cookies of other programs on this host.
            let headers = std::mem::take(request.headers_mut());
            for name in [header::CONTENT_TYPE, HeaderName::from_static(REQUEST_HEADER)] {
                request.headers_mut().extend(headers.get(&name).cloned().map(|value| (name, value)));
            }
            self.proxy.forward(request).await
        } else {
            Fault::new(FaultKind::NotFound, format!("the dashboard has no page {path}")).into_response()
        })
    }
}
