//! The web dashboard: static pages, and a server that forwards their requests to the control API for a user.
//!
//! The pages are plain ES modules in `assets/`. They contain no data, and get all of it from these routes:
//!
//! | route | purpose |
//! |---|---|
//! | `POST /session` | exchanges a one-time token for a session |
//! | `GET /session` | checks the session, and returns the flags for equivalent commands |
//! | `DELETE /session` | ends the session |
//! | `GET /login`, `/login/callback`, `/login/offer` | begins and ends a single sign-on, and says if there is one |
//! | `/v1/...` | the control API |
//! | `/socket/v1/...` | a stream of the control API, as a WebSocket |
//! | `/socket/guests/VM/console`, `shell`, `screen` | the picture of a terminal or screen, as a WebSocket |
//! | `GET /manual/PAGE.md` | a page of the manual, as HTML |
//! | `GET /catalog` | the images that can be downloaded by name |
//! | `/imports`, `/imports/NAME` | lists, begins and cancels the user's imports of images |
//!
//! The server takes no decision about the cluster, and nodes check the roles. It checks one only before an import.

mod assets;
mod cluster;
#[doc(hidden)]
pub mod decoders;
mod guard;
mod imports;
mod logins;
mod manual;
mod screen;
mod shell;
mod socket;
mod streams;
mod terminal;

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use blixard_api::headers::{PROJECT_HEADER, REQUEST_HEADER};
use blixard_api::{Client, Fault, FaultKind, LocalApi, Proxy};
use blixard_core::NodeId;
use blixard_runtime::tasks;
use futures::StreamExt;
use futures::future::BoxFuture;
use http::{HeaderName, HeaderValue, Method, Request, StatusCode, header};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite};

use cluster::Cluster;
use guard::Guard;
use imports::Imports;
pub use imports::{ImageOrigin, ImageTools, ImportProgress};
pub use logins::Logins;
use logins::{Refusal, Session};

/// Longest time for a browser to send the head of a request. It also ends idle connections.
const HEAD_TIMEOUT: Duration = Duration::from_secs(60);
/// Largest head of a request. Cookies of other programs on the host may take some KiB.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// Time after which a session with a node ends.
const NODE_SESSION_MAX: Duration = Duration::from_secs(12 * 3600);
const SIGN_ON_PATHS: [&str; 3] = ["/login", "/login/callback", "/login/offer"];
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

/// Function that answers the requests of single sign-on.
#[doc(hidden)]
pub type SignOnPages = Arc<dyn Fn(Request<Body>) -> BoxFuture<'static, Response> + Send + Sync>;

/// Server of the dashboard. Cheap to clone.
#[derive(Clone)]
pub struct Dashboard {
    cluster: Arc<Cluster>,
    guard: Arc<Guard>,
    flags: Arc<[String]>,
    session_max: Duration,
    imports: Imports,
    sign_on: Option<SignOnPages>,
}

impl Dashboard {
    /// Creates a server for browsers that connect to a loopback port without TLS. It acts with the client's key. The
    /// pages append `flags` to each command that they show, so that it reaches the same cluster.
    pub fn of_client(client: Client, logins: Logins, port: u16, flags: Vec<String>) -> Self {
        // The pages show all projects, so a name without one must not get the project of the command.
        let client = client.in_project(None);
        let cluster = Arc::new(Cluster::Remote(client.clone(), Proxy::new(client, None)));
        let guard = Arc::new(Guard {
            logins,
            has_tls: false,
            port,
            command: "blixard ui".to_owned(),
        });
        Self {
            cluster,
            guard,
            flags: flags.into(),
            session_max: Duration::MAX,
            imports: Imports::default(),
            sign_on: None,
        }
    }

    /// Creates a server for browsers that connect to a node with TLS. It acts for the user of each session.
    pub fn of_node(api: LocalApi, logins: Logins, port: u16, node: NodeId) -> Self {
        let guard = Arc::new(Guard {
            logins,
            has_tls: true,
            port,
            command: format!("blixard ui --host {node}"),
        });
        Self {
            cluster: Arc::new(Cluster::Local(api)),
            guard,
            flags: [].into(),
            session_max: NODE_SESSION_MAX,
            imports: Imports::default(),
            sign_on: None,
        }
    }

