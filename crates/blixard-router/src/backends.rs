//! Gives the proxy of this host its sockets to the guests that serve domains.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use blixard_core::Protocol;
use blixard_hypervisor::router::BackendRequest;
use socket2::Socket;

use crate::published::{self, NODE_BITS};
use crate::router::Router;
use crate::sockets;

/// Range of the source addresses of proxies, each of which ends with the number of its node. Guests trust the headers
/// about a client only from this range, so no other connection may have such a source.
const PROXIES_IN_GUEST: Ipv4Addr = Ipv4Addr::new(198, 19, 128, 0);

/// Begins a connection to a backend, without waiting for the guest. The proxy faces the internet, so it reaches no
/// other port.
pub(crate) fn connect(router: &Router, request: &BackendRequest) -> io::Result<Socket> {
    let config = &router.setup().config;
    let mut backends = config.backends.iter();
    let Some(backend) = backends.find(|backend| backend.address == request.backend) else {
        return Err(io::Error::other("no domain of this host has that backend"));
    };

    let source = match request.client {
        Some(client) => published::source_for(config, client, !backend.sees_clients),
        None => Ipv4Addr::from_bits(PROXIES_IN_GUEST.to_bits() | (config.node as u32 & NODE_BITS)),
    };
    let socket = sockets::transparent(SocketAddr::new(source.into(), 0), Protocol::Tcp, None)?;
    sockets::begin_connect(&socket, request.backend.into())?;
    Ok(socket)
}
