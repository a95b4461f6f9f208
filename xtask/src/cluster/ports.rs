//! Free ports of the loopback interface.

use anyhow::{Context, Result};
use std::collections::BTreeSet;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;

/// Range of the ports. It lies below the ephemeral ports of Linux (from 32768 on), so that no other program takes a
/// node's port while the node restarts. The HTTP ports, 1000 higher, lie below them as well.
const PORTS: Range<u16> = 20_000..31_000;
/// Distance between a node's UDP port and its HTTP port.
pub(super) const HTTP_PORT_OFFSET: u16 = 1000;

/// Allocates ports, each only once.
#[derive(Debug)]
pub(super) struct Ports {
    next: u16,
    allocated: BTreeSet<u16>,
}

impl Ports {
    /// Starts at a port that depends on the process id, so that two clusters started at once do not try the same ports.
    pub(super) fn new() -> Self {
        let spread = std::process::id().wrapping_mul(37) % u32::from(PORTS.end - PORTS.start);
        let spread = u16::try_from(spread).expect("a remainder is smaller than its divisor");
        Self {
            next: PORTS.start + spread,
            allocated: BTreeSet::new(),
        }
    }

    /// Returns a free UDP port. The TCP port 1000 above it is free as well.
    pub(super) fn for_node(&mut self) -> Result<u16> {
        self.find(|port| {
            UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
                && TcpListener::bind((Ipv4Addr::LOCALHOST, port + HTTP_PORT_OFFSET)).is_ok()
        })
    }

    /// Returns a free TCP port.
    pub(super) fn for_tcp(&mut self) -> Result<u16> {
        self.find(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok())
    }

    fn find(&mut self, is_free: impl Fn(u16) -> bool) -> Result<u16> {
        for _ in PORTS {
            let port = self.next;
            self.next = if port + 1 == PORTS.end {
                PORTS.start
            } else {
                port + 1
            };
            if !self.allocated.contains(&port) && is_free(port) {
                self.allocated.extend([port, port + HTTP_PORT_OFFSET]);
                return Ok(port);
            }
        }
        None.with_context(|| {
            format!(
                "no port from {} to {} of 127.0.0.1 is free",
                PORTS.start,
                PORTS.end - 1
            )
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn ports_are_allocated_once_and_only_when_free() {
        let mut ports = Ports::new();
        let first = ports.for_node().unwrap();
        let used = UdpSocket::bind((Ipv4Addr::LOCALHOST, first + 1))
            .or_else(|_| UdpSocket::bind("127.0.0.1:0"))
            .unwrap();
        let others: Vec<u16> = (0..50).map(|_| ports.for_node().unwrap()).collect();
        assert!(!others.contains(&first) && !others.contains(&used.local_addr().unwrap().port()));
        assert!(!others.contains(&(first + HTTP_PORT_OFFSET)));
        let mut all = others.clone();
        all.push(ports.for_tcp().unwrap());
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), others.len() + 1);
    }
}
