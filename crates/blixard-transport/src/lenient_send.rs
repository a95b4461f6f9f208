//! The sending half of a request's stream, which ignores that the peer has stopped reading.
//!
//! A node that refuses a request answers before it has read all of it, and stops reading. For HTTP/1, a failed write
//! ends the exchange, and the answer with the reason would be lost. This type discards such writes and reports
//! success.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::AsyncWrite;

/// A stream whose writes succeed after the peer has stopped reading.
pub(super) struct LenientSend<S> {
    stream: S,
    is_stopped: bool,
}

impl<S> LenientSend<S> {
    pub(super) fn new(stream: S) -> Self {
        Self {
            stream,
            is_stopped: false,
        }
    }

    /// Returns the result of a write, or `discarded` when the peer has stopped reading. The error `ConnectionReset`
    /// says that the peer stopped this stream; a lost connection has another error.
    fn ignore_stop<T>(
        &mut self,
        written: Poll<io::Result<T>>,
        discarded: T,
    ) -> Poll<io::Result<T>> {
        match written {
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::ConnectionReset => {
                self.is_stopped = true;
                Poll::Ready(Ok(discarded))
            }
            other => other,
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LenientSend<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.is_stopped {
            return Poll::Ready(Ok(bytes.len()));
        }
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.ignore_stop(written, bytes.len())
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_stopped {
            return Poll::Ready(Ok(()));
        }
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.ignore_stop(flushed, ())
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_stopped {
            return Poll::Ready(Ok(()));
        }
        let ended = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.ignore_stop(ended, ())
    }
}
