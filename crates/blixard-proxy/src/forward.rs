//! Answers one request: forwards it to a backend, or redirects it from port 80.
//!
//! A request is sent again only if the first attempt cannot have had an effect, or if repeating it is harmless.

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::header::{LOCATION, UPGRADE};
use http::{HeaderValue, Request, Response, StatusCode, request};
use http_body_util::{Either, Full};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::time::Instant;

use crate::activity::OpenRequest;
use crate::backend::{ActiveRequest, Backend, BackendConnection, Sender};
use crate::balance::{candidates, connect_to_any};
use crate::clients::ConnectionSlot;
use crate::failure::Failure;
use crate::headers::{self, Target};
use crate::proxy::Proxy;
use crate::routes::Route;
use crate::setup::BackendProtocol;
use crate::tunnel;
use crate::upload::{Exchange, Upload};

/// Idle time of a pooled connection up to which it gets a request that cannot be repeated. Servers close idle connections
/// after two seconds or more, and a request that crosses the close is lost.
const RECENTLY_USED: Duration = Duration::from_secs(1);
/// Attempts to send one request. Each may try to connect to all backends.
const ATTEMPTS_MAX: usize = 3;

pub(crate) type ResponseBody = Either<Download, Full<Bytes>>;

/// The client of one connection.
pub(crate) struct Client {
    pub(crate) proxy: Arc<Proxy>,
    pub(crate) address: IpAddr,
    /// The same address, as each request needs it.
    pub(crate) address_header: HeaderValue,
    pub(crate) slot: ConnectionSlot,
}

/// A connection to a backend that one request has to itself.
struct Lease {
    connection: BackendConnection,
    active: ActiveRequest,
}

/// Returns the token in the path of an ACME challenge. The answer repeats it, so it may have only the characters of
/// Base64.
fn challenge_token(path: &str) -> Option<&str> {
    let token = path.strip_prefix("/.well-known/acme-challenge/")?;
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    if token.is_empty() || !token.bytes().all(is_allowed) {
        return None;
    }
    Some(token)
}

/// Answers a request on port 80: a challenge of a CA with its key authorization, and all else with a redirect.
pub(crate) fn redirect(
    proxy: &Proxy,
    head: &request::Parts,
) -> Result<Response<Full<Bytes>>, Failure> {
    let target = Target::of(head)?;
    let name = target.name().to_ascii_lowercase();
    let route = proxy.routes.get(&name).ok_or(Failure::UnknownName)?;
    if let Some(thumbprint) = &route.domain.thumbprint
        && let Some(token) = challenge_token(target.path.as_str())
    {
        let authorization = format!("{token}.{thumbprint}");
        return Ok(Response::new(Full::from(authorization)));
    }

    let path = if target.path == "*" {
        "/"
    } else {
        target.path.as_str()
    };
    let mut response = Response::new(Full::default());
    *response.status_mut() = StatusCode::PERMANENT_REDIRECT;
    let location = headers::value_of(&format!("https://{name}{path}"))?;
    response.headers_mut().insert(LOCATION, location);
    Ok(response)
}

/// Answers a request on a connection whose handshake has named `server_name`.
pub(crate) async fn respond(
    client: &Arc<Client>,
    server_name: &str,
    request: Request<Incoming>,
    open: OpenRequest,
) -> Response<ResponseBody> {
    // The domain may have changed or gone since the handshake.
    let route = match client.proxy.routes.get(server_name) {
        Some(route) if route.domain.protocol != BackendProtocol::Tls => route,
        _ => return Failure::Misdirected.response().map(Either::Right),
    };

    let begun = Instant::now();
    let response = match forward(client, &route, request, open).await {
        Ok(response) => response,
        Err(failure) => failure.response().map(Either::Right),
    };
    route
        .counters
        .record(begun.elapsed(), response.status().is_server_error());
    response
}

async fn forward(
    client: &Arc<Client>,
    route: &Route,
    request: Request<Incoming>,
    open: OpenRequest,
) -> Result<Response<ResponseBody>, Failure> {
    let (mut head, body) = request.into_parts();
    let target = Target::of(&head)?;
    // Browsers reuse a connection for all names of its certificate. After a 421 they open a new one.
    if !target.name().eq_ignore_ascii_case(&route.domain.name) {
        return Err(Failure::Misdirected);
    }
    let slot = client
        .slot
        .admit_request()
        .ok_or(Failure::TooManyRequests)?;
    let exchange = Exchange::new(open, slot);

    let protocol = route.domain.protocol;
    let upload = Upload::new(body, &exchange, client.proxy.limits.idle);
    let upgrade = headers::requested_upgrade(&head);
    let mut client_upgrade = head.extensions.remove::<OnUpgrade>();
    headers::rewrite_request(
        &mut head,
        target,
        &client.address_header,
        protocol,
        upload.size_hint().exact(),
    )?;
    match upgrade {
        Some(protocols) if protocol == BackendProtocol::Http => {
            headers::set_upgrade(&mut head.headers, protocols);
        }
        _ => client_upgrade = None,
    }

    let request = Request::from_parts(head, upload);
    let (response, lease) = send(&client.proxy, route, request, &exchange).await?;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let client_upgrade = client_upgrade.ok_or(Failure::BadResponse)?;
        return start_tunnel(client.clone(), client_upgrade, response, lease, exchange);
    }
    if !headers::has_plain_framing(response.headers()) {
        return Err(Failure::BadResponse);
    }
    if protocol == BackendProtocol::H2c {
        // The client's side of a gRPC stream may be quiet for hours.
        exchange.allow_pauses();
    }

    let (mut head, body) = response.into_parts();
    headers::rewrite_response(&mut head);
    let download = Download {
        body,
        lease: Some(lease),
        _exchange: exchange,
    };
    Ok(Response::from_parts(head, Either::Left(download)))
}

