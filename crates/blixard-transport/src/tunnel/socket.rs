//! The socket at one end of a tunnel.

use std::io;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::UnixStream;

/// A stream socket of any family. A TCP connection is reset if the socket is closed before its shutdown, also when the
/// process is killed.
#[derive(Debug)]
pub struct Socket(UnixStream);

impl Socket {
    /// Takes a connected socket.
    ///
    /// # Errors
    /// When the descriptor is no socket.
    pub fn new(socket: OwnedFd) -> io::Result<Self> {
        // `UnixStream` also works for a TCP socket: reads, writes and shutdowns are the same system calls for every
        // stream socket.
        let socket = std::os::unix::net::UnixStream::from(socket);
        socket.set_nonblocking(true)?;
        // With a linger time of zero, closing a TCP socket sends a reset. `poll_shutdown` undoes this.
        SockRef::from(&socket).set_linger(Some(Duration::ZERO))?;
        UnixStream::from_std(socket).map(Self)
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // From now on the kernel delivers the remaining bytes after a close.
        SockRef::from(&self.0).set_linger(None)?;
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
