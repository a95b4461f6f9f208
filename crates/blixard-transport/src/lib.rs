//! The network transport: this node's endpoint, access control, and connections to peers.
//!
//! This crate owns the only iroh endpoint of the process, its secret key, the address book and the connections that
//! other crates share. It knows the names of the protocols, not their content. It refuses a connection at the
//! handshake unless the [`AccessList`] allows the peer's key for that protocol. A panic in a handler ends that
//! connection and nothing else.
//!
//! `blixard-node` passes in the members and clients of the replicated state, and the addresses of peers. The transport
//! stops last: closing the endpoint notifies every peer at once, so that none has to wait for a timeout.

mod access;
mod address_ranges;
mod congestion;
mod connection_slots;
mod connections;
mod dht;
mod dial;
mod domain;
mod failure;
mod hold;
pub mod hop;
mod host_addresses;
pub mod http;
mod identity;
mod key_exchange;
mod lenient_send;
mod mapping;
mod neighbours;
mod observed;
mod path;
mod protocol;
mod quality;
mod quic_settings;
mod registry;
pub mod relay;
mod serving;
mod silence;
mod stream_timeouts;
mod survey;
mod threads;
mod ticket;
mod traffic;
pub mod tunnel;

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::Context;
use blixard_core::EndpointId;
use blixard_core::limits::ADDRESSES_MAX;
use iroh::address_lookup::MemoryLookup;
use iroh::endpoint::{BindOpts, PortmapperConfig, presets};
use iroh::{Endpoint, EndpointAddr, NetReportConfig, RelayMap, RelayMode, TransportAddr};

#[doc(hidden)]
pub use access::KeyLookup;
pub use access::{AccessList, REFUSED};
pub use address_ranges::is_private;
pub use blixard_runtime::private_file::write_private;
pub use connection_slots::BUSY;
pub use dial::{ConnectError, no_room, refusal};
pub use domain::{Domain, dns_record};
pub use failure::endpoint_panic;
pub use identity::KEY_LOST;
pub use identity::{SecretKey, load_or_create_key};
pub use iroh::endpoint::{Connection, RecvStream, SendStream};
pub use mapping::PortMapping;
pub use neighbours::read as read_neighbours;
pub use neighbours::{Neighbour, look_around};
pub use path::PathKind;
pub use protocol::Protocol;
pub use registry::Registry;
pub use serving::{Handler, handler};
pub use ticket::{KeyTicket, Ticket, TicketError, TicketSecret};
pub use ticket::{TicketKind, decode_content};

use blixard_runtime::tasks::{TaskGuard, spawn_tied};
use connection_slots::ConnectionSlots;
use connections::Connections;
use failure::EndedTasks;
use hop::Hops;
use mapping::Mapping;
use neighbours::Neighbours;
use observed::ObservedAddresses;
pub use observed::address_of_peer;
use relay::Relays;
use serving::{Acceptor, Hook};
pub use survey::{Candidate, RelaySeen, Survey};
use traffic::ConnectionMonitor;
pub use traffic::Traffic;

/// Addresses of a node or client.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct PeerAddress {
    /// Its key.
    pub endpoint: EndpointId,
    /// Its direct addresses.
    pub addresses: Vec<SocketAddr>,
    /// Its relay, if it has one.
    pub relay_url: Option<String>,
}

/// Settings of an endpoint.
#[derive(Debug)]
pub struct TransportConfig {
    /// Secret key, which is the identity of this endpoint.
    pub key: SecretKey,
    /// Addresses to bind, at most one of each family. Port 0 selects any free port.
    pub bind: Vec<SocketAddr>,
    /// Enables relays, including those that are used only to reach peers.
    pub uses_relays: bool,
}

/// The endpoint and everything that belongs to it. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Transport {
    inner: Arc<Inner>,
    // `Hold` counts these references. Declared after `inner`, so that the count reaches 0 only after `inner` is
    // dropped.
    held: Arc<()>,
}

