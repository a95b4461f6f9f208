//! Carries connections of guests to the outside, through sockets of the host.
//!
//! The first SYN of a connection arrives on the device `out`, and waits there while the host connects. So a closed port
//! refuses the guest as it would refuse any client. After a success the SYN is written back, and the rules pass it to a
//! transparent listener. UDP goes to such sockets at once.

use std::collections::HashMap;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use blixard_core::Protocol;
use blixard_runtime::tasks;
use nix::sys::socket::{
    ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, setsockopt, sockopt,
};
use parking_lot::Mutex;
use socket2::{SockRef, Socket};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::fragments::{self, Reassembly};
use crate::packet::Packet;
use crate::relay::{self, UDP_IDLE};
use crate::router::{Guest, Router};
use crate::{devices, sockets};

/// Port of the transparent listeners, on the loopback addresses.
pub(crate) const PROXY_PORT: u16 = 1;
/// Time limit of the host's attempt to connect. A guest that repeats its SYN afterwards starts another one.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for the guest to complete its handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(5);
const PACKET_BYTES_MAX: usize = 1500;

/// The guest's end of a connection, and its destination.
type Ends = (SocketAddr, SocketAddr);

pub(crate) struct Outbound {
    router: Arc<Router>,
    device: Arc<AsyncFd<OwnedFd>>,
    /// Connections that are being opened. The value is `None` while the host connects. Then it is the channel on which
    /// `accept` hands over the guest's stream.
    opening: Mutex<HashMap<Ends, Option<oneshot::Sender<TcpStream>>>>,
    /// Id of the next packet to a guest, by which the guest joins its fragments.
    next_id: AtomicU16,
}

impl Outbound {
    /// Starts the tasks for TCP and ping, with a listener on each of these loopback addresses.
    pub(crate) fn start(
        router: Arc<Router>,
        device: OwnedFd,
        loopbacks: &[IpAddr],
    ) -> io::Result<()> {
        let outbound = Arc::new(Self {
            router,
            device: devices::watch(device)?,
            opening: Mutex::default(),
            next_id: AtomicU16::new(0),
        });
        for address in loopbacks {
            let socket =
                sockets::transparent(SocketAddr::new(*address, PROXY_PORT), Protocol::Tcp, None)?;
            tasks::spawn(outbound.clone().accept(sockets::listener(socket)?));
        }
        tasks::spawn(outbound.read_packets());
        Ok(())
    }

    async fn read_packets(self: Arc<Self>) {
        let mut buffer = [0; PACKET_BYTES_MAX];
        let mut reassembly = Reassembly::default();
        loop {
            let read = self.device.async_io(Interest::READABLE, |device| {
                Ok(rustix::io::read(device, &mut buffer)?)
            });
            let Ok(length) = read.await else { return };
            let Some(bytes) = reassembly.add(&buffer[..length]) else {
                continue;
            };
            let Some(packet) = Packet::parse(&bytes) else {
                continue;
            };
            let Some(guest) = self.router.guest(packet.source) else {
                continue;
            };
            let Ok(permit) = guest.sockets.clone().try_acquire_owned() else {
                self.write(packet.reset());
                continue;
            };

            let this = self.clone();
            if let Some(ends) = packet.opened_connection() {
                // The guest repeats its SYN while the host connects.
                if !self.opening.lock().contains_key(&ends) {
                    self.opening.lock().insert(ends, None);
                    tasks::spawn(async move {
                        this.carry(guest, ends, bytes).await;
                        drop(permit);
                    });
                }
            } else if packet.echo_request().is_some() {
                tasks::spawn(async move {
                    let _ = timeout(PING_TIMEOUT, this.ping(guest, bytes)).await;
                    drop(permit);
                });
            }
        }
    }

    fn write(&self, packet: Option<Vec<u8>>) {
        if let Some(packet) = packet {
            // The guest repeats a packet that gets no answer.
            let _ = rustix::io::write(self.device.get_ref(), &packet);
        }
    }

    async fn carry(&self, guest: Guest, ends: Ends, syn: Vec<u8>) {
        let opened = self.open(&guest, ends, syn).await;
        self.opening.lock().remove(&ends);
        if let Some((inside, outside)) = opened {
            tokio::select! { _ = relay::tcp(inside, outside) => {}, () = guest.loses(ends.1.ip()) => {} }
        }
    }

