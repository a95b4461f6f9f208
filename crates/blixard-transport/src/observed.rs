//! Addresses at which other members see this endpoint. An endpoint behind a NAT does not know its public address. Its
//! peers report the address from which its packets arrive.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use blixard_core::EndpointId;
use iroh::TransportAddr;
use parking_lot::Mutex;

use super::{Connection, Inner as Shared, Transport, host_addresses, is_private};

/// Maximum number of members whose reports are kept. A few are enough to detect a NAT that uses a different port for
/// each peer.
const REPORTS_MAX: usize = 8;
/// Time for which a report contradicts newer ones. Reachable members repeat theirs about every 30 s. The report of a
/// member that is away may name a port that the NAT no longer uses.
const CONTRADICTS_FOR: Duration = Duration::from_secs(120);

/// Reports of members, and the addresses from them that are announced to other nodes.
#[derive(Debug, Default)]
pub(super) struct ObservedAddresses {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    /// Last report of each member with its time, the newest at the end.
    reports: VecDeque<(EndpointId, SocketAddr, Instant)>,
    announced: BTreeSet<SocketAddr>,
}

impl ObservedAddresses {
    /// Announced addresses.
    pub(super) fn announced(&self) -> BTreeSet<SocketAddr> {
        self.inner.lock().announced.clone()
    }

    /// Records a member's report. Returns the addresses to withdraw and the addresses to announce.
    fn record(
        &self,
        by: EndpointId,
        address: SocketAddr,
        own: &[SocketAddr],
    ) -> (Vec<SocketAddr>, Vec<SocketAddr>) {
        let mut inner = self.inner.lock();
        inner.reports.retain(|(other, ..)| *other != by);
        inner.reports.push_back((by, address, Instant::now()));
        if inner.reports.len() > REPORTS_MAX {
            inner.reports.pop_front();
        }
        let selected = external(inner.reports.make_contiguous(), own);
        let gone = inner.announced.difference(&selected).copied().collect();
        let new = selected.difference(&inner.announced).copied().collect();
        inner.announced = selected;
        (gone, new)
    }
}

/// Selects the addresses to announce: for each address family, the newest reported one that does not belong to this
/// host. Skips it when another member has lately seen a different port. Such a NAT uses yet another port for the next
/// peer, so the address is useless.
fn external(
    reports: &[(EndpointId, SocketAddr, Instant)],
    own: &[SocketAddr],
) -> BTreeSet<SocketAddr> {
    let foreign = reports
        .iter()
        .map(|(_, address, at)| (*address, *at))
        .filter(|(address, _)| !own.contains(address));

    let mut selected = BTreeSet::new();
    for is_v4 in [true, false] {
        let newest = foreign
            .clone()
            .rfind(|(address, _)| address.is_ipv4() == is_v4);
        let Some((newest, _)) = newest else {
            continue;
        };
        let has_other_port = foreign.clone().any(|(other, at)| {
            at.elapsed() < CONTRADICTS_FOR && other.ip() == newest.ip() && other != newest
        });
        if !has_other_port {
            selected.insert(newest);
        }
    }
    selected
}

/// Returns true for a host that reaches the internet over IPv4 only through a NAT, judged by its own addresses.
fn needs_nat(own: &[SocketAddr]) -> bool {
    let mut v4 = own
        .iter()
        .map(SocketAddr::ip)
        .filter(|ip| ip.is_ipv4() && !ip.is_loopback())
        .peekable();
    v4.peek().is_some() && v4.all(is_private)
}

/// Returns the address from which the peer's packets arrive. None when they come through a relay.
pub fn address_of_peer(connection: &Connection) -> Option<SocketAddr> {
    let paths = connection.paths();
    let chosen = paths
        .iter()
        .find(|path| path.is_selected())
        .or_else(|| paths.iter().next())?;
    let TransportAddr::Ip(address) = chosen.remote_addr() else {
        return None;
    };
    let address = SocketAddr::new(address.ip().to_canonical(), address.port());
    let is_link_local = matches!(address, SocketAddr::V6(v6) if v6.ip().is_unicast_link_local());
    if address.ip().is_loopback() || address.ip().is_unspecified() || is_link_local {
        return None;
    }
    Some(address)
}

impl Shared {
    /// See [`Transport::own_addresses`].
    pub(super) fn own_addresses(&self) -> Vec<SocketAddr> {
        let mut outside = self.observed.announced();
        outside.extend(self.mapping.outside());
        let found: Vec<SocketAddr> = self.endpoint.addr().ip_addrs().copied().collect();
        let interfaces = self
            .interfaces
            .get(&found, Instant::now(), host_addresses::interfaces);
        host_addresses::usable(found, self.endpoint.bound_sockets(), &outside, &interfaces)
    }

    /// Returns this host's addresses, and the address that a router has mapped for it. A report of one of these says
    /// nothing about the ports that a NAT chooses.
    fn known_addresses(&self) -> Vec<SocketAddr> {
        self.own_addresses()
            .into_iter()
            .chain(self.mapping.outside())
            .collect()
    }
}

impl Transport {
    /// Addresses of this host, sorted by how many other hosts can reach them.
    pub fn own_addresses(&self) -> Vec<SocketAddr> {
        self.inner.own_addresses()
    }

