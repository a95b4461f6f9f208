//! State that the tasks of a router share.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_core::{Outbound, Protocol};
use parking_lot::{Mutex, MutexGuard};
use socket2::{Socket, Type};
use tokio::sync::{Semaphore, watch};

use crate::control::Setup;
use crate::namespace::HostThread;
use crate::{advertisements, destinations, host_addresses, sockets};

/// Time for which the list of the host's addresses is reused.
const ADDRESSES_MAX_AGE: Duration = Duration::from_secs(1);

pub(crate) struct Router {
    pub(crate) host: HostThread,
    /// Sockets of the host that one guest, or one published port, may use.
    pub(crate) sockets_max: usize,
    setup: Mutex<Arc<Setup>>,
    guests: Mutex<BTreeMap<Ipv4Addr, Guest>>,
    host_addresses: Mutex<Option<(Instant, Vec<IpAddr>)>>,
}

/// Guest whose tap is up.
#[derive(Clone)]
pub(crate) struct Guest {
    pub(crate) address: Ipv4Addr,
    pub(crate) tap: Arc<str>,
    /// The guest's outbound rule. The channel closes when the tap goes down, which tells tasks that the guest has
    /// ended.
    pub(crate) rule: watch::Receiver<Outbound>,
    /// One permit for each socket of the host that the guest may use.
    pub(crate) sockets: Arc<Semaphore>,
}

impl Guest {
    pub(crate) fn outbound(&self) -> Outbound {
        *self.rule.borrow()
    }

    /// Waits until the guest has ended, or may no longer reach an address.
    pub(crate) async fn loses(&self, address: IpAddr) {
        let _ = self
            .rule
            .clone()
            .wait_for(|rule| !destinations::permits(*rule, address))
            .await;
    }
}

impl Router {
    pub(crate) fn new(host: HostThread, sockets_max: usize) -> Self {
        Self {
            host,
            sockets_max,
            setup: Mutex::default(),
            guests: Mutex::default(),
            host_addresses: Mutex::default(),
        }
    }

    pub(crate) fn setup(&self) -> Arc<Setup> {
        self.setup.lock().clone()
    }

    pub(crate) fn set_setup(&self, setup: Setup) {
        *self.setup.lock() = Arc::new(setup);
    }

    pub(crate) fn guests(&self) -> MutexGuard<'_, BTreeMap<Ipv4Addr, Guest>> {
        self.guests.lock()
    }

    /// Returns the guest that has sent a packet. The rules have checked its source.
    pub(crate) fn guest(&self, source: IpAddr) -> Option<Guest> {
        let address = match source {
            IpAddr::V4(address) => address,
            IpAddr::V6(address) => advertisements::guest_of(address),
        };
        self.guests().get(&address).cloned()
    }

    /// Returns a socket of the host for a guest, and the address to connect it to. Without a protocol, it is for a ping.
    ///
    /// # Errors
    /// `ConnectionRefused` for a destination that the guest may not reach.
    pub(crate) async fn host_socket(
        self: &Arc<Self>,
        guest: &Guest,
        wanted: SocketAddr,
        protocol: Option<Protocol>,
    ) -> io::Result<(Socket, SocketAddr)> {
        let router = self.clone();
        let outbound = guest.outbound();
        let create = move || {
            let is_own = |address| router.is_host_address(address).unwrap_or(true);
            let to = destinations::resolve(&router.setup(), outbound, (wanted, protocol), is_own);
            let to = to.ok_or(io::ErrorKind::ConnectionRefused)?;
            let icmp = if to.is_ipv4() {
                socket2::Protocol::ICMPV4
            } else {
                socket2::Protocol::ICMPV6
            };
            let socket = match protocol {
                Some(protocol) => sockets::new(to.ip(), protocol)?,
                None => Socket::new(
                    sockets::domain(to.ip()),
                    Type::DGRAM.nonblocking(),
                    Some(icmp),
                )?,
            };
            Ok((socket, to))
        };
        self.host.run(create).await
    }

    /// Returns true if the host would deliver packets for an address to itself. Only the host's thread may call this.
    fn is_host_address(&self, address: IpAddr) -> io::Result<bool> {
        if host_addresses::is_routed_to_host(address)? {
            return Ok(true);
        }

        let mut known = self.host_addresses.lock();
        if known
            .as_ref()
            .is_none_or(|(at, _)| at.elapsed() > ADDRESSES_MAX_AGE)
        {
            *known = Some((Instant::now(), host_addresses::list()?));
        }
        Ok(known
            .as_ref()
            .is_some_and(|(_, addresses)| addresses.contains(&address)))
    }
}
