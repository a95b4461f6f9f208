//! One backend of one domain: its load, its health, and its pool of idle connections.
//!
//! A connection carries one request at a time, also with HTTP/2. On a shared connection, a client that reads slowly would
//! use up the flow-control window of all others.

use std::net::SocketAddrV4;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use crate::limits::{BUFFER_BYTES_MAX, HEADER_BYTES_MAX};
use crate::setup::BackendProtocol;
use crate::upload::Upload;

const IDLE_CONNECTIONS_MAX: usize = 256;
/// Flow-control window for a response over HTTP/2. The proxy buffers this much for a slow client.
const WINDOW_BYTES: u32 = 512 << 10;

pub(crate) struct Backend {
    pub(crate) address: SocketAddrV4,
    active_requests: AtomicUsize,
    is_healthy: AtomicBool,
    /// The connection that was used last is at the end.
    pool: Mutex<Vec<IdleConnection>>,
}

struct IdleConnection {
    connection: BackendConnection,
    since: Instant,
}

/// Counts as an active request of a backend until it is dropped.
pub(crate) struct ActiveRequest(pub(crate) Arc<Backend>);

/// The share of one socket in the quota of its name, and in that of the proxy.
pub(crate) struct SocketSlot {
    pub(crate) _of_name: OwnedSemaphorePermit,
    pub(crate) _of_proxy: OwnedSemaphorePermit,
}

pub(crate) struct BackendConnection {
    pub(crate) sender: Sender,
    pub(crate) slot: SocketSlot,
}

/// The sending side of an HTTP connection. The connection closes when this is dropped and its request has ended.
pub(crate) enum Sender {
    Http1(http1::SendRequest<Upload>),
    Http2(http2::SendRequest<Upload>),
}

impl Backend {
    /// Returns a backend that counts as unhealthy until it is marked otherwise.
    pub(crate) fn new(address: SocketAddrV4) -> Arc<Self> {
        Arc::new(Self {
            address,
            active_requests: AtomicUsize::new(0),
            is_healthy: AtomicBool::new(false),
            pool: Mutex::default(),
        })
    }

    pub(crate) fn is_healthy(&self) -> bool {
        self.is_healthy.load(Ordering::Relaxed)
    }

    pub(crate) fn set_healthy(&self, is_healthy: bool) {
        self.is_healthy.store(is_healthy, Ordering::Relaxed);
    }

    pub(crate) fn active_requests(&self) -> usize {
        self.active_requests.load(Ordering::Relaxed)
    }

    pub(crate) fn begin_request(self: &Arc<Self>) -> ActiveRequest {
        self.active_requests.fetch_add(1, Ordering::Relaxed);
        ActiveRequest(self.clone())
    }

    /// Takes a connection from the pool that has been idle for less than `idle_max`.
    pub(crate) fn take_idle(&self, idle_max: Duration) -> Option<BackendConnection> {
        let mut pool = self.pool.lock();
        while let Some(idle) = pool.pop() {
            if idle.since.elapsed() >= idle_max {
                // The caller's new connection replaces this one, so the pool does not grow.
                return None;
            }
            if idle.connection.sender.is_ready() {
                return Some(idle.connection);
            }
        }
        None
    }

    /// Returns a connection to the pool as soon as it can carry another request.
    pub(crate) fn release(self: &Arc<Self>, mut connection: BackendConnection) {
        if connection.sender.is_ready() {
            self.add_idle(connection);
        } else if let Ok(runtime) = Handle::try_current() {
            let backend = self.clone();
            runtime.spawn(async move {
                // hyper closes a connection whose response was not read to its end.
                if connection.sender.ready().await.is_ok() {
                    backend.add_idle(connection);
                }
            });
        }
    }

    fn add_idle(&self, connection: BackendConnection) {
        let mut pool = self.pool.lock();
        if pool.len() < IDLE_CONNECTIONS_MAX {
            pool.push(IdleConnection {
                connection,
                since: Instant::now(),
            });
        }
    }

    /// Closes the connections that have been idle for `idle_max`, and forgets those that the backend has closed.
    pub(crate) fn close_idle(&self, idle_max: Duration) {
        self.pool
            .lock()
            .retain(|idle| idle.since.elapsed() < idle_max && idle.connection.sender.is_ready());
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        self.0.active_requests.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Sender {
    /// Begins HTTP on a socket, and starts the task that drives the connection.
    pub(crate) async fn handshake(
        socket: TcpStream,
        protocol: BackendProtocol,
    ) -> hyper::Result<Self> {
        let socket = TokioIo::new(socket);
        if protocol == BackendProtocol::H2c {
            let (sender, connection) = http2::Builder::new(TokioExecutor::new())
                .initial_stream_window_size(WINDOW_BYTES)
                .max_header_list_size(HEADER_BYTES_MAX)
                .max_send_buf_size(BUFFER_BYTES_MAX)
                .handshake(socket)
                .await?;
            tokio::spawn(connection);
            return Ok(Self::Http2(sender));
        }

        let (mut sender, connection) = http1::Builder::new()
            // Some small servers know headers only in their usual spelling.
            .title_case_headers(true)
            .max_header_size(HEADER_BYTES_MAX as usize)
            .max_buf_size(BUFFER_BYTES_MAX)
            .handshake(socket)
            .await?;
        tokio::spawn(connection.with_upgrades());
        sender.ready().await?;
        Ok(Self::Http1(sender))
    }

    /// Sends a request. The error returns the request if no byte of it was sent.
    pub(crate) async fn send(
        &mut self,
        request: Request<Upload>,
    ) -> Result<Response<Incoming>, Box<TrySendError<Request<Upload>>>> {
        let sent = match self {
            Self::Http1(sender) => sender.try_send_request(request).await,
            Self::Http2(sender) => sender.try_send_request(request).await,
        };
        sent.map_err(Box::new)
    }

    fn is_ready(&self) -> bool {
        match self {
            Self::Http1(sender) => sender.is_ready(),
            Self::Http2(sender) => !sender.is_closed(),
        }
    }

    async fn ready(&mut self) -> hyper::Result<()> {
        match self {
            Self::Http1(sender) => sender.ready().await,
            Self::Http2(sender) => sender.ready().await,
        }
    }
}
