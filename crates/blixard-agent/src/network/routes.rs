//! Decides which nodes get a packet of this host's router, and which packets of other nodes the router gets.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;

use blixard_core::{EndpointId, MeshRoutes, Protocol};
use blixard_router::packet::Packet;

/// Least number of flows from outside clients for which the forwarding node is remembered. A reply in a flow that was
/// forgotten goes to all nodes that listen for the port.
const FLOWS_KEPT: usize = 32_768;

/// Addresses and ports of a packet. Ports are missing in other protocols, and in all fragments but the first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Flow {
    pub(super) source: Ipv4Addr,
    destination: Ipv4Addr,
    protocol: Option<Protocol>,
    ports: Option<(u16, u16)>,
}

impl Flow {
    pub(super) fn of(bytes: &[u8]) -> Option<Self> {
        let packet = Packet::parse(bytes)?;
        let (IpAddr::V4(source), IpAddr::V4(destination)) = (packet.source, packet.destination)
        else {
            return None;
        };
        Some(Self {
            source,
            destination,
            protocol: packet.protocol(),
            ports: packet.ports(),
        })
    }

    fn reversed(self) -> Self {
        let ports = self.ports.map(|(from, to)| (to, from));
        Self {
            source: self.destination,
            destination: self.source,
            ports,
            ..self
        }
    }

    /// Returns the keys under which `MeshRoutes` would list the packet's source as a published port. Returns `None`
    /// unless the packet is TCP or UDP.
    fn source_ports(self) -> Option<RangeInclusive<(Ipv4Addr, Protocol, u16)>> {
        let (first, last) = match self.ports {
            Some((port, _)) => (port, port),
            // A later fragment may belong to any port.
            None => (0, u16::MAX),
        };
        let protocol = self.protocol?;
        Some((self.source, protocol, first)..=(self.source, protocol, last))
    }
}

#[derive(Default)]
pub(super) struct Routes {
    pub(super) table: MeshRoutes,
    /// Node that has last forwarded each flow of an outside client. New flows enter the first map. When that is full,
    /// it replaces the second map, whose flows are forgotten.
    senders: [HashMap<Flow, EndpointId>; 2],
}

impl Routes {
    /// Returns the nodes that get a packet.
    pub(super) fn receivers(&self, flow: Flow) -> BTreeSet<EndpointId> {
        if self.table.subnet.contains(flow.destination) {
            return self
                .table
                .hosts
                .get(&flow.destination)
                .into_iter()
                .copied()
                .collect();
        }
        match self
            .senders
            .iter()
            .find_map(|senders| senders.get(&flow.reversed()))
        {
            Some(node) => [*node].into(),
            None => self.listeners(flow).copied().collect(),
        }
    }

    /// Returns true if a node may send a packet to this host. A packet from the subnet must come from the node of its
    /// source. A packet from an outside client must come from a node that listens for the destination port. That node
    /// is remembered for the replies.
    pub(super) fn accept(&mut self, node: EndpointId, flow: Flow) -> bool {
        let table = &self.table;
        if table.subnet.contains(flow.source) {
            let is_for_here =
                table.local.contains(&flow.destination) || self.is_reply_to_outside(flow);
            return table.hosts.get(&flow.source) == Some(&node) && is_for_here;
        }

        if !self
            .listeners(flow.reversed())
            .any(|listener| *listener == node)
        {
            return false;
        }
        if self.senders[0].len() >= FLOWS_KEPT {
            self.senders = [HashMap::new(), std::mem::take(&mut self.senders[0])];
        }
        self.senders[0].insert(flow, node);
        true
    }

    /// Returns true if a packet goes to the outside from a port for which this host listens.
    fn is_reply_to_outside(&self, flow: Flow) -> bool {
        if self.table.subnet.contains(flow.destination) {
            return false;
        }
        let ports = flow.source_ports();
        ports.is_some_and(|ports| self.table.listened.range(ports).next().is_some())
    }

    /// Returns the other nodes that publish the packet's source port, which is a port of a VM on this host.
    fn listeners(&self, flow: Flow) -> impl Iterator<Item = &EndpointId> {
        flow.source_ports()
            .into_iter()
            .flat_map(|ports| self.table.listeners.range(ports))
            .flat_map(|(_, nodes)| nodes)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const NODES: [EndpointId; 3] = [
        EndpointId([1; 32]),
        EndpointId([2; 32]),
        EndpointId([3; 32]),
    ];

    fn tcp(source: &str, destination: &str) -> Flow {
        let [from, to] =
            [source, destination].map(|text| text.parse::<std::net::SocketAddrV4>().unwrap());
        Flow {
            source: *from.ip(),
            destination: *to.ip(),
            protocol: Some(Protocol::Tcp),
            ports: Some((from.port(), to.port())),
        }
    }

    /// The VM 10.0.0.2 is here, and two nodes listen for its port 80. This node listens for port 443 of 10.0.0.3.
    fn routes() -> Routes {
        let mut routes = Routes::default();
        let [here, there] = [2, 3].map(|host| Ipv4Addr::new(10, 0, 0, host));
        routes.table.local.insert(here);
        routes.table.hosts.insert(there, NODES[0]);
        routes
            .table
            .listeners
            .insert((here, Protocol::Tcp, 80), [NODES[0], NODES[1]].into());
        routes.table.listened.insert((there, Protocol::Tcp, 443));
        routes
    }

    #[test]
    fn a_node_may_send_only_for_its_vms_and_its_ports() {
        for (node, source, destination, is_accepted) in [
            (0, "10.0.0.3:9", "10.0.0.2:22", true),
            // A host that the VM has left.
            (1, "10.0.0.3:9", "10.0.0.2:22", false),
            (0, "10.0.0.4:9", "10.0.0.2:22", false),
            (0, "10.0.0.3:9", "10.0.0.1:53", false),
            (0, "10.0.0.3:443", "203.0.113.5:9", true),
            (0, "10.0.0.3:444", "203.0.113.5:9", false),
            (1, "203.0.113.5:9", "10.0.0.2:80", true),
            (1, "203.0.113.5:9", "10.0.0.2:22", false),
            (2, "203.0.113.5:9", "10.0.0.2:80", false),
        ] {
            assert_eq!(
                routes().accept(NODES[node], tcp(source, destination)),
                is_accepted,
                "{source} {destination}"
            );
        }
    }

    #[test]
    fn a_reply_goes_to_the_node_of_its_client_or_else_to_all_that_listen() {
        let mut routes = routes();
        let request = tcp("203.0.113.5:9", "10.0.0.2:80");
        assert_eq!(
            routes.receivers(request.reversed()),
            [NODES[0], NODES[1]].into()
        );
        assert!(routes.accept(NODES[1], request));
        assert_eq!(routes.receivers(request.reversed()), [NODES[1]].into());
    }
}
