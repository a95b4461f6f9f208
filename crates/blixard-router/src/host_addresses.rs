//! Finds the addresses of the host, in the network namespace of the calling thread.

use std::io;
use std::net::{IpAddr, SocketAddr};

use blixard_core::Protocol;

use crate::sockets;

/// Returns true if the host would deliver packets for an address to itself.
pub(crate) fn contains(address: IpAddr) -> io::Result<bool> {
    Ok(is_routed_to_host(address)? || list()?.contains(&address))
}

/// Returns true if the kernel would use an address as the source of packets to that same address. This finds new
/// addresses and local routes, but misses the host's secondary addresses in a subnet.
pub(crate) fn is_routed_to_host(address: IpAddr) -> io::Result<bool> {
    // Connecting a UDP socket sends nothing.
    let probe = sockets::new(address, Protocol::Udp)?;
    if probe.connect(&SocketAddr::new(address, 9).into()).is_err() {
        return Ok(false);
    }
    let source = probe.local_addr()?.as_socket();
    Ok(source.is_some_and(|source| source.ip() == address))
}

/// Lists the addresses of all interfaces.
pub(crate) fn list() -> io::Result<Vec<IpAddr>> {
    let addresses = nix::ifaddrs::getifaddrs()?.filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|v4| v4.ip().into());
        let v6 = address.as_sockaddr_in6().map(|v6| v6.ip().into());
        v4.or(v6)
    });
    Ok(addresses.collect())
}
