//! Port mapping: a port that a router keeps open for this endpoint. Others can reach the endpoint there with any kind
//! of NAT.
//!
//! The router is asked by PCP, NAT-PMP and UPnP, but only if there may be one: the endpoint listens on the address
//! that this host uses for outgoing packets, and that address is private. With a loopback or public address, nothing
//! is sent.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::num::NonZeroU16;
use std::time::{Duration, Instant};

use blixard_runtime::backoff;
use parking_lot::{Mutex, MutexGuard};
use portmapper::{Client, Config, ProbeOutput, Protocol};

use super::{Inner as Shared, Transport, is_private};

/// Interval of checks whether the port is still open, and whether this host has moved to another network.
const CHECK_EVERY: Duration = Duration::from_secs(5);
/// Longest interval of requests to a network in which no router answered. Each request is one small packet per protocol.
/// The first ones follow sooner, because a packet may be lost, or the router may still boot.
const ASK_EVERY: Duration = Duration::from_secs(15 * 60);
/// Time limit for a router to open a port. Some need seconds with UPnP.
const TIMEOUT: Duration = Duration::from_secs(5);
/// A documentation address, which stands for any public one. No packet is sent to it.
const FAR: (Ipv4Addr, u16) = (Ipv4Addr::new(192, 0, 2, 1), 9);

/// Protocols for port mapping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MappingProtocol {
    /// Port Control Protocol, RFC 6887.
    Pcp,
    /// NAT Port Mapping Protocol, RFC 6886.
    NatPmp,
    /// Internet Gateway Device protocol of Universal Plug and Play.
    Upnp,
}

impl MappingProtocol {
    /// Name for people.
    fn word(self) -> &'static str {
        match self {
            Self::Pcp => "PCP",
            Self::NatPmp => "NAT-PMP",
            Self::Upnp => "UPnP",
        }
    }

    fn is_supported(self, supported: &ProbeOutput) -> bool {
        match self {
            Self::Pcp => supported.pcp,
            Self::NatPmp => supported.nat_pmp,
            Self::Upnp => supported.upnp,
        }
    }

    /// Creates a client that uses only this protocol, so that it is known which one succeeded.
    fn client(self) -> Client {
        Client::new(Config {
            enable_pcp: self == Self::Pcp,
            enable_nat_pmp: self == Self::NatPmp,
            enable_upnp: self == Self::Upnp,
            protocol: Protocol::Udp,
        })
    }
}

/// State of the port mapping.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum PortMapping {
    /// Port mapping is disabled.
    #[default]
    Off,
    /// This endpoint is not behind a router.
    Needless,
    /// No router answers, or none that opens ports.
    Refused,
    /// A port is open.
    Open {
        /// Address of this endpoint on the outer side of the router.
        outside: SocketAddrV4,
        /// Protocol that the router accepted.
        by: &'static str,
    },
}

/// The port mapping and the client that renews it.
#[derive(Debug, Default)]
pub(super) struct Mapping {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    now: PortMapping,
    /// Renews the port while it exists, by the given protocol.
    active: Option<(Client, MappingProtocol)>,
}

impl Inner {
    /// Current mapping of the client, if there is one.
    fn active_mapping(&self) -> Option<PortMapping> {
        let (client, protocol) = self.active.as_ref()?;
        let outside = (*client.watch_external_address().borrow())?;
        Some(PortMapping::Open {
            outside,
            by: protocol.word(),
        })
    }
}

impl Mapping {
    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Current state.
    pub(super) fn now(&self) -> PortMapping {
        self.inner().now
    }

    /// Public address of the mapped port. None behind a second NAT, where others cannot use it.
    pub(super) fn outside(&self) -> Option<SocketAddr> {
        match self.now() {
            PortMapping::Open { outside, .. } if !is_private((*outside.ip()).into()) => {
                Some(outside.into())
            }
            _ => None,
        }
    }

