//! Creates the router's sockets. Each belongs to the namespace of the calling thread.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use blixard_core::Protocol;
use socket2::{Domain, Socket, TcpKeepalive, Type};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};

pub(crate) const BACKLOG: i32 = 4096;
/// Wait after a failure to accept, such as a lack of descriptors.
const ACCEPT_RETRY_WAIT: Duration = Duration::from_millis(100);

pub(crate) fn domain(family: IpAddr) -> Domain {
    Domain::for_address(SocketAddr::new(family, 0))
}

/// Creates a socket for the family of an address.
pub(crate) fn new(family: IpAddr, protocol: Protocol) -> io::Result<Socket> {
    let kind = if protocol == Protocol::Tcp {
        Type::STREAM
    } else {
        Type::DGRAM
    };
    Socket::new(domain(family), kind.nonblocking(), None)
}

/// Creates a socket at any address, also a foreign one. With a device, it gets only the packets from there.
pub(crate) fn transparent(
    address: SocketAddr,
    protocol: Protocol,
    device: Option<&str>,
) -> io::Result<Socket> {
    let socket = new(address.ip(), protocol)?;
    match address {
        SocketAddr::V4(_) => socket.set_ip_transparent_v4(true)?,
        SocketAddr::V6(_) => socket.set_ip_transparent_v6(true)?,
    }
    // Only for a fixed port: with `SO_REUSEADDR` and port 0, the kernel could give two UDP sockets the same port.
    socket.set_reuse_address(address.port() != 0)?;
    socket.bind_device(device.map(str::as_bytes))?;
    socket.bind(&address.into())?;
    Ok(socket)
}

/// Creates a socket for a service to the guest on one tap. Each guest has its own queue.
pub(crate) fn on_tap(address: SocketAddr, protocol: Protocol, tap: &str) -> io::Result<Socket> {
    let socket = new(address.ip(), protocol)?;
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(true)?;
    socket.bind_device(Some(tap.as_bytes()))?;
    socket.bind(&address.into())?;
    Ok(socket)
}

pub(crate) fn listener(socket: Socket) -> io::Result<TcpListener> {
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

pub(crate) async fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(_) => tokio::time::sleep(ACCEPT_RETRY_WAIT).await,
        }
    }
}

pub(crate) async fn connect(socket: Socket, to: SocketAddr) -> io::Result<TcpStream> {
    TcpSocket::from_std_stream(socket.into()).connect(to).await
}

/// Sends the first packet of a connection, and returns at once.
pub(crate) fn begin_connect(socket: &Socket, to: SocketAddr) -> io::Result<()> {
    match socket.connect(&to.into()) {
        Err(error) if error.raw_os_error() != Some(nix::libc::EINPROGRESS) => Err(error),
        _ => Ok(()),
    }
}

pub(crate) fn connected_udp(socket: Socket, to: SocketAddr) -> io::Result<UdpSocket> {
    socket.connect(&to.into())?;
    UdpSocket::from_std(socket.into())
}

/// Returns the settings that end a connection whose peer has not answered for `idle` and some more probes.
pub(crate) fn keep_alive(idle: Duration, interval: Duration) -> TcpKeepalive {
    TcpKeepalive::new()
        .with_time(idle)
        .with_interval(interval)
        .with_retries(10)
}
