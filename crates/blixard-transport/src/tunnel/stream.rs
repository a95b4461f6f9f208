//! The QUIC stream of a tunnel, and the reasons that its reset carries.
//!
//! A reset discards unread bytes, and these may include the head of the HTTP response. So a node does not reset a
//! stream that has carried no payload yet. Instead, the node ends its own direction regularly, and sends the reason as
//! the code with which it stops the client's direction (STOP_SENDING).

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use futures::future::{Fuse, FusedFuture};
use futures::{FutureExt, future::BoxFuture};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use iroh::endpoint::{ReadError, VarInt};
use tokio::io::{AsyncRead, AsyncWrite, Join, ReadBuf};

use super::PooledConnection;
use crate::stream_timeouts::TimedSend;
use crate::{RecvStream, SendStream};

/// Reason why a tunnel was cut. Its number is the code of the stream's reset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Cut {
    /// A node or the client gave no reason. Unknown codes mean this too.
    #[error("a node cut the connection")]
    Other = 1,
    /// The guest closed the connection before its first byte, without a regular end.
    #[error("the guest refused the connection")]
    Refused = 2,
    /// The guest closed the connection later, without a regular end.
    #[error("the guest reset the connection")]
    Reset = 3,
    /// The VM no longer runs on the node.
    #[error("the VM has stopped, or has moved")]
    VmStopped = 4,
    /// The node that forwards the tunnel lost its connection to the VM's node.
    #[error("the connection to the VM's node was lost")]
    NodeLost = 5,
}

impl Cut {
    /// Returns the reason in an error of a [`Stream`], if the other end gave one.
    pub fn of(error: &io::Error) -> Option<Self> {
        error.get_ref()?.downcast_ref().copied()
    }

    fn of_code(code: VarInt) -> Option<Self> {
        let known = [
            Self::Other,
            Self::Refused,
            Self::Reset,
            Self::VmStopped,
            Self::NodeLost,
        ];
        known
            .into_iter()
            .find(|cut| *cut as u64 == code.into_inner())
    }
}

impl From<Cut> for io::Error {
    fn from(cut: Cut) -> Self {
        Self::new(io::ErrorKind::ConnectionReset, cut)
    }
}

/// Both halves of a QUIC stream that a node serves.
pub(crate) type Halves = Join<RecvStream, TimedSend>;

/// A QUIC stream without time limits. Dropping it ends it regularly, unless `reset_on_drop` is set.
pub(crate) struct RawStream {
    recv: RecvStream,
    send: SendStream,
    /// Completes with true when the reader has left, and with false when the reader has received the whole stream.
    stopped: Fuse<BoxFuture<'static, bool>>,
    has_reader_left: bool,
    reset_on_drop: Option<Cut>,
    /// True while a node's stream has carried nothing but the heads of the request and the answer.
    is_unused: bool,
    /// The connection, on the side that has dialled it.
    connection: Option<PooledConnection>,
}

impl RawStream {
    pub(crate) fn new(
        recv: RecvStream,
        send: SendStream,
        connection: Option<PooledConnection>,
    ) -> Self {
        let stopped = send
            .stopped()
            .map(|stopped| !matches!(stopped, Ok(None)))
            .boxed()
            .fuse();
        Self {
            recv,
            send,
            stopped,
            has_reader_left: false,
            reset_on_drop: None,
            is_unused: connection.is_none(),
            connection,
        }
    }
}

impl Drop for RawStream {
    fn drop(&mut self) {
        if let Some(cut) = self.reset_on_drop {
            // The stream may have ended already.
            let code = VarInt::from(cut as u32);
            let _ = if self.is_unused {
                self.recv.stop(code)
            } else {
                self.send.reset(code)
            };
        } else if let (Some(connection), Ok(runtime)) = (
            self.connection.take(),
            tokio::runtime::Handle::try_current(),
        ) {
            // A connection closes with its last handle, and discards undelivered bytes. So keep the handle until the
            // reader has received the whole stream, or has left.
            runtime.spawn(self.send.stopped().map(move |_| drop(connection)));
        }
    }
}