    /// Records at which address a member sees this endpoint, and announces the result to other nodes.
    pub async fn seen_as(&self, by: EndpointId, address: SocketAddr) {
        let (gone, new) = self
            .inner
            .observed
            .record(by, address, &self.inner.known_addresses());
        let mapped = self.inner.mapping.outside();
        for address in gone.into_iter().filter(|address| Some(*address) != mapped) {
            tracing::info!(%address, "stopped announcing an external address of this node");
            self.inner.endpoint.remove_external_addr(&address).await;
        }
        for address in new {
            tracing::info!(%address, by = %by.short(), "members see this node at an external address: it is behind a NAT");
            self.inner.endpoint.add_external_addr(address).await;
        }
    }

    /// Addresses at which members see this endpoint and that do not belong to this host.
    pub(super) fn seen_outside(&self) -> Vec<SocketAddr> {
        let own = self.inner.known_addresses();
        let inner = self.inner.observed.inner.lock();
        let seen: BTreeSet<SocketAddr> = inner
            .reports
            .iter()
            .map(|(_, address, _)| *address)
            .collect();
        seen.into_iter()
            .filter(|address| !own.contains(address))
            .collect()
    }

    /// Returns true when members may see this endpoint at an address that does not belong to this host. They have to be
    /// asked regularly: the first member beyond the NAT may join at any time, and the router may get another address.
    pub fn may_be_behind_nat(&self) -> bool {
        needs_nat(&self.own_addresses()) || !self.seen_outside().is_empty()
    }

    /// Returns true when members see the same IP address with different ports: the NAT uses another port for each
    /// peer.
    pub(super) fn has_many_ports(&self) -> bool {
        // The addresses are sorted, so those with the same IP are next to each other.
        self.seen_outside()
            .windows(2)
            .any(|pair| pair[0].ip() == pair[1].ip())
    }

    /// Drops all reports, because the host has moved to another network.
    pub async fn forget_seen(&self) {
        let announced = {
            let mut inner = self.inner.observed.inner.lock();
            inner.reports.clear();
            std::mem::take(&mut inner.announced)
        };
        for address in announced {
            self.inner.endpoint.remove_external_addr(&address).await;
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn key(number: u8) -> EndpointId {
        EndpointId([number; 32])
    }

    fn at(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    #[test]
    fn an_external_address_is_announced_while_all_members_see_the_same_port() {
        let observed = ObservedAddresses::default();
        let own = [at("192.168.1.2:7001")];
        assert_eq!(
            observed.record(key(1), own[0], &own),
            (vec![], vec![]),
            "an own address counts as external"
        );
        let outside = at("198.18.0.4:7001");
        assert_eq!(
            observed.record(key(2), outside, &own),
            (vec![], vec![outside])
        );
        assert_eq!(observed.record(key(3), outside, &own), (vec![], vec![]));
        let sixth = at("[2001:db8::4]:7001");
        assert_eq!(
            observed.record(key(4), sixth, &own),
            (vec![], vec![sixth]),
            "one address of each family is announced"
        );
        assert_eq!(
            observed.record(key(5), at("198.18.0.4:40123"), &own),
            (vec![outside], vec![]),
            "different ports mean a NAT with one port per peer"
        );
        assert_eq!(
            observed.record(key(5), outside, &own),
            (vec![], vec![outside]),
            "a corrected report is accepted"
        );
        let elsewhere = at("198.18.0.9:7001");
        assert_eq!(
            observed.record(key(3), elsewhere, &own),
            (vec![outside], vec![elsewhere]),
            "the latest report counts"
        );
        assert_eq!(observed.announced(), [elsewhere, sixth].into());
    }

    #[test]
    fn a_host_with_only_private_addresses_needs_a_nat() {
        assert!(needs_nat(&[
            at("192.168.1.2:7001"),
            at("172.17.0.1:7001"),
            at("[2001:db8::4]:7001")
        ]));
        assert!(!needs_nat(&[at("198.18.0.4:7001"), at("172.17.0.1:7001")]));
        assert!(!needs_nat(&[at("127.0.0.1:7001")]) && !needs_nat(&[at("[2001:db8::4]:7001")]));
    }

    #[test]
    fn outdated_reports_do_not_contradict_new_ones() {
        let observed = ObservedAddresses::default();
        let own = [];
        let before = at("198.18.0.4:40001");
        let after = at("198.18.0.4:40002");
        observed.record(key(1), before, &own);
        observed.record(key(2), before, &own);
        observed
            .inner
            .lock()
            .reports
            .iter_mut()
            .for_each(|(_, _, at)| *at -= CONTRADICTS_FOR);
        assert_eq!(
            observed.record(key(2), after, &own),
            (vec![before], vec![after])
        );
    }

    #[test]
    fn the_number_of_stored_reports_is_limited() {
        let observed = ObservedAddresses::default();
        let own = [];
        for number in 0..100 {
            observed.record(key(number), at("198.18.0.4:7001"), &own);
        }
        assert_eq!(observed.inner.lock().reports.len(), REPORTS_MAX);
    }
}