#[derive(Debug)]
struct Inner {
    endpoint: Endpoint,
    address_book: MemoryLookup,
    access: AccessList,
    slots: ConnectionSlots,
    connections: Connections,
    tunnels: tunnel::Pool,
    hops: Hops,
    relays: Relays,
    monitor: ConnectionMonitor,
    _closing_silent: TaskGuard,
    observed: ObservedAddresses,
    interfaces: host_addresses::Recent,
    mapping: Mapping,
    neighbours: OnceLock<Neighbours>,
    incarnation: u64,
    opened_at: Instant,
    acceptor: parking_lot::Mutex<Option<Acceptor>>,
    ended_tasks: EndedTasks,
}

impl Transport {
    /// Opens the endpoint.
    ///
    /// # Errors
    /// When an address cannot be bound.
    pub async fn open(config: TransportConfig) -> anyhow::Result<Self> {
        let opened_at = Instant::now();
        let address_book = MemoryLookup::new();
        let access = AccessList::default();
        let connections = Connections::default();
        let monitor = ConnectionMonitor::default();
        let hops = Hops::default();
        let ended_tasks = EndedTasks::default();
        let relays = Relays::open(config.uses_relays).await?;
        let mut net_report = NetReportConfig::default();
        net_report.captive_portal_check = false;
        let mut builder = Endpoint::builder(presets::Minimal)
            .crypto_provider(key_exchange::provider())
            .secret_key(config.key.inner().clone())
            .clear_ip_transports()
            // `mapping.rs` asks routers for a port instead.
            .portmapper_config(PortmapperConfig::Disabled)
            .address_lookup(address_book.clone())
            .address_lookup(hops.clone())
            .add_custom_transport(hops.network())
            .path_selector(Arc::new(ended_tasks.path_selector()))
            .transport_config(quic_settings::for_requests())
            .dns_resolver(domain::host_resolver().build())
            .relay_mode(if config.uses_relays {
                RelayMode::Custom(RelayMap::empty())
            } else {
                RelayMode::Disabled
            })
            // A server cannot do anything about a captive portal.
            .net_report_config(net_report)
            .hooks(Hook {
                access: access.clone(),
                connections: connections.clone(),
                monitor: monitor.clone(),
            });
        if let Some(proxy_url) = relays.proxy_url() {
            builder = builder
                .proxy_url(proxy_url.parse()?)
                .ca_tls_config(relay::authorities());
        }
        for address in &config.bind {
            // Binding all IPv6 addresses may fail: a host can be without IPv6.
            let options = BindOpts::default()
                .set_is_required(!(address.is_ipv6() && address.ip().is_unspecified()));
            let with = builder.bind_addr_with_opts(*address, options);
            builder = with.with_context(|| format!("bind to {address}"))?;
        }
        let bound = config
            .bind
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(", ");
        let endpoint = builder
            .bind()
            .await
            .with_context(|| format!("bind UDP {bound}"))?;
        let mut incarnation = [0; 8];
        getrandom::fill(&mut incarnation).context("generate a random number for this process")?;
        let incarnation = u64::from_le_bytes(incarnation);
        let acceptor = parking_lot::Mutex::new(None);
        let slots = ConnectionSlots::default();
        let observed = ObservedAddresses::default();
        let neighbours = OnceLock::new();
        let inner = Inner {
            endpoint,
            address_book,
            access,
            slots,
            connections,
            hops,
            relays,
            _closing_silent: spawn_tied(silence::close_silent(monitor.clone())),
            monitor,
            observed,
            interfaces: host_addresses::Recent::default(),
            mapping: Mapping::default(),
            neighbours,
            tunnels: tunnel::Pool::default(),
            incarnation,
            opened_at,
            acceptor,
            ended_tasks,
        };
        let inner = Arc::new(inner);
        inner.hops.attach(&inner);
        Ok(Self {
            inner,
            held: Arc::default(),
        })
    }

    /// Starts to accept connections, with one handler per protocol. The transport itself handles forwarded packets of
    /// other members.
    pub fn serve(&self, handlers: Vec<(Protocol, Handler)>) {
        let Inner {
            endpoint,
            access,
            slots,
            hops,
            acceptor,
            ended_tasks,
            ..
        } = &*self.inner;
        let handlers = handlers
            .into_iter()
            .chain([(Protocol::Hop, hops.handler(endpoint))])
            .collect();
        let ended = ended_tasks.acceptor.clone();
        let started = Acceptor::start(
            endpoint.clone(),
            handlers,
            access.clone(),
            slots.clone(),
            ended,
        );
        *acceptor.lock() = Some(started);
    }