    async fn open(
        &self,
        guest: &Guest,
        ends: Ends,
        syn: Vec<u8>,
    ) -> Option<(TcpStream, TcpStream)> {
        let connect = async {
            let (socket, to) = self
                .router
                .host_socket(guest, ends.1, Some(Protocol::Tcp))
                .await?;
            sockets::connect(socket, to).await
        };
        let outside = match timeout(CONNECT_TIMEOUT, connect).await.ok()? {
            Ok(outside) => outside,
            Err(error) => {
                let syn = Packet::parse(&syn)?;
                let is_refused = error.kind() == io::ErrorKind::ConnectionRefused;
                self.write(if is_refused {
                    syn.reset()
                } else {
                    syn.unreachable()
                });
                return None;
            }
        };

        let (sender, inside) = oneshot::channel();
        self.opening.lock().insert(ends, Some(sender));
        self.write(Some(syn));
        let inside = timeout(HANDSHAKE_TIMEOUT, inside).await.ok()?.ok()?;
        Some((inside, outside))
    }

    async fn accept(self: Arc<Self>, listener: TcpListener) {
        loop {
            let (stream, guest) = sockets::accept(&listener).await;
            let Ok(destination) = stream.local_addr() else {
                continue;
            };
            let ends = (plain(guest), plain(destination));
            // A stream that is too late is closed.
            if let Some(waiting) = self.opening.lock().get_mut(&ends)
                && let Some(sender) = waiting.take()
            {
                let _ = sender.send(stream);
            }
        }
    }

    /// Pings the destination from the host. Hosts allow that in `net.ipv4.ping_group_range`.
    async fn ping(&self, guest: Guest, request: Vec<u8>) -> Option<()> {
        let packet = Packet::parse(&request)?;
        let reply = async {
            let (socket, to) = self
                .router
                .host_socket(&guest, SocketAddr::new(packet.destination, 0), None)
                .await?;
            let socket = sockets::connected_udp(socket, to)?;
            socket
                .send(packet.echo_request().unwrap_or_default())
                .await?;
            relay::receive(&socket, |_, _| ()).await
        };
        let reply = match reply.await {
            Ok(()) => packet.echo_reply()?,
            Err(_) => packet.unreachable()?,
        };
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        for fragment in fragments::split(reply, id) {
            self.write(Some(fragment));
        }
        Some(())
    }
}

/// Removes the flow label and the scope, so that equal ends compare equal.
fn plain(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip(), address.port())
}

/// Creates the socket that gets the first datagrams of a guest's flows.
pub(crate) fn udp_listener(loopback: IpAddr, tap: &str) -> io::Result<UdpSocket> {
    let socket = sockets::transparent(
        SocketAddr::new(loopback, PROXY_PORT),
        Protocol::Udp,
        Some(tap),
    )?;
    match loopback {
        IpAddr::V4(_) => setsockopt(&socket, sockopt::Ipv4OrigDstAddr, &true)?,
        IpAddr::V6(_) => setsockopt(&socket, sockopt::Ipv6OrigDstAddr, &true)?,
    }
    UdpSocket::from_std(socket.into())
}

/// Opens the UDP flows of a guest. Later datagrams of a flow arrive on its own socket. Never returns.
pub(crate) async fn serve_udp(listener: UdpSocket, router: Arc<Router>, guest: Guest) {
    let mut flows: HashMap<Ends, Weak<UdpSocket>> = HashMap::new();
    let mut ports = HostPorts::default();
    loop {
        let received = listener.async_io(Interest::READABLE, || {
            relay::with_buffer(|buffer| {
                let (length, ends) = receive_with_ends(&listener, buffer)?;
                Ok((buffer[..length].to_vec(), ends))
            })
        });
        let Ok((datagram, ends)) = received.await else {
            continue;
        };

        let mut outside = flows.get(&ends).and_then(Weak::upgrade);
        if outside.is_none() {
            outside = open_flow(&router, &guest, ends, &mut ports).await;
        }
        let Some(outside) = outside else {
            continue;
        };
        relay::send(&outside, &datagram);

        // Ended flows are removed only when the map is full. It then gets room for as many flows again, so that this is
        // rare.
        if flows.len() == flows.capacity() {
            flows.retain(|_, flow| flow.strong_count() > 0);
            flows.reserve(flows.len());
        }
        flows.insert(ends, Arc::downgrade(&outside));
    }
}

