//! All decoders of guests' packets, for fuzzing. Each returns what the router would send back.

use blixard_core::{Outbound, RouterConfig, Subnet};

use crate::dns::{self, Decision};
use crate::fragments::Reassembly;
use crate::packet::Packet;

/// Decodes a DHCP request.
pub fn dhcp(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let subnet = Subnet::default();
    let lease = crate::dhcp::Lease {
        subnet,
        address: subnet.address(2),
        has_lan: false,
        has_default_route: true,
    };
    crate::dhcp::reply(bytes, lease).ok_or_else(|| "no request".to_owned())
}

/// Decodes a DNS query.
pub fn dns(bytes: &[u8]) -> Result<Vec<u8>, String> {
    match dns::decide(
        &RouterConfig::sample(Subnet::default()),
        Subnet::default().address(0),
        Outbound::All,
        bytes,
    ) {
        Some(Decision::Answer(answer) | Decision::Forward(answer)) => Ok(answer),
        None => Err("no query".to_owned()),
    }
}

/// Decodes an IP packet.
pub fn packet(bytes: &[u8]) -> Result<Vec<u8>, String> {
    // A fragment alone gives no packet, but must not cause a panic.
    Reassembly::default().add(bytes);
    let packet = Packet::parse(bytes).ok_or("no packet")?;
    packet
        .reset()
        .or_else(|| packet.echo_reply())
        .or_else(|| packet.unreachable())
        .ok_or_else(|| "no reply".to_owned())
}
