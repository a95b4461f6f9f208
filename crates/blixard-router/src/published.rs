//! Carries connections from published ports to their guests, on any host. A guest sees the address of the client.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_core::{ListenedPort, Protocol, RouterConfig};
use blixard_runtime::tasks;
use parking_lot::Mutex;
use socket2::{SockRef, Socket};
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::Semaphore;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;

use crate::destinations::HOST_IN_GUEST;
use crate::relay::{self, UDP_IDLE};
use crate::router::Router;
use crate::sockets;

/// Range of the source addresses that a guest sees when it may not see the client's own. Each node uses the address in
/// this /17 that ends with its number: two nodes with the same source address would sooner or later choose the same
/// port. The range is reserved for benchmarks, so no real client has it.
pub(crate) const NODES_IN_GUEST: Ipv4Addr = Ipv4Addr::new(198, 19, 0, 0);
/// Bits of such an address that have the number of the node.
pub(crate) const NODE_BITS: u32 = 0x7fff;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Idle time after which a tunnel's guest is probed, and the time between probes. A killed guest sends no reset.
const TUNNEL_PROBE: Duration = Duration::from_secs(1);

/// Tasks of the ports that have a socket.
#[derive(Default)]
pub(crate) struct Listeners(BTreeMap<ListenedPort, JoinHandle<()>>);

impl Listeners {
    /// Stops listening on all ports that are not in `wanted`. Established TCP connections stay open. Returns the wanted
    /// ports that have no socket yet. Blocks.
    pub(crate) fn retain(&mut self, wanted: &[ListenedPort]) -> Vec<ListenedPort> {
        for (_, task) in self.0.extract_if(.., |port, _| !wanted.contains(port)) {
            // Waits until the task has closed its socket, because the node may bind the same port next.
            task.abort();
            let _ = tokio::runtime::Handle::current().block_on(task);
        }
        wanted
            .iter()
            .filter(|port| !self.0.contains_key(port))
            .copied()
            .collect()
    }

    /// Serves a port on a socket that the node has bound.
    pub(crate) fn add(
        &mut self,
        router: &Arc<Router>,
        listened: ListenedPort,
        socket: OwnedFd,
    ) -> io::Result<()> {
        let socket = Socket::from(socket);
        socket.set_nonblocking(true)?;
        let task = match listened.port.protocol {
            Protocol::Tcp => tasks::spawn(serve_tcp(
                sockets::listener(socket)?,
                router.clone(),
                listened,
            )),
            Protocol::Udp => tasks::spawn(serve_udp(
                UdpSocket::from_std(socket.into())?,
                router.clone(),
                listened,
            )),
        };
        if let Some(earlier) = self.0.insert(listened, task) {
            earlier.abort();
        }
        Ok(())
    }
}

/// Returns the address that a guest sees for a client.
pub(crate) fn source_for(config: &RouterConfig, client: IpAddr, hides_clients: bool) -> Ipv4Addr {
    // Guests accept the cluster's logins only from the address of tunnels, and forwarded headers only from the addresses
    // of proxies. So no other client may have one of these.
    match client.to_canonical() {
        IpAddr::V4(ip)
            if !ip.is_loopback()
                && ip != HOST_IN_GUEST
                && ip.octets()[..2] != NODES_IN_GUEST.octets()[..2]
                && !config.subnet.contains(ip)
                && !hides_clients =>
        {
            ip
        }
        _ => Ipv4Addr::from_bits(NODES_IN_GUEST.to_bits() | (config.node as u32 & NODE_BITS)),
    }
}

/// Creates a socket with the address that a guest sees for a client.
fn socket_for(router: &Router, client: SocketAddr, listened: ListenedPort) -> io::Result<Socket> {
    let source = source_for(&router.setup().config, client.ip(), listened.hides_clients);
    sockets::transparent(
        SocketAddr::new(source.into(), 0),
        listened.port.protocol,
        None,
    )
}

fn guest_end(listened: ListenedPort) -> SocketAddr {
    SocketAddr::new(listened.guest.into(), listened.port.guest_port)
}

