//! Joins the short frames of an HTTP/2 connection, so that several responses share a TLS record and a system call.
//!
//! The library h2 writes and flushes each response as soon as that is ready.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The content of a full TLS record.
const BATCH_BYTES_MAX: usize = 16 << 10;

/// A stream whose flush first lets the other tasks run that are ready. It never waits for a timer.
pub(crate) struct Batching<S> {
    stream: S,
    /// Has no capacity while it is empty, so an idle connection holds no buffer.
    batch: Vec<u8>,
    /// True once the present flush has let the other tasks run.
    has_yielded: bool,
}

impl<S: AsyncWrite + Unpin> Batching<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self {
            stream,
            batch: Vec::new(),
            has_yielded: false,
        }
    }

    fn poll_send_batch(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.batch.is_empty() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(context, &self.batch))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.batch = self.batch.split_off(written);
        }
        self.has_yielded = false;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Batching<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Batching<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length = parts.iter().map(|part| part.len()).sum();
        if self.batch.len() + length > BATCH_BYTES_MAX {
            ready!(self.poll_send_batch(context))?;
        }
        if length >= BATCH_BYTES_MAX && self.batch.is_empty() {
            return Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        }

        let room = BATCH_BYTES_MAX - self.batch.len();
        self.batch.reserve_exact(room);
        for part in parts {
            self.batch.extend_from_slice(part);
        }
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.batch.is_empty() && !self.has_yielded {
            // A task that wakes itself goes to the end of the runtime's queue.
            self.has_yielded = true;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        ready!(self.poll_send_batch(context))?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send_batch(context))?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::task::Waker;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn a_flush_takes_along_what_is_written_while_it_yields() {
        let mut context = Context::from_waker(Waker::noop());
        let mut stream = Batching::new(Vec::new());
        stream.write_all(b"one ").await.unwrap();
        assert!(Pin::new(&mut stream).poll_flush(&mut context).is_pending());
        stream.write_all(b"two").await.unwrap();
        assert_eq!(stream.stream, b"");

        assert!(Pin::new(&mut stream).poll_flush(&mut context).is_ready());
        assert_eq!(stream.stream, b"one two");
        assert_eq!(stream.batch.capacity(), 0);
    }

    #[tokio::test]
    async fn short_and_long_writes_keep_their_order_on_a_narrow_stream() {
        let lengths = [1, 9000, 9000, BATCH_BYTES_MAX, 5, 40_000, 700];
        let pieces = Vec::from_iter((0..).zip(lengths).map(|(byte, length)| vec![byte; length]));
        let (narrow, mut other_end) = tokio::io::duplex(1000);

        let mut received = Vec::new();
        let write = async {
            let mut stream = Batching::new(narrow);
            for piece in &pieces {
                stream.write_all(piece).await.unwrap();
            }
            stream.shutdown().await.unwrap();
        };
        let ((), read) = tokio::join!(write, other_end.read_to_end(&mut received));
        read.unwrap();
        assert!(received == pieces.concat());
    }
}
