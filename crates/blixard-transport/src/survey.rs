//! Network diagnosis for people: the connection of this host to the network, and all paths to a peer.

use std::net::SocketAddr;
use std::time::Duration;

use iroh::endpoint::PathStats;
use iroh::{TransportAddr, Watcher};

use super::path::{HostRoutes, PathKind};
use super::{Connection, PortMapping, Transport};

/// Packet size at the start of a path, which works everywhere. Larger packets are probed later.
const FIRST_MTU_BYTES: u16 = 1200;
/// Number of lost probes after which the packet size is final.
const LOST_PROBES: u64 = 3;

/// Connection of this host to the network.
#[derive(Debug, Clone, Default)]
pub struct Survey {
    /// Addresses of this host.
    pub own: Vec<SocketAddr>,
    /// Addresses at which members see this host, if they differ from its own: those of a NAT.
    pub seen: Vec<SocketAddr>,
    /// True when that NAT uses a different port for each peer.
    pub has_many_ports: bool,
    /// Port that a router keeps open for this host.
    pub mapping: PortMapping,
    /// True when UDP packets reach relays and are answered. `None` without an HTTPS relay, or before the first test.
    pub udp_to_relays: Option<bool>,
    /// Relays through which others may reach this host.
    pub relays: Vec<RelaySeen>,
}

/// State of a relay.
#[derive(Debug, Clone)]
pub struct RelaySeen {
    /// URL of the relay.
    pub url: String,
    /// Reason why the relay is not connected, if it is not.
    pub failure: Option<String>,
    /// Round trip to the relay, if it was measured.
    pub round_trip: Option<Duration>,
}

/// A path to a peer, open or only known.
#[derive(Debug, Clone)]
pub struct Candidate {
    /// Kind of the path.
    pub path: PathKind,
    /// Target of the path: an address, the URL of a relay, or "other nodes" that forward packets.
    pub address: String,
    /// True for the path that packets take now.
    pub is_used: bool,
    /// Statistics of an open path.
    pub stats: Option<PathStats>,
}

impl Candidate {
    /// Returns the largest packet size that works, in bytes, once it is known.
    pub fn found_mtu(&self) -> Option<u16> {
        let stats = self.stats.as_ref()?;
        let is_found =
            stats.current_mtu > FIRST_MTU_BYTES || stats.lost_plpmtud_probes >= LOST_PROBES;
        if is_found {
            Some(stats.current_mtu)
        } else {
            None
        }
    }
}

fn target(address: &TransportAddr) -> String {
    match address {
        TransportAddr::Ip(address) => address.to_string(),
        TransportAddr::Relay(url) => url.to_string(),
        // The address is the key of the peer, which adds no information.
        _ => "other nodes".to_owned(),
    }
}

impl Transport {
    /// Examines the connection of this host to the network.
    pub fn survey(&self) -> Survey {
        let endpoint = &self.inner.endpoint;
        let mut relays = Vec::new();
        for relay in endpoint.home_relay_status().get() {
            let url = relay.url().to_string();
            let failure = match relay.last_error() {
                _ if relay.is_connected() => None,
                Some(error) => Some(error.to_string()),
                None => Some("the connection is being opened".to_owned()),
            };
            relays.push(RelaySeen {
                round_trip: self.round_trip_to_relay(&url),
                url,
                failure,
            });
        }

        // Only relays with a certificate answer over UDP.
        let has_asked = relays.iter().any(|relay| relay.url.starts_with("https:"));
        let udp_to_relays = match endpoint.net_report().get() {
            Some(report) if has_asked => Some(report.has_udp()),
            _ => None,
        };
        Survey {
            own: self.own_addresses(),
            seen: self.seen_outside(),
            has_many_ports: self.has_many_ports(),
            mapping: self.inner.mapping.now(),
            udp_to_relays,
            relays,
        }
    }

    /// Returns the last measured round trip to a relay.
    pub fn round_trip_to_relay(&self, url: &str) -> Option<Duration> {
        let report = self.inner.endpoint.net_report().get()?;
        report
            .relay_latency
            .iter()
            .filter(|(_, relay, _)| relay.as_str() == url)
            .map(|(.., time)| time)
            .min()
    }

    /// Returns all paths to the peer of a connection: the selected one first, then the other open ones, then those
    /// that are only known.
    pub async fn candidates(&self, connection: &Connection) -> Vec<Candidate> {
        let host_routes = HostRoutes::read();
        let open = connection
            .paths()
            .iter()
            .map(|path| Candidate {
                path: PathKind::to(path.remote_addr(), &host_routes),
                address: target(path.remote_addr()),
                is_used: path.is_selected(),
                stats: Some(path.stats()),
            })
            .collect::<Vec<_>>();
        let mut found = open;
        let known = self
            .inner
            .endpoint
            .remote_info(connection.remote_id())
            .await;
        for address in known
            .iter()
            .flat_map(|known| known.addrs())
            .map(|known| known.addr())
        {
            let path = PathKind::to(address, &host_routes);
            let address = target(address);
            if found.iter().all(|candidate| candidate.address != address) {
                found.push(Candidate {
                    path,
                    address,
                    is_used: false,
                    stats: None,
                });
            }
        }
        found.sort_by_key(|candidate| {
            (
                !candidate.is_used,
                candidate.stats.is_none(),
                candidate.path,
            )
        });
        found
    }
}