/// Begins the connection of a tunnel, without waiting for the guest.
pub(crate) fn tunnel(guest: SocketAddr) -> io::Result<OwnedFd> {
    let socket = sockets::transparent(
        SocketAddr::new(HOST_IN_GUEST.into(), 0),
        Protocol::Tcp,
        None,
    )?;
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&sockets::keep_alive(TUNNEL_PROBE, TUNNEL_PROBE))?;
    sockets::begin_connect(&socket, guest)?;
    socket.set_nonblocking(false)?;
    Ok(socket.into())
}

async fn serve_tcp(listener: TcpListener, router: Arc<Router>, listened: ListenedPort) {
    let slots = Arc::new(Semaphore::new(router.sockets_max));
    let guest = guest_end(listened);
    loop {
        let (client, address) = sockets::accept(&listener).await;
        // With a linger time of zero, dropping the socket after any failure sends the client a reset.
        let _ = SockRef::from(&client).set_linger(Some(Duration::ZERO));
        let Ok(permit) = slots.clone().try_acquire_owned() else {
            continue;
        };
        let router = router.clone();
        tasks::spawn(async move {
            let carry = async {
                let socket = socket_for(&router, address, listened)?;
                let inside = timeout(CONNECT_TIMEOUT, sockets::connect(socket, guest)).await??;
                relay::tcp(client, inside).await
            };
            // The end of a guest on this host ends its connections at once.
            let local = router.guest(guest.ip());
            let ended = async {
                let Some(mut rule) = local.map(|local| local.rule) else {
                    return std::future::pending().await;
                };
                while rule.changed().await.is_ok() {}
            };
            tokio::select! { _ = carry => {}, () = ended => {} }
            drop(permit);
        });
    }
}

/// Flow of one client to a published UDP port.
struct Flow {
    inside: UdpSocket,
    last_used: Mutex<Instant>,
}

impl Flow {
    fn send(&self, datagram: &[u8]) {
        relay::send(&self.inside, datagram);
        *self.last_used.lock() = Instant::now();
    }
}

async fn serve_udp(listener: UdpSocket, router: Arc<Router>, listened: ListenedPort) {
    let listener = Arc::new(listener);
    let guest = guest_end(listened);
    let mut flows = HashMap::<SocketAddr, Arc<Flow>>::new();
    let mut replies = JoinSet::new();
    loop {
        // Returns the flow only if it is new.
        let forward = |datagram: &[u8], client| {
            if let Some(flow) = flows.get(&client) {
                flow.send(datagram);
                return None;
            }
            if flows.len() >= router.sockets_max {
                return None;
            }
            let socket = socket_for(&router, client, listened).ok()?;
            let flow = Arc::new(Flow {
                inside: sockets::connected_udp(socket, guest).ok()?,
                last_used: Mutex::new(Instant::now()),
            });
            flow.send(datagram);
            Some((client, flow))
        };
        tokio::select! {
            received = relay::receive(&listener, forward) => {
                if let Ok(Some((client, flow))) = received {
                    flows.insert(client, flow.clone());
                    tasks::spawn_in(&mut replies, send_replies(flow, listener.clone(), client));
                }
            }
            Some(Ok(client)) = replies.join_next() => drop(flows.remove(&client)),
        }
    }
}

/// Passes a guest's replies on until the flow is idle. Returns the client.
async fn send_replies(flow: Arc<Flow>, listener: Arc<UdpSocket>, client: SocketAddr) -> SocketAddr {
    let reply = |datagram: &[u8], _| {
        // A full queue drops it.
        let _ = SockRef::from(&listener).send_to(datagram, &client.into());
        *flow.last_used.lock() = Instant::now();
    };
    loop {
        let idle = flow.last_used.lock().elapsed();
        let Some(left) = UDP_IDLE.checked_sub(idle) else {
            return client;
        };
        let _ = timeout(left, relay::receive(&flow.inside, reply)).await;
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn no_client_of_a_published_port_has_the_address_of_a_proxy() {
        for (node, client, expected) in [
            (1, "203.0.113.5", "203.0.113.5"),
            (1, "198.19.128.1", "198.19.0.1"),
            (0x8001, "2001:db8::1", "198.19.0.1"),
        ] {
            let mut config = RouterConfig::default();
            config.node = node;
            let source = source_for(&config, client.parse().unwrap(), false);
            assert_eq!(source.to_string(), expected);
        }
    }
}