impl AsyncRead for RawStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        AsyncRead::poll_read(Pin::new(&mut self.recv), cx, buffer).map_err(|error| {
            match error.get_ref().and_then(|inner| inner.downcast_ref()) {
                Some(ReadError::Reset(code)) => Cut::of_code(*code).unwrap_or(Cut::Other).into(),
                _ => error,
            }
        })
    }
}

impl AsyncWrite for RawStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.is_unused = false;
        AsyncWrite::poll_write(Pin::new(&mut self.send), cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(AsyncWrite::poll_shutdown(Pin::new(&mut self.send), cx))?;
        self.reset_on_drop = None;
        Poll::Ready(Ok(()))
    }
}

/// The stream of a tunnel. It is reset if it is dropped before its shutdown. A flush fails when its reader has left.
pub struct Stream {
    /// Bytes that arrived together with the head of the request or the answer.
    first: Bytes,
    rest: Inner,
}

enum Inner {
    Quic(RawStream),
    /// The stream of a request within this process, which cannot be reset.
    Local(TokioIo<Upgraded>),
}

impl Stream {
    /// Takes the stream of an upgraded request or answer.
    pub fn new(upgraded: Upgraded) -> Self {
        // hyper hides the type of the stream. It is a `RawStream` on the side that has dialled, `Halves` on the side
        // that serves, and neither for a request within this process.
        let served = |upgraded: Upgraded| {
            let parts = upgraded.downcast::<TokioIo<Halves>>()?;
            let (recv, send) = parts.io.into_inner().into_inner();
            Ok((
                parts.read_buf,
                RawStream::new(recv, send.into_tunnel(), None),
            ))
        };
        let dialled = upgraded
            .downcast::<TokioIo<RawStream>>()
            .map(|parts| (parts.read_buf, parts.io.into_inner()));
        match dialled.or_else(served) {
            Ok((first, mut raw)) => {
                raw.reset_on_drop = Some(Cut::Other);
                Self {
                    first,
                    rest: Inner::Quic(raw),
                }
            }
            Err(other) => Self {
                first: Bytes::new(),
                rest: Inner::Local(TokioIo::new(other)),
            },
        }
    }

    /// Resets the stream with a reason, unless it was shut down.
    pub fn cut(mut self, cut: Cut) {
        if let Inner::Quic(raw) = &mut self.rest {
            raw.reset_on_drop = raw.reset_on_drop.and(Some(cut));
        }
    }

    fn writer(&mut self) -> Pin<&mut (dyn AsyncWrite + Unpin)> {
        match &mut self.rest {
            Inner::Quic(raw) => Pin::new(raw),
            Inner::Local(local) => Pin::new(local),
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.first.is_empty() {
            let len = self.first.len().min(buffer.remaining());
            buffer.put_slice(&self.first[..len]);
            self.first.advance(len);
            return Poll::Ready(Ok(()));
        }
        match &mut self.rest {
            Inner::Quic(raw) => {
                let room = buffer.remaining();
                ready!(Pin::new(&mut *raw).poll_read(cx, buffer))?;
                raw.is_unused = false;
                // A read of no bytes is the end of the stream. If the other end has also stopped this direction with
                // the code of a `Cut`, the end is not regular: see the comment of this module.
                if room > 0
                    && buffer.remaining() == room
                    && let Some(Ok(Some(code))) = raw.send.stopped().now_or_never()
                    && let Some(cut) = Cut::of_code(code)
                {
                    return Poll::Ready(Err(cut.into()));
                }
                Poll::Ready(Ok(()))
            }
            Inner::Local(local) => Pin::new(local).poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.writer().poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Inner::Quic(raw) = &mut self.rest {
            if !raw.stopped.is_terminated() {
                raw.has_reader_left = raw.stopped.poll_unpin(cx) == Poll::Ready(true);
            }
            if raw.has_reader_left {
                return Poll::Ready(Err(io::Error::new(
                    io::ErrorKind::BrokenPipe,
                    "the reader closed the stream",
                )));
            }
        }
        self.writer().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_shutdown(cx)
    }
}