    /// Key of this endpoint.
    pub fn id(&self) -> EndpointId {
        EndpointId(*self.inner.endpoint.id().as_bytes())
    }

    /// Access list of this endpoint.
    pub fn access(&self) -> &AccessList {
        &self.inner.access
    }

    /// Addresses at which other hosts can reach this endpoint. Unspecified addresses are left out, and loopback
    /// addresses unless there are no others. The addresses that other nodes see come first, so that they are kept
    /// when there are more than [`ADDRESSES_MAX`].
    pub fn address(&self) -> PeerAddress {
        let mut outside = self.inner.observed.announced();
        outside.extend(self.inner.mapping.outside());
        let mut addresses: Vec<SocketAddr> = outside.into_iter().collect();
        addresses.extend(self.own_addresses());
        addresses.truncate(ADDRESSES_MAX);
        PeerAddress {
            endpoint: self.id(),
            addresses,
            relay_url: self.home_relay(),
        }
    }

    /// Stores the addresses of a peer and replaces the known ones. Uses only the first [`ADDRESSES_MAX`].
    pub fn learn(&self, peer: &PeerAddress) {
        if let Some(address) = endpoint_address(peer) {
            self.inner.address_book.set_endpoint_info(address);
        }
    }

    /// Stores the addresses of a peer outside the cluster, as a third party reports them. Ignores members, because
    /// this cluster knows their addresses better. Returns true when the peer is outside.
    pub fn learn_outside(&self, peer: &PeerAddress) -> bool {
        let is_outside = peer.endpoint != self.id() && !self.inner.access.is_member(&peer.endpoint);
        if is_outside {
            self.learn(peer);
        }
        is_outside
    }

    /// Opens a new connection to a peer whose address is known. The caller does not share it.
    ///
    /// # Errors
    /// When the peer cannot be reached in time.
    pub async fn dial_known(
        &self,
        peer: EndpointId,
        protocol: Protocol,
    ) -> Result<Connection, ConnectError> {
        let (endpoint, address) = self.dialled(peer).ok_or(ConnectError::BadKey(peer))?;
        dial::dial(endpoint, address, peer, protocol).await
    }

    /// Returns the shared connection to a peer, and opens it when there is none. It ends when it has been unused for one
    /// to two minutes.
    ///
    /// # Errors
    /// When the peer cannot be reached in time, or was unreachable a moment ago.
    pub async fn connect(
        &self,
        peer: EndpointId,
        protocol: Protocol,
    ) -> Result<Connection, ConnectError> {
        let Inner {
            endpoint,
            address_book,
            relays,
            ..
        } = &*self.inner;
        let connected = self
            .inner
            .connections
            .get(endpoint, address_book, relays, peer, protocol)
            .await;
        if matches!(connected, Err(ConnectError::Unreachable { .. })) {
            self.inner.monitor.close_if_misrouted(peer);
        }
        connected
    }

    /// Opens a new connection to a peer at the addresses of a ticket. The peer need not be a member, and the caller
    /// does not share the connection. The addresses are not stored: the ticket could name a member with wrong ones.
    ///
    /// # Errors
    /// When the peer cannot be reached in time.
    pub async fn dial(
        &self,
        peer: &PeerAddress,
        protocol: Protocol,
    ) -> Result<Connection, ConnectError> {
        let address = endpoint_address(peer).ok_or(ConnectError::BadKey(peer.endpoint))?;
        dial::dial(&self.inner.endpoint, address, peer.endpoint, protocol).await
    }

    /// Returns the arguments for a library that dials a peer by itself. None for an invalid key.
    pub fn dialled(&self, peer: EndpointId) -> Option<(&Endpoint, EndpointAddr)> {
        // The endpoint finds the addresses in the address book.
        let id = iroh::EndpointId::from_bytes(&peer.0).ok()?;
        Some((&self.inner.endpoint, EndpointAddr::new(id)))
    }

