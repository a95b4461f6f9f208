//! The addresses at which the user and new hosts reach the nodes.
//!
//! A host in a cloud often does not know its public address. ssh has reached it there, so tickets and contexts get that
//! address too.

use std::net::SocketAddr;
use std::time::Duration;

use blixard_api::{ClusterView, Role, Target};
use blixard_core::ClusterId;
use blixard_transport::{PeerAddress, Registry, Ticket};

use super::machine::Machine;
use crate::support::connect::NodeAddress;

/// Most nodes in a context. This equals the largest number of voters.
const CONTEXT_NODES_MAX: usize = 7;
/// Most addresses of one node in a ticket.
const ADDRESSES_MAX: usize = 16;
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(5);
/// Time in which a node has to answer to count as reachable.
const PROBE_TIME_MAX: Duration = Duration::from_secs(15);

/// Returns the addresses of a host's node, with those at which ssh reaches the host.
pub(super) async fn of_node(machine: &Machine, node: &Registry) -> PeerAddress {
    let mut peer = node.address();
    let Some(port) = peer.addresses.first().map(SocketAddr::port) else {
        return peer;
    };
    let Some(name) = machine.host_name().await else {
        return peer;
    };
    let lookup = tokio::net::lookup_host((name, port));
    // A failed lookup is no error: behind a jump host, only the jump host may know the name.
    if let Ok(Ok(found)) = tokio::time::timeout(LOOKUP_TIME_MAX, lookup).await {
        // A loopback address is the local end of a tunnel, and no address of the host.
        add_addresses(
            &mut peer,
            found.filter(|address| !address.ip().is_loopback()),
        );
    }
    peer
}

fn add_addresses(peer: &mut PeerAddress, addresses: impl IntoIterator<Item = SocketAddr>) {
    for address in addresses {
        if !peer.addresses.contains(&address) && peer.addresses.len() < ADDRESSES_MAX {
            peer.addresses.push(address);
        }
    }
}

/// Adds the addresses that are known of its nodes to a ticket.
pub(super) fn complete(ticket: &mut Ticket, known: &[PeerAddress]) {
    for peer in &mut ticket.peers {
        let key = peer.endpoint;
        for same in known.iter().filter(|other| other.endpoint == key) {
            add_addresses(peer, same.addresses.iter().copied());
        }
    }
}

/// Parses an entry of a context's `nodes` as a ticket. Returns `None` for other forms, such as HOST:PORT.
pub(super) fn as_ticket(node: &str) -> Option<Ticket> {
    match node.parse() {
        Ok(Target::Ticket(ticket)) => Some(*ticket),
        _ => None,
    }
}

/// Returns a ticket without a secret.
pub(super) fn ticket_of(cluster: ClusterId, peers: Vec<PeerAddress>) -> Ticket {
    Ticket {
        cluster,
        peers,
        secret: None,
    }
}

/// Returns the ticket for a context. It prefers voters, which stay in the cluster longer than other nodes.
pub(super) fn context_ticket(cluster: &ClusterView, known: &[PeerAddress]) -> Ticket {
    let mut nodes = Vec::from_iter(&cluster.nodes);
    nodes.sort_by_key(|node| !matches!(node.role, Some(Role::Leader | Role::Voter)));
    let nodes = nodes.into_iter().take(CONTEXT_NODES_MAX);
    let peers = nodes.map(|node| PeerAddress {
        endpoint: node.endpoint_id,
        addresses: node.addresses.clone(),
        relay_url: node.relay_url.clone(),
    });
    let mut ticket = ticket_of(cluster.cluster_id, peers.collect());
    complete(&mut ticket, known);
    ticket
}

/// Returns true if this computer reaches a node without a relay.
pub(super) async fn is_reachable(cluster: ClusterId, peer: &PeerAddress) -> bool {
    let direct = PeerAddress {
        relay_url: None,
        ..peer.clone()
    };
    let node = NodeAddress::of_node(ticket_of(cluster, vec![direct]).to_string());
    let probe = node.ask(async |client| Ok(client.own_node().await?));
    matches!(tokio::time::timeout(PROBE_TIME_MAX, probe).await, Ok(Ok(_)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use blixard_core::EndpointId;

    use super::*;

    fn peer(key: u8, addresses: &[&str]) -> PeerAddress {
        PeerAddress {
            endpoint: EndpointId([key; 32]),
            addresses: addresses
                .iter()
                .map(|address| address.parse().unwrap())
                .collect(),
            relay_url: None,
        }
    }

    #[test]
    fn a_ticket_gets_the_public_address_of_each_of_its_nodes() {
        let private = "10.0.0.1:7001";
        let public = "203.0.113.5:7001";
        let mut ticket = ticket_of(ClusterId([9; 32]), vec![peer(1, &[private])]);
        let known = [peer(2, &["198.51.100.7:7001"]), peer(1, &[private, public])];
        complete(&mut ticket, &known);
        assert_eq!(ticket.peers, [peer(1, &[private, public])]);
    }
}
