//! Ports for the nodes and servers of tests that run at the same time, in any number of processes.
//!
//! A check that a port is free is not enough: a node binds it later, and leaves it unbound while it restarts. So a
//! process first reserves a block of ports, until it ends. The reservation is an abstract Unix socket, which the kernel
//! gives to only one process of a network namespace.

use std::net::{IpAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Mutex;

use anyhow::{Context, Result};

/// Distance between a node's UDP port and its HTTP port.
pub(crate) const HTTP_PORT_OFFSET: u16 = 1000;
/// All ports lie above those of the example programs, and below the ephemeral ports that clients get.
const PORTS: Range<u16> = 14_000..32_000;
const BLOCK_PORTS: u16 = 20;

struct Reserved {
    reservations: Vec<UnixDatagram>,
    /// Ports of the last block that no caller has got yet.
    unused: Range<u16>,
}

static RESERVED: Mutex<Reserved> = Mutex::new(Reserved {
    reservations: Vec::new(),
    unused: 0..0,
});

/// Returns a port of this address that no other caller gets. It is free for UDP and TCP, and so is the TCP port 1000
/// above it.
///
/// # Errors
/// Fails when all ports are reserved or in use.
pub fn free_port(address: IpAddr) -> Result<u16> {
    let mut reserved = RESERVED.lock().expect("no holder of this lock panics");
    loop {
        let Some(port) = reserved.unused.next() else {
            let (reservation, block) =
                reserve_block().with_context(|| format!("no port of {address} is free"))?;
            reserved.reservations.push(reservation);
            reserved.unused = block;
            continue;
        };
        if is_free(address, port) {
            return Ok(port);
        }
    }
}

/// Returns true if a node could bind this port, and its HTTP port.
fn is_free(address: IpAddr, port: u16) -> bool {
    UdpSocket::bind((address, port)).is_ok()
        && TcpListener::bind((address, port)).is_ok()
        && TcpListener::bind((address, port + HTTP_PORT_OFFSET)).is_ok()
}

fn reserve_block() -> Option<(UnixDatagram, Range<u16>)> {
    // Blocks lie only in every second range of 1000 ports. The ranges between them hold the HTTP ports.
    let mut firsts: Vec<u16> = PORTS
        .step_by(BLOCK_PORTS.into())
        .filter(|first| ((first - PORTS.start) / HTTP_PORT_OFFSET).is_multiple_of(2))
        .collect();
    // Processes begin at different blocks, so a port is rarely used again while packets of its last user arrive.
    let start = std::process::id() as usize % firsts.len();
    firsts.rotate_left(start);

    firsts.into_iter().find_map(|first| {
        let name = SocketAddr::from_abstract_name(format!("blixard-lab-ports-{first}")).ok()?;
        Some((
            UnixDatagram::bind_addr(&name).ok()?,
            first..first + BLOCK_PORTS,
        ))
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::BTreeSet;
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn ports_are_given_once_and_only_when_free() {
        let next = || free_port(Ipv4Addr::LOCALHOST.into()).unwrap();
        let (_of_another_process, taken) = reserve_block().unwrap();
        let first = next();
        let _in_use = TcpListener::bind((Ipv4Addr::LOCALHOST, first + 1 + HTTP_PORT_OFFSET));

        let ports: Vec<u16> = (0..100).map(|_| next()).chain([first]).collect();
        let with_http: BTreeSet<u16> = ports
            .iter()
            .flat_map(|port| [*port, port + HTTP_PORT_OFFSET])
            .collect();
        assert_eq!(with_http.len(), 2 * ports.len());
        assert!(
            !ports.contains(&(first + 1)) && !ports.iter().any(|port| taken.contains(port)),
            "{ports:?}"
        );
    }
}
