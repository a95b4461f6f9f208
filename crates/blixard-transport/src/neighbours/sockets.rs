//! Sockets for mDNS: one for each address family, on the interfaces on which the node listens.
//!
//! Other mDNS programs on this host share the port. Each packet names its interface, so it needs no route to the
//! multicast group.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};

use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::net::UdpSocket;

pub(super) const PORT: u16 = 5353;
const GROUP_V4: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 251);
const GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0xfb);
/// Hop limit of sent packets. Routers lower it, so a receiver can recognize packets from other networks.
const HOPS: u32 = 255;
/// The kernel's list of IPv6 addresses and their interfaces.
const INTERFACES_V6: &str = "/proc/thread-self/net/if_inet6";

/// Sockets on the local networks of a host. The default has none.
#[derive(Debug, Default)]
pub(super) struct Sockets {
    /// IPv4 socket, with an address of each interface.
    v4: Option<(UdpSocket, Vec<Ipv4Addr>)>,
    /// IPv6 socket, with the number of each interface.
    v6: Option<(UdpSocket, Vec<u32>)>,
}

impl Sockets {
    /// Listens on the interfaces that have these addresses.
    ///
    /// # Errors
    /// When it works on none of them.
    pub(super) fn open(own: &[SocketAddr]) -> io::Result<Self> {
        let v4: Vec<Ipv4Addr> = own
            .iter()
            .filter_map(|address| as_v4(address.ip()))
            .collect();
        let v6 = interfaces_of(own);
        let v4 = if v4.is_empty() {
            Ok(None)
        } else {
            open_v4(v4).map(Some)
        };
        let v6 = if v6.is_empty() {
            Ok(None)
        } else {
            open_v6(v6).map(Some)
        };
        match (v4, v6) {
            // Fail only when no family is left: a host may have addresses of a family that does not work.
            (Err(error), Ok(None) | Err(_)) | (Ok(None), Err(error)) => Err(error),
            (v4, v6) => Ok(Self {
                v4: v4.unwrap_or(None),
                v6: v6.unwrap_or(None),
            }),
        }
    }

    /// Uses this IPv4 socket, and sends nothing to the group.
    #[cfg(test)]
    pub(super) fn with_socket(socket: UdpSocket) -> Self {
        Self {
            v4: Some((socket, vec![])),
            v6: None,
        }
    }

    /// Returns true when at least one socket is open.
    pub(super) fn is_open(&self) -> bool {
        self.v4.is_some() || self.v6.is_some()
    }

    /// Sends a message on all interfaces.
    ///
    /// # Errors
    /// When it could be sent on none of them.
    pub(super) async fn send(&self, message: &[u8]) -> io::Result<()> {
        let mut result = Err(io::ErrorKind::NetworkUnreachable.into());
        let mut record_result = |sent: io::Result<usize>| match sent {
            Ok(_) => result = Ok(()),
            Err(error) if result.is_err() => result = Err(error),
            Err(_) => {}
        };
        if let Some((socket, interfaces)) = &self.v4 {
            for interface in interfaces {
                record_result(match SockRef::from(socket).set_multicast_if_v4(interface) {
                    Ok(()) => socket.send_to(message, (GROUP_V4, PORT)).await,
                    Err(error) => Err(error),
                });
            }
        }
        if let Some((socket, interfaces)) = &self.v6 {
            for interface in interfaces {
                record_result(
                    socket
                        .send_to(message, SocketAddrV6::new(GROUP_V6, PORT, 0, *interface))
                        .await,
                );
            }
        }
        result
    }

    /// Sends an answer to a program that does not receive multicast messages.
    ///
    /// # Errors
    /// When it cannot be sent.
    pub(super) async fn send_to(&self, message: &[u8], to: SocketAddr) -> io::Result<()> {
        let v4 = self.v4.as_ref().map(|(socket, _)| socket);
        let v6 = self.v6.as_ref().map(|(socket, _)| socket);
        let socket = if to.is_ipv4() { v4 } else { v6 };
        socket
            .ok_or(io::ErrorKind::NetworkUnreachable)?
            .send_to(message, to)
            .await
            .map(drop)
    }