    /// Asks the router to close the port. This happens while the endpoint closes. If the request is lost, the router
    /// closes the port within two hours.
    pub(super) fn close(&self) {
        if let Some((client, _)) = &self.inner().active {
            client.deactivate();
        }
    }
}

/// Asks for a port by the protocols that the router supports, the simplest first.
async fn ask(port: NonZeroU16) -> Option<(Client, MappingProtocol)> {
    let supported = Client::default().probe().await.ok()?.ok()?;
    for protocol in [
        MappingProtocol::Pcp,
        MappingProtocol::NatPmp,
        MappingProtocol::Upnp,
    ] {
        if !protocol.is_supported(&supported) {
            continue;
        }
        let client = protocol.client();
        client.update_local_port(port);
        let mut outside = client.watch_external_address();
        let is_open = tokio::time::timeout(TIMEOUT, outside.wait_for(Option::is_some)).await;
        if matches!(is_open, Ok(Ok(_))) {
            return Some((client, protocol));
        }
    }
    None
}

impl Shared {
    /// Returns the address on which this endpoint listens behind a router, if it does.
    fn behind_router(&self) -> Option<SocketAddrV4> {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
        // Selects a route and sends nothing.
        socket.connect(FAR).ok()?;
        let SocketAddr::V4(source) = socket.local_addr().ok()? else {
            return None;
        };
        let ip = *source.ip();
        if !is_private(ip.into()) || ip.is_loopback() {
            return None;
        }

        let mut bound = self.endpoint.bound_sockets().into_iter();
        let port = bound.find_map(|bound| match bound {
            SocketAddr::V4(bound) if bound.ip().is_unspecified() || *bound.ip() == ip => {
                Some(bound.port())
            }
            _ => None,
        })?;
        Some(SocketAddrV4::new(ip, port))
    }
}

impl Transport {
    /// Keeps a port open at the router while the node runs.
    pub async fn keep_port_open(self) {
        let mut asked: Option<(SocketAddrV4, Instant)> = None;
        let mut failures: u32 = 0;
        loop {
            let local_address = self.inner.behind_router();
            if asked.is_some_and(|(before, _)| Some(before) != local_address) {
                asked = None;
                failures = 0;
                self.inner.mapping.inner().active = None;
            }
            let active_mapping = self.inner.mapping.inner().active_mapping();
            let now = match (active_mapping, local_address) {
                (Some(open), _) => open,
                (None, None) => PortMapping::Needless,
                (None, Some(local_address)) => {
                    let was_open = self.inner.mapping.inner().active.take().is_some();
                    let wait = backoff::doubled(failures, CHECK_EVERY, ASK_EVERY);
                    if was_open || asked.is_none_or(|(_, at)| at.elapsed() >= wait) {
                        asked = Some((local_address, Instant::now()));
                        let active = match NonZeroU16::new(local_address.port()) {
                            Some(port) => ask(port).await,
                            None => None,
                        };
                        failures = if active.is_some() {
                            0
                        } else {
                            failures.saturating_add(1)
                        };
                        self.inner.mapping.inner().active = active;
                    }
                    self.inner
                        .mapping
                        .inner()
                        .active_mapping()
                        .unwrap_or(PortMapping::Refused)
                }
            };
            self.announce_port(now).await;
            tokio::time::sleep(CHECK_EVERY).await;
        }
    }

    /// Stores a changed mapping and announces it to other nodes.
    async fn announce_port(&self, now: PortMapping) {
        let before = self.inner.mapping.outside();
        if std::mem::replace(&mut self.inner.mapping.inner().now, now) == now {
            return;
        }
        if let Some(before) = before {
            self.inner.endpoint.remove_external_addr(&before).await;
        }
        match now {
            PortMapping::Open { outside, by } => {
                tracing::info!(%outside, by, "the router opened a port for this node");
            }
            _ if before.is_some() => {
                tracing::info!("the router no longer keeps a port open for this node")
            }
            _ => {}
        }
        if let Some(outside) = self.inner.mapping.outside() {
            self.inner.endpoint.add_external_addr(outside).await;
        }
    }
}
