//! Time limits for the other end of a stream. A peer that sends or reads nothing for too long is disconnected, so
//! that an unused request does not hold memory.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use iroh::endpoint::{StoppedError, VarInt};
use tokio::io::AsyncWrite;
use tokio::time::{Instant, Sleep, sleep};

use super::quic_settings::RECEIVE_BYTES_MAX;
use super::{Connection, SendStream};

/// Longest time in which a sender may send nothing, or a reader read nothing.
const STALL_MAX: Duration = Duration::from_secs(30);
/// Minimum rate of a request's body, after a start time of [`STALL_MAX`]. The slowest usable link is faster; a peer
/// that sends single bytes is not.
const BODY_BYTES_PER_SECOND_MIN: u64 = 1024;
/// Code that resets a stream whose reader is too slow.
const TOO_SLOW: u32 = 408;

#[derive(Debug, thiserror::Error)]
#[error("the request body arrives too slowly: send at least {BODY_BYTES_PER_SECOND_MIN} bytes per second, and do not pause for {} s", STALL_MAX.as_secs())]
struct TooSlow;

/// The body of a request. It ends with an I/O error of the kind `TimedOut` when it arrives too slowly. Only time spent
/// waiting for data counts.
pub(super) struct TimedBody {
    inner: Incoming,
    received: u64,
    /// Total length of the completed waits for data.
    waited: Duration,
    /// Start of the current wait for data, if there is one.
    waiting: Option<Instant>,
    timer: Pin<Box<Sleep>>,
}

impl TimedBody {
    pub(super) fn new(inner: Incoming) -> Self {
        Self {
            inner,
            received: 0,
            waited: Duration::ZERO,
            waiting: None,
            timer: Box::pin(sleep(STALL_MAX)),
        }
    }

    /// Returns how much longer to wait for data.
    fn time_left(&self) -> Duration {
        let earned = STALL_MAX + Duration::from_secs(self.received / BODY_BYTES_PER_SECOND_MIN);
        earned.saturating_sub(self.waited).min(STALL_MAX)
    }
}

impl Body for TimedBody {
    type Data = Bytes;
    type Error = Box<dyn std::error::Error + Send + Sync>;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.inner).poll_frame(cx) {
            if let Some(since) = self.waiting.take() {
                self.waited += since.elapsed();
            }
            if let Some(Ok(frame)) = &frame
                && let Some(data) = frame.data_ref()
            {
                self.received += data.len() as u64;
            }
            return Poll::Ready(frame.map(|frame| frame.map_err(Into::into)));
        }
        if self.waiting.is_none() {
            let now = Instant::now();
            let until = now + self.time_left();
            self.waiting = Some(now);
            self.timer.as_mut().reset(until);
        }
        ready!(self.timer.as_mut().poll(cx));
        let error = std::io::Error::new(std::io::ErrorKind::TimedOut, TooSlow);
        Poll::Ready(Some(Err(error.into())))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// Future of [`SendStream::stopped`].
type Stopped = dyn Future<Output = Result<Option<VarInt>, StoppedError>> + Send;

/// A stream to a reader. It is reset when the reader reads nothing for too long, and fails when the reader has left.
pub(crate) struct TimedSend {
    inner: SendStream,
    connection: Connection,
    timer: Option<Pin<Box<Sleep>>>,
    /// Completes when the reader has stopped reading, or the connection has ended.
    left: Pin<Box<Stopped>>,
    /// True once the response has begun. Until then the handler is still working, and a reader that leaves must not
    /// interrupt the handler.
    has_begun: bool,
}

impl TimedSend {
    pub(super) fn new(inner: SendStream, connection: Connection) -> Self {
        let left = Box::pin(inner.stopped());
        Self {
            inner,
            connection,
            timer: None,
            left,
            has_begun: false,
        }
    }

    /// Turns this stream into that of a tunnel. Removes the time limit, because the reader of a tunnel may pause for
    /// any time. Also raises the receive window of the connection, so that bytes which one guest does not read do not
    /// block the other tunnels.
    pub(super) fn into_tunnel(self) -> SendStream {
        self.connection.set_receive_window(RECEIVE_BYTES_MAX.into());
        self.inner
    }

    fn with_timeout<T>(
        &mut self,
        cx: &mut Context<'_>,
        done: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if done.is_ready() {
            self.timer = None;
            return done;
        }
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(STALL_MAX)));
        ready!(timer.as_mut().poll(cx));
        // A reset drops the unsent data; a normal end of the stream would keep it. The stream may have ended already.
        let _ = self.inner.reset(TOO_SLOW.into());
        Poll::Ready(Err(io::Error::new(
            io::ErrorKind::TimedOut,
            "the reader stopped reading without closing the stream",
        )))
    }
}

impl AsyncWrite for TimedSend {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        // The interim answer `100 Continue` is sent while the handler still works.
        self.has_begun |= !buf.starts_with(b"HTTP/1.1 100");
        let done = AsyncWrite::poll_write(Pin::new(&mut self.inner), cx, buf);
        self.with_timeout(cx, done)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // A streaming response that waits for new data writes nothing, so no failed write reveals that the reader has
        // left. But hyper flushes the stream before each wait, so the flush checks for that.
        if self.has_begun && self.left.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::BrokenPipe,
                "the reader closed the stream",
            )));
        }
        let done = AsyncWrite::poll_flush(Pin::new(&mut self.inner), cx);
        self.with_timeout(cx, done)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let done = AsyncWrite::poll_shutdown(Pin::new(&mut self.inner), cx);
        self.with_timeout(cx, done)
    }
}
