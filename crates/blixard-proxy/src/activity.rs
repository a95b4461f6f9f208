//! Decides when a client's HTTP connection has been idle for too long, or is too slow with its headers.
//!
//! hyper has one time limit for both, and none for HTTP/2.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::Version;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until};

use crate::limits::Limits;

/// The phase of one connection.
pub(crate) struct Activity(Mutex<Phase>);

#[derive(Clone, Copy)]
enum Phase {
    /// The connection is new, or the first bytes of a request have arrived.
    AwaitsHeaders(Instant),
    /// This many requests are open.
    Busy(usize),
    Idle(Instant),
}

/// Keeps a connection busy until it is dropped.
pub(crate) struct OpenRequest(Arc<Activity>);

impl Activity {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self(Mutex::new(Phase::AwaitsHeaders(Instant::now()))))
    }

    pub(crate) fn begin_request(self: &Arc<Self>) -> OpenRequest {
        let mut phase = self.0.lock();
        *phase = match *phase {
            Phase::Busy(requests) => Phase::Busy(requests + 1),
            Phase::AwaitsHeaders(_) | Phase::Idle(_) => Phase::Busy(1),
        };
        OpenRequest(self.clone())
    }

    fn note_bytes(&self) {
        let mut phase = self.0.lock();
        if let Phase::Idle(_) = *phase {
            *phase = Phase::AwaitsHeaders(Instant::now());
        }
    }

    /// Returns when the connection has exceeded a time limit.
    pub(crate) async fn expired(&self, limits: &Limits) {
        loop {
            // No change of the phase sets a deadline before this time. So requests need not wake this task.
            let next_check = Instant::now() + limits.headers.min(limits.idle);
            let phase = *self.0.lock();
            let deadline = match phase {
                Phase::AwaitsHeaders(since) => since + limits.headers,
                Phase::Idle(since) => since + limits.idle,
                Phase::Busy(_) => next_check,
            };
            if deadline <= Instant::now() {
                return;
            }
            sleep_until(deadline.min(next_check)).await;
        }
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        let mut phase = self.0.0.lock();
        *phase = match *phase {
            Phase::Busy(requests) if requests > 1 => Phase::Busy(requests - 1),
            _ => Phase::Idle(Instant::now()),
        };
    }
}

/// The socket of a client, which reports the first bytes of a request, and a response that is still being sent.
pub(crate) struct WatchedSocket {
    socket: TcpStream,
    /// `None` during the handshake.
    activity: Option<Arc<Activity>>,
    /// False for HTTP/2, whose pings do not begin a request.
    bytes_begin_request: bool,
    /// hyper drops a response before it has sent the end. A slow download must not count as idle meanwhile.
    blocked_write: Option<OpenRequest>,
}

impl WatchedSocket {
    pub(crate) fn new(socket: TcpStream) -> Self {
        Self {
            socket,
            activity: None,
            bytes_begin_request: false,
            blocked_write: None,
        }
    }

    pub(crate) fn report_to(&mut self, activity: &Arc<Activity>, version: Version) {
        self.activity = Some(activity.clone());
        self.bytes_begin_request = version != Version::HTTP_2;
    }

    fn note_write(&mut self, result: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if result.is_ready() {
            self.blocked_write = None;
        } else if let Some(activity) = &self.activity {
            self.blocked_write = Some(activity.begin_request());
        }
        result
    }
}

impl AsyncRead for WatchedSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.socket).poll_read(context, buffer);
        if result.is_ready()
            && self.bytes_begin_request
            && let Some(activity) = &self.activity
        {
            activity.note_bytes();
        }
        result
    }
}

impl AsyncWrite for WatchedSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.socket).poll_write(context, bytes);
        self.note_write(result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.socket).poll_write_vectored(context, parts);
        self.note_write(result)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