/// Sends a request to a backend, and waits for the head of the response.
async fn send(
    proxy: &Proxy,
    route: &Route,
    mut request: Request<Upload>,
    exchange: &Exchange,
) -> Result<(Response<Incoming>, Lease), Failure> {
    let is_repeatable = request.method().is_idempotent() && request.body().is_end_stream();
    let mut idle_max = if is_repeatable {
        proxy.limits.idle
    } else {
        RECENTLY_USED
    };
    let mut backends = candidates(route);

    for _ in 0..ATTEMPTS_MAX {
        let ((mut connection, was_pooled), active) =
            lease_any(proxy, route, &backends, idle_max).await?;
        let mut copy = None;
        if is_repeatable && was_pooled {
            copy = Some(copy_without_body(&request));
        }

        let sent = tokio::select! {
            biased;
            sent = connection.sender.send(request) => sent,
            () = exchange.no_progress_for(proxy.limits.response) => return Err(Failure::Silent),
        };
        request = match sent {
            Ok(response) => return Ok((response, Lease { connection, active })),
            Err(_) if exchange.has_upload_failed() => return Err(Failure::UploadFailed),
            Err(mut error) => error.take_message().or(copy).ok_or(Failure::BadResponse)?,
        };

        // The backend may be shutting down, and the other pooled connections may be stale too.
        backends
            .sort_by_cached_key(|backend| (!backend.is_healthy(), Arc::ptr_eq(backend, &active.0)));
        idle_max = Duration::ZERO;
    }
    Err(Failure::BadResponse)
}

/// Returns a connection to one of the backends, with true if it comes from a pool.
async fn lease_any(
    proxy: &Proxy,
    route: &Route,
    backends: &[Arc<Backend>],
    idle_max: Duration,
) -> Result<((BackendConnection, bool), ActiveRequest), Failure> {
    if let Some(best) = backends.first()
        && let Some(connection) = best.take_idle(idle_max)
    {
        return Ok(((connection, true), best.begin_request()));
    }
    // This future is large, and each request would carry it along.
    let connecting = connect_to_any(backends, proxy.limits.slow_connect, |backend| {
        pooled_or_new(proxy, route, backend, idle_max)
    });
    Box::pin(connecting).await
}

/// Returns a connection to a backend, with true if it comes from the pool.
async fn pooled_or_new(
    proxy: &Proxy,
    route: &Route,
    backend: Arc<Backend>,
    idle_max: Duration,
) -> Result<(BackendConnection, bool), Failure> {
    if let Some(connection) = backend.take_idle(idle_max) {
        return Ok((connection, true));
    }
    let (socket, slot) = proxy.connect(route, &backend, None).await?;
    let handshake = Sender::handshake(socket, route.domain.protocol);
    let sender = handshake.await.map_err(|_| Failure::BadResponse)?;
    Ok((BackendConnection { sender, slot }, false))
}

fn copy_without_body(request: &Request<Upload>) -> Request<Upload> {
    let mut copy = Request::new(Upload::default());
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.version_mut() = request.version();
    *copy.headers_mut() = request.headers().clone();
    copy
}

/// Returns the response that confirms an upgrade, and starts the task that then connects both sides.
fn start_tunnel(
    client: Arc<Client>,
    client_upgrade: OnUpgrade,
    mut response: Response<Incoming>,
    lease: Lease,
    exchange: Arc<Exchange>,
) -> Result<Response<ResponseBody>, Failure> {
    let backend_upgrade = hyper::upgrade::on(&mut response);
    let (mut head, _) = response.into_parts();
    let protocol = head.headers.remove(UPGRADE).ok_or(Failure::BadResponse)?;
    headers::rewrite_response(&mut head);
    headers::set_upgrade(&mut head.headers, protocol);

    let idle = client.proxy.limits.idle;
    // The tunnel counts towards all limits until it ends.
    let slots = (client, exchange, lease.active, lease.connection.slot);
    tokio::spawn(async move {
        let _slots = slots;
        if let (Ok(client), Ok(backend)) = (client_upgrade.await, backend_upgrade.await) {
            // An error has closed both sides, which is all that either can be told.
            let _ = tunnel::relay(TokioIo::new(client), TokioIo::new(backend), idle).await;
        }
    });
    Ok(Response::from_parts(head, Either::Right(Full::default())))
}

/// The body of a backend's response. Its connection returns to the pool afterwards.
pub(crate) struct Download {
    body: Incoming,
    /// `None` only during the drop.
    lease: Option<Lease>,
    _exchange: Arc<Exchange>,
}

impl Body for Download {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        if let Some(lease) = self.lease.take() {
            lease.active.0.release(lease.connection);
        }
    }
}