    /// Lets users download and convert images. Without tools, they can upload only qcow2 and raw disks.
    #[must_use]
    pub fn with_tools(mut self, tools: Option<ImageTools>) -> Self {
        self.imports.tools = tools;
        self
    }

    /// Lets browsers log in by single sign-on.
    #[must_use]
    #[doc(hidden)]
    pub fn with_sign_on(mut self, pages: SignOnPages) -> Self {
        self.sign_on = Some(pages);
        self
    }

    /// Serves one connection until it ends. Failed logins count against the address `from`.
    pub async fn serve(
        self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        from: IpAddr,
    ) {
        let service = hyper::service::service_fn(move |request: Request<hyper::body::Incoming>| {
            let dashboard = self.clone();
            async move {
                let answer = dashboard.answer(request.map(Body::new), from).await;
                let mut answer = answer.unwrap_or_else(|refusal| dashboard.guard.refuse(refusal));
                for (name, value) in HEADERS {
                    answer
                        .headers_mut()
                        .insert(*name, HeaderValue::from_static(value));
                }
                Ok::<_, Infallible>(answer)
            }
        });
        let served = hyper::server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_TIMEOUT)
            .max_buf_size(HEAD_BYTES_MAX)
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades()
            .await;
        if let Err(error) = served {
            tracing::debug!(%error, "the connection of a browser failed");
        }
    }

    async fn answer(&self, mut request: Request<Body>, from: IpAddr) -> Result<Response, Refusal> {
        self.guard.check_source(&request)?;
        let path = request.uri().path();
        if request.method() == Method::GET
            && let Some(file) = assets::find(path).or_else(|| manual::find(path))
        {
            return Ok(file);
        }
        if SIGN_ON_PATHS.contains(&path) && request.method() == Method::GET {
            return Ok(match &self.sign_on {
                Some(pages) => pages(request).await,
                None => Json(json!({ "is_offered": false })).into_response(),
            });
        }
        if path == "/session" && request.method() == Method::POST {
            let (session, answer) = self.guard.log_in(request.headers(), from)?;
            tracing::info!(client = %session.user.short(), %from, "a browser logged in to the dashboard");
            tasks::spawn(self.clone().limit(session));
            return Ok(answer);
        }
        let session = self.guard.session(request.headers())?;
        Ok(
            if path == "/session" && request.method() == Method::DELETE {
                session.ended.cancel();
                StatusCode::NO_CONTENT.into_response()
            } else if path == "/session" {
                Json(json!({ "flags": *self.flags })).into_response()
            } else if path == "/catalog" || path == "/imports" || path.starts_with("/imports/") {
                self.imports
                    .answer(&self.cluster, session.user, request)
                    .await
                    .into_response()
            } else if path.starts_with("/socket/v1/") || path.starts_with("/socket/guests/") {
                streams::accept(self.cluster.clone(), session, request).into_response()
            } else if path.starts_with("/v1/") {
                // Nodes must not learn the secrets of the session, or cookies of other programs on this host.
                let headers = std::mem::take(request.headers_mut());
                for name in [
                    header::CONTENT_TYPE,
                    HeaderName::from_static(REQUEST_HEADER),
                    HeaderName::from_static(PROJECT_HEADER),
                ] {
                    request
                        .headers_mut()
                        .extend(headers.get(&name).cloned().map(|value| (name, value)));
                }
                let answer = self.cluster.forward(session.user, request).await;
                // A response may be a stream without an end.
                let ended = session.ended.clone().cancelled_owned();
                answer.map(|body| Body::from_stream(body.into_data_stream().take_until(ended)))
            } else {
                Fault::new(
                    FaultKind::NotFound,
                    format!("the dashboard has no page {path}"),
                )
                .into_response()
            },
        )
    }

    /// Ends a session when its time is over, or its user loses rights.
    async fn limit(self, session: Arc<Session>) {
        let revoked = tokio::time::timeout(self.session_max, self.cluster.revoked(session.user));
        session.ended.run_until_cancelled(revoked).await;
        session.ended.cancel();
    }
}