fn receive_with_ends(listener: &UdpSocket, buffer: &mut [u8]) -> io::Result<(usize, Ends)> {
    let mut parts = [IoSliceMut::new(buffer)];
    let mut control = nix::cmsg_space!(nix::libc::sockaddr_in6);
    let message = recvmsg::<SockaddrStorage>(
        listener.as_raw_fd(),
        &mut parts,
        Some(&mut control),
        MsgFlags::empty(),
    )?;
    let destination = message.cmsgs()?.find_map(|control| match control {
        ControlMessageOwned::Ipv4OrigDstAddr(to) => {
            Some(SocketAddrV4::from(nix::sys::socket::SockaddrIn::from(to)).into())
        }
        ControlMessageOwned::Ipv6OrigDstAddr(to) => {
            Some(SocketAddrV6::from(nix::sys::socket::SockaddrIn6::from(to)).into())
        }
        _ => None,
    });
    let source = message.address.and_then(|from| {
        let v4 = from
            .as_sockaddr_in()
            .map(|from| SocketAddrV4::from(*from).into());
        v4.or(from
            .as_sockaddr_in6()
            .map(|from| SocketAddrV6::from(*from).into()))
    });
    let (Some(source), Some(destination)) = (source, destination) else {
        return Err(io::ErrorKind::InvalidData.into());
    };
    Ok((message.bytes, (plain(source), plain(destination))))
}

/// Port on the host for each socket of a guest, while it has a flow.
///
/// All peers of one socket must see the same port, or programs that traverse NATs need a relay.
#[derive(Default)]
struct HostPorts(HashMap<SocketAddr, Weak<u16>>);

impl HostPorts {
    /// Connects a socket of the host for a flow from `source`. The port stays reserved while the flow holds it.
    fn connect(
        &mut self,
        source: SocketAddr,
        socket: Socket,
        to: SocketAddr,
    ) -> io::Result<(UdpSocket, Arc<u16>)> {
        let any: IpAddr = match to {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        if let Some(port) = self.0.get(&source).and_then(Weak::upgrade) {
            socket.set_reuse_port(true)?;
            socket.bind(&SocketAddr::new(any, *port).into())?;
            return Ok((sockets::connected_udp(socket, to)?, port));
        }

        let socket = sockets::connected_udp(socket, to)?;
        // `SO_REUSEPORT` is set only after the socket has its port. If it were set before, the kernel could choose a
        // port that another guest has.
        SockRef::from(&socket).set_reuse_port(true)?;
        let port = Arc::new(socket.local_addr()?.port());
        if self.0.len() == self.0.capacity() {
            self.0.retain(|_, port| port.strong_count() > 0);
            self.0.reserve(self.0.len());
        }
        self.0.insert(source, Arc::downgrade(&port));
        Ok((socket, port))
    }
}

/// Starts the task of a flow, and returns its socket on the host.
async fn open_flow(
    router: &Arc<Router>,
    guest: &Guest,
    (source, destination): Ends,
    ports: &mut HostPorts,
) -> Option<Arc<UdpSocket>> {
    let permit = guest.sockets.clone().try_acquire_owned().ok()?;
    let (socket, to) = router
        .host_socket(guest, destination, Some(Protocol::Udp))
        .await
        .ok()?;
    let (outside, port) = ports.connect(source, socket, to).ok()?;
    let outside = Arc::new(outside);
    let inside = sockets::transparent(destination, Protocol::Udp, Some(&guest.tap)).ok()?;
    let inside = sockets::connected_udp(inside, source).ok()?;

    let guest = guest.clone();
    let result = outside.clone();
    tasks::spawn(async move {
        let copy = copy_datagrams(&inside, source, &outside, to);
        tokio::select! { () = copy => {}, () = guest.loses(destination.ip()) => {} }
        drop((port, permit));
    });
    Some(result)
}

/// Copies the datagrams of a flow in both directions, until the flow is idle or one of the two ports is closed.
async fn copy_datagrams(
    inside: &UdpSocket,
    source: SocketAddr,
    outside: &UdpSocket,
    to: SocketAddr,
) {
    loop {
        // Before a socket was connected, it may have got datagrams of another flow.
        let outgoing = relay::receive(inside, |datagram, from| {
            if plain(from) == source {
                relay::send(outside, datagram);
            }
        });
        let incoming = relay::receive(outside, |datagram, from| {
            if plain(from) == plain(to) {
                relay::send(inside, datagram);
            }
        });
        let either = async {
            tokio::select! { sent = outgoing => sent, sent = incoming => sent }
        };
        let Ok(Ok(())) = timeout(UDP_IDLE, either).await else {
            return;
        };
    }
}
