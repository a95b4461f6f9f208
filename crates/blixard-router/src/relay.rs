//! Copies data between two sockets. Connections have no buffers of their own, so an idle one takes almost no memory.

use std::cell::RefCell;
use std::io;
use std::mem::MaybeUninit;
use std::net::{Shutdown, SocketAddr};
use std::time::Duration;

use rustix::net::RecvFlags;
use socket2::SockRef;
use tokio::io::Interest;
use tokio::net::{TcpStream, UdpSocket};

use crate::sockets;

/// Time without a packet after which a UDP flow ends.
pub(crate) const UDP_IDLE: Duration = Duration::from_secs(60);
const BUFFER_BYTES: usize = 256 << 10;
/// Idle time before the first probe of a peer, and the time between probes.
const PROBE_AFTER: Duration = Duration::from_secs(300);
const PROBE_EVERY: Duration = Duration::from_secs(30);

thread_local! {
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; BUFFER_BYTES]);
}

/// Lends the buffer that all sockets of this thread share.
pub(crate) fn with_buffer<T>(work: impl FnOnce(&mut [u8]) -> T) -> T {
    BUFFER.with_borrow_mut(|buffer| work(buffer))
}

/// Copies in both directions until both have ended. After an error, or when the future is dropped, both peers get a
/// reset: a regular end would present a cut stream as complete.
pub(crate) async fn tcp(one: TcpStream, other: TcpStream) -> io::Result<()> {
    for stream in [&one, &other].map(SockRef::from) {
        stream.set_linger(Some(Duration::ZERO))?;
        stream.set_tcp_nodelay(true)?;
        stream.set_tcp_keepalive(&sockets::keep_alive(PROBE_AFTER, PROBE_EVERY))?;
    }
    let copy = async { tokio::try_join!(copy(&one, &other), copy(&other, &one)) };
    tokio::select! {
        biased;
        copied = copy => drop(copied?),
        // After one direction has ended, no call would notice the reset of its peer.
        error = failure(&one, &other) => return Err(error),
    }
    for stream in [&one, &other].map(SockRef::from) {
        stream.set_linger(None)?;
    }
    Ok(())
}

/// Waits until one of two streams has failed.
async fn failure(one: &TcpStream, other: &TcpStream) -> io::Error {
    tokio::select! { () = failed(one) => {}, () = failed(other) => {} }
    io::ErrorKind::ConnectionReset.into()
}

/// Waits until a stream has failed, and has no data left that could still be passed on.
async fn failed(stream: &TcpStream) {
    let _ = stream.ready(Interest::ERROR).await;
    if SockRef::from(stream)
        .peek(&mut [MaybeUninit::uninit()])
        .is_ok_and(|unread| unread > 0)
    {
        // The copy meets the error after this data.
        std::future::pending::<()>().await;
    }
}

async fn copy(from: &TcpStream, to: &TcpStream) -> io::Result<()> {
    loop {
        to.writable().await?;
        from.readable().await?;
        // Data leaves the source's queue only when the destination has taken it.
        let moved = with_buffer(|buffer| {
            let peek = || Ok(rustix::net::recv(from, &mut buffer[..], RecvFlags::PEEK)?.0);
            let length = from.try_io(Interest::READABLE, peek)?;
            if length == 0 {
                return Ok(0);
            }
            let written = to.try_write(&buffer[..length])?;
            rustix::net::recv(from, &mut buffer[..written], RecvFlags::TRUNC)?;
            io::Result::Ok(written)
        });
        match moved {
            Ok(0) => return SockRef::from(to).shutdown(Shutdown::Write),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            _ => tokio::task::coop::consume_budget().await,
        }
    }
}

/// Waits for a datagram, and passes it to `handle` with its sender.
pub(crate) async fn receive<T>(
    socket: &UdpSocket,
    mut handle: impl FnMut(&[u8], SocketAddr) -> T,
) -> io::Result<T> {
    let read = || {
        with_buffer(|buffer| {
            let (length, _, sender) =
                rustix::net::recvfrom(socket, &mut buffer[..], RecvFlags::empty())?;
            let sender = sender
                .and_then(|sender| sender.try_into().ok())
                .ok_or(io::ErrorKind::InvalidData)?;
            Ok(handle(&buffer[..length], sender))
        })
    };
    socket
        .async_io(Interest::READABLE | Interest::ERROR, read)
        .await
}

/// Sends a datagram on a connected socket. A full queue drops it, as any router would.
pub(crate) fn send(socket: &UdpSocket, datagram: &[u8]) {
    let _ = SockRef::from(socket).send(datagram);
}