    /// Waits for the next packet. Returns its length and sender.
    ///
    /// # Errors
    /// When a socket fails.
    pub(super) async fn receive_packet(
        &self,
        buffer: &mut [u8],
    ) -> io::Result<(usize, SocketAddr)> {
        loop {
            let v4 = self.v4.as_ref().map(|(socket, _)| socket);
            let v6 = self.v6.as_ref().map(|(socket, _)| socket);
            let socket = tokio::select! {
                ready = wait_readable(v4) => ready?,
                ready = wait_readable(v6) => ready?,
            };
            match socket.try_recv_from(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                heard => return heard,
            }
        }
    }
}

/// Waits until a socket has data. Without a socket, this never returns.
async fn wait_readable(socket: Option<&UdpSocket>) -> io::Result<&UdpSocket> {
    let Some(socket) = socket else {
        return std::future::pending().await;
    };
    socket.readable().await.map(|()| socket)
}

fn as_v4(ip: IpAddr) -> Option<Ipv4Addr> {
    if let IpAddr::V4(ip) = ip {
        Some(ip)
    } else {
        None
    }
}

fn open_socket(domain: Domain) -> io::Result<Socket> {
    let socket = Socket::new(domain, Type::DGRAM, Some(Protocol::UDP))?;
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(true)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Joins the multicast group on each interface and returns the ones that succeeded. An interface with two addresses
/// appears once.
fn joined<T>(interfaces: Vec<T>, join: impl Fn(&T) -> io::Result<()>) -> io::Result<Vec<T>> {
    let mut failure = io::ErrorKind::NetworkUnreachable.into();
    let mut joined = Vec::new();
    for interface in interfaces {
        match join(&interface) {
            Ok(()) => joined.push(interface),
            Err(error) => failure = error,
        }
    }
    if joined.is_empty() {
        Err(failure)
    } else {
        Ok(joined)
    }
}

fn open_v4(interfaces: Vec<Ipv4Addr>) -> io::Result<(UdpSocket, Vec<Ipv4Addr>)> {
    let socket = open_socket(Domain::IPV4)?;
    socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, PORT)).into())?;
    #[cfg(target_os = "linux")]
    socket.set_multicast_all_v4(false)?;
    socket.set_multicast_ttl_v4(HOPS)?;
    let interfaces = joined(interfaces, |interface| {
        socket.join_multicast_v4(&GROUP_V4, interface)
    })?;
    Ok((UdpSocket::from_std(socket.into())?, interfaces))
}

fn open_v6(interfaces: Vec<u32>) -> io::Result<(UdpSocket, Vec<u32>)> {
    let socket = open_socket(Domain::IPV6)?;
    socket.set_only_v6(true)?;
    socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, PORT)).into())?;
    #[cfg(target_os = "linux")]
    socket.set_multicast_all_v6(false)?;
    socket.set_multicast_hops_v6(HOPS)?;
    let interfaces = joined(interfaces, |interface| {
        socket.join_multicast_v6(&GROUP_V6, *interface)
    })?;
    Ok((UdpSocket::from_std(socket.into())?, interfaces))
}

/// Returns the numbers of the interfaces that have these IPv6 addresses.
fn interfaces_of(own: &[SocketAddr]) -> Vec<u32> {
    // The list is missing on hosts without IPv6.
    let known = std::fs::read_to_string(INTERFACES_V6).unwrap_or_default();
    let found = known.lines().filter_map(|line| {
        // Each line begins with the address and the interface number, in hexadecimal without a prefix.
        let mut words = line.split_ascii_whitespace();
        let address = Ipv6Addr::from(u128::from_str_radix(words.next()?, 16).ok()?);
        let number = u32::from_str_radix(words.next()?, 16).ok()?;
        own.iter().any(|own| own.ip() == address).then_some(number)
    });
    found.collect::<BTreeSet<u32>>().into_iter().collect()
}