    /// Random number of this process. It tells peers that a node was restarted.
    pub fn incarnation(&self) -> u64 {
        self.inner.incarnation
    }

    /// Returns the time since the endpoint was opened. No connection of the endpoint is older.
    pub fn uptime(&self) -> Duration {
        self.inner.opened_at.elapsed()
    }

    /// Returns true when the last known process of the peer has this number.
    pub fn is_met(&self, peer: EndpointId, incarnation: u64) -> bool {
        self.inner.connections.is_met(peer, incarnation)
    }

    /// Returns true when the peer's process with this number was known, and the last known one has replaced it.
    pub fn was_replaced(&self, peer: EndpointId, incarnation: u64) -> bool {
        self.inner.connections.was_replaced(peer, incarnation)
    }

    /// Records the number of a peer's live process, and closes the connections from before the start of that process.
    /// They are dead, and callers would wait for them to time out.
    pub fn met_since(&self, peer: EndpointId, incarnation: u64, started_at: Instant) {
        let connections = &self.inner.connections;
        connections.met(peer, incarnation, Some(started_at));
    }

    /// Like [`met_since`](Self::met_since), for a process whose start is unknown. If the process replaces a known one,
    /// it counts as started a moment ago. Otherwise all connections stay.
    pub fn met(&self, peer: EndpointId, incarnation: u64) {
        self.inner.connections.met(peer, incarnation, None);
    }

    /// Stops all handlers, then closes the endpoint, which notifies the peers at once.
    pub async fn close(&self) {
        self.inner.ended_tasks.closing.cancel();
        if let Some(neighbours) = self.inner.neighbours.get() {
            neighbours.stop();
        }
        self.inner.mapping.close();
        let acceptor = self.inner.acceptor.lock().take();
        if let Some(acceptor) = acceptor {
            acceptor.stop().await;
        }
        self.inner.endpoint.close().await;
        self.inner.connections.clear();
        self.inner.hops.clear();
    }
}

fn endpoint_address(peer: &PeerAddress) -> Option<EndpointAddr> {
    let id = iroh::EndpointId::from_bytes(&peer.endpoint.0).ok()?;
    // Dialling sends packets to each address. Some may belong to other hosts, so their number is limited.
    let direct = peer
        .addresses
        .iter()
        .take(ADDRESSES_MAX)
        .map(|address| TransportAddr::Ip(*address));
    let relay = peer
        .relay_url
        .as_ref()
        .and_then(|url| url.parse().ok())
        .map(TransportAddr::Relay);
    Some(EndpointAddr::from_parts(id, direct.chain(relay)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use iroh::dns::DnsResolver;

    use super::*;

    #[test]
    fn a_peer_is_dialled_at_a_limited_number_of_addresses() {
        let endpoint = SecretKey::generate().id();
        let addresses: Vec<SocketAddr> = (1..=3000_u16)
            .map(|port| ([192, 0, 2, 1], port).into())
            .collect();
        let known = endpoint_address(&PeerAddress {
            endpoint,
            addresses,
            relay_url: None,
        })
        .unwrap();
        let ports: Vec<u16> = known.ip_addrs().map(SocketAddr::port).collect();
        assert_eq!(ports, (1..=16).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn the_endpoint_uses_no_public_name_server() {
        let bind = vec![([127, 0, 0, 1], 0).into()];
        let config = TransportConfig {
            key: SecretKey::generate(),
            bind,
            uses_relays: false,
        };
        let transport = Transport::open(config).await.unwrap();
        // Only the debug output of a resolver shows its name servers.
        let public = |resolver: &DnsResolver| {
            let shown = format!("{resolver:?}");
            ["1.1.1.1:53", "8.8.8.8:53", "9.9.9.9:53"]
                .into_iter()
                .filter(|server| shown.contains(server))
                .count()
        };
        assert_eq!(
            public(&DnsResolver::new()),
            3,
            "the output shows no servers"
        );
        assert_eq!(public(transport.inner.endpoint.dns_resolver().unwrap()), 0);
        transport.close().await;
    }
}
