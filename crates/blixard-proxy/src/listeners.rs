//! Binds the ports of the proxy, and sets the options of its TCP connections.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use anyhow::anyhow;
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tokio::net::TcpStream;

const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;
const BACKLOG: i32 = 4096;
/// Silence after which the kernel probes a connection, and the interval of further probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
/// Time after which the kernel ends a connection whose peer acknowledges nothing, or reads nothing.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(300);

pub(crate) struct Listeners {
    pub(crate) http: TcpListener,
    pub(crate) https: TcpListener,
}

impl Listeners {
    /// Binds both ports on all addresses. The error names the next step.
    pub(crate) fn bind() -> anyhow::Result<Self> {
        Ok(Self {
            https: bind_port(HTTPS_PORT)?,
            http: bind_port(HTTP_PORT)?,
        })
    }

    /// Takes the listeners from a control message.
    pub(crate) fn from_descriptors(descriptors: Vec<OwnedFd>) -> io::Result<Self> {
        let [http, https] = <[OwnedFd; 2]>::try_from(descriptors)
            .map_err(|_| io::Error::other("the message lacks the listeners"))?;
        Ok(Self {
            http: http.into(),
            https: https.into(),
        })
    }

    pub(crate) fn descriptors(&self) -> [BorrowedFd<'_>; 2] {
        [self.http.as_fd(), self.https.as_fd()]
    }
}

fn bind_port(port: u16) -> anyhow::Result<TcpListener> {
    let bound = match listen((Ipv6Addr::UNSPECIFIED, port).into()) {
        // The host may lack IPv6. But a port that another program has for IPv6 alone is a conflict to report.
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            listen((Ipv4Addr::UNSPECIFIED, port).into())
        }
        bound => bound,
    };
    bound.map_err(|error| match error.kind() {
        io::ErrorKind::AddrInUse => anyhow!(
            "port {port} is in use: stop the program that `ss -ltnp sport = :{port}` shows, or serve the domain on another host"
        ),
        io::ErrorKind::PermissionDenied => anyhow!(
            "the node may not listen on port {port}: give it CAP_NET_BIND_SERVICE, or run `sysctl net.ipv4.ip_unprivileged_port_start={HTTP_PORT}`"
        ),
        _ => anyhow!("listen on port {port}: {error}"),
    })
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    // A proxy that drains may still have connections on this port.
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// Makes a connection send at once, and notice a dead peer. Quiet responses and WebSockets have no other time limit.
pub(crate) fn set_connection_options(socket: &TcpStream) -> io::Result<()> {
    let socket = SockRef::from(socket);
    socket.set_tcp_nodelay(true)?;
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_INTERVAL)
        .with_interval(KEEPALIVE_INTERVAL);
    socket.set_tcp_keepalive(&keepalive)?;
    socket.set_tcp_user_timeout(Some(DEAD_PEER_TIMEOUT))
}
