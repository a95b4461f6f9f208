//! Proxy that serves the control API over plain HTTP to tools on the user's own host. It forwards each request with the
//! user's key.
//!
//! Every process that can reach the proxy acts as the user. So the proxy listens on a socket file that only the user
//! may open, or on a loopback port where each request needs a secret. All users of the host can reach a loopback port,
//! and so can every web page in a browser there.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::response::IntoResponse;
use http::header::{AUTHORIZATION, CONNECTION, HOST, UPGRADE, WWW_AUTHENTICATE};
use http::{HeaderValue, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Semaphore;

use super::client::{Client, ClientError};
use super::fault::{Fault, FaultKind};

/// Most requests that are processed at once; further ones wait. A tool that sends more at once is probably stuck in a
/// loop.
const REQUESTS_MAX: usize = 64;
/// Longest time for a tool to send the head of a request.
const HEAD_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

/// Forwards requests to the nodes of a client. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Proxy {
    client: Client,
    secret: Option<Arc<str>>,
    permits: Arc<Semaphore>,
}

impl Proxy {
    /// Creates a proxy that forwards requests with this bearer token or, without a token, all requests.
    pub fn new(client: Client, secret: Option<String>) -> Self {
        Self {
            client,
            secret: secret.map(Into::into),
            permits: Arc::new(Semaphore::new(REQUESTS_MAX)),
        }
    }

    /// Serves one connection until it ends.
    pub async fn serve(self, stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) {
        let service = hyper::service::service_fn(move |request| {
            let proxy = self.clone();
            async move { Ok::<_, Infallible>(proxy.answer(request).await) }
        });
        let served = hyper::server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_TIMEOUT)
            .half_close(true)
            .serve_connection(TokioIo::new(stream), service)
            .await;
        if let Err(error) = served {
            tracing::debug!(%error, "the connection of a tool failed");
        }
    }

    async fn answer(&self, request: Request<Incoming>) -> Response<Body> {
        if !self.is_allowed(&request) {
            let message =
                "the request needs the bearer token that the proxy printed when it started";
            let challenge = [(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"))];
            return (
                StatusCode::UNAUTHORIZED,
                challenge,
                Json(Fault::new(FaultKind::Forbidden, message)),
            )
                .into_response();
        }
        self.forward(request.map(Body::new)).await
    }

    /// Forwards a request without checking the token, for a server that has its own checks. An error becomes a response
    /// with a [`Fault`].
    pub async fn forward(&self, mut request: Request<Body>) -> Response<Body> {
        let Ok(_permit) = self.permits.acquire().await else {
            return Fault::new(FaultKind::Internal, "the proxy is stopping").into_response();
        };
        let headers = request.headers_mut();
        headers.remove(AUTHORIZATION);
        // These headers apply only between the tool and the proxy. The proxy cannot forward a console.
        headers.remove(CONNECTION);
        headers.remove(UPGRADE);
        headers.insert(HOST, HeaderValue::from_static("blixard"));
        match self.client.forward(request).await {
            Ok(answer) => answer.map(Body::new),
            Err(error) => {
                let kind = match error {
                    ClientError::Refused(..) => FaultKind::Forbidden,
                    ClientError::Lost(_) => FaultKind::Unknown,
                    _ => FaultKind::Unavailable,
                };
                Fault::new(kind, format!("{:#}", anyhow::Error::from(error))).into_response()
            }
        }
    }

    fn is_allowed<B>(&self, request: &Request<B>) -> bool {
        let Some(secret) = &self.secret else {
            return true;
        };
        let given = request
            .headers()
            .get(AUTHORIZATION)
            .and_then(|value| value.to_str().ok());
        let given = given
            .and_then(|text| text.strip_prefix("Bearer "))
            .unwrap_or_default();
        // Compares hashes, so that the duration does not reveal how much of the secret was right.
        blake3::hash(given.as_bytes()) == blake3::hash(secret.as_bytes())
    }
}
