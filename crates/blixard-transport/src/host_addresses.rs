//! Addresses of this host's interfaces, sorted by how many other hosts can reach them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use parking_lot::Mutex;

use super::is_private;
use super::path::devices_with_router;

/// Longest time for which the interfaces are cached. It matters for changes of addresses that the endpoint does not
/// list.
const READ_EVERY: Duration = Duration::from_secs(5);

/// Addresses of this host, each with true if its interface leads to a router.
type Interfaces = BTreeMap<IpAddr, bool>;

/// The last result of [`interfaces`], which takes long on hosts with many interfaces or routes.
#[derive(Debug, Default)]
pub(super) struct Recent(Mutex<Option<Reading>>);

#[derive(Debug)]
struct Reading {
    at: Instant,
    /// Addresses that the endpoint knew at that time.
    found: Vec<SocketAddr>,
    interfaces: Interfaces,
}

impl Recent {
    /// Returns the interfaces. Calls `read` if the endpoint has `found` other addresses, or the last result is old.
    pub(super) fn get(
        &self,
        found: &[SocketAddr],
        now: Instant,
        read: impl FnOnce() -> Interfaces,
    ) -> Interfaces {
        let mut last = self.0.lock();
        last.take_if(|reading| {
            reading.found != found || now.saturating_duration_since(reading.at) >= READ_EVERY
        });
        let reading = last.get_or_insert_with(|| Reading {
            at: now,
            found: found.to_vec(),
            interfaces: read(),
        });
        reading.interfaces.clone()
    }
}

/// Returns the current addresses. Skips addresses that cannot be read.
pub(super) fn interfaces() -> Interfaces {
    let devices = devices_with_router();
    let addresses = getifaddrs()
        .inspect_err(|error| tracing::debug!(%error, "failed to read the addresses of this host"));
    let up = addresses
        .into_iter()
        .flatten()
        .filter(|interface| interface.flags.contains(InterfaceFlags::IFF_UP));
    let named = up.filter_map(|interface| {
        let address = interface.address?;
        let ip = match (address.as_sockaddr_in(), address.as_sockaddr_in6()) {
            (Some(v4), _) => IpAddr::V4(v4.ip()),
            (_, Some(v6)) => IpAddr::V6(v6.ip()),
            _ => return None,
        };
        Some((ip, devices.contains(&interface.interface_name)))
    });
    named.collect()
}

/// Selects the addresses of this host that others can use, and sorts them by reach. `found` lists the addresses that
/// the endpoint knows, `bound` those of its sockets, and `outside` those that belong to a router.
pub(super) fn usable(
    found: Vec<SocketAddr>,
    bound: Vec<SocketAddr>,
    outside: &BTreeSet<SocketAddr>,
    interfaces: &Interfaces,
) -> Vec<SocketAddr> {
    let mut addresses = found;
    addresses.extend(unique_local(interfaces, &bound));
    addresses.extend(bound);
    addresses.retain(|address| {
        !address.ip().is_unspecified() && address.port() != 0 && !outside.contains(address)
    });
    if addresses.iter().any(|address| !address.ip().is_loopback()) {
        addresses.retain(|address| !address.ip().is_loopback());
    }
    sort_by_reach(&mut addresses, interfaces);
    addresses.dedup();
    addresses
}

/// Returns the unique local IPv6 addresses of a socket that is bound to all addresses. iroh leaves them out when
/// there are others, but some networks have no other common addresses.
fn unique_local(interfaces: &Interfaces, bound: &[SocketAddr]) -> Vec<SocketAddr> {
    let open = bound
        .iter()
        .filter(|bound| bound.is_ipv6() && bound.ip().is_unspecified() && bound.port() != 0);
    let ports: Vec<u16> = open.map(SocketAddr::port).collect();
    interfaces
        .keys()
        .filter(|ip| matches!(ip, IpAddr::V6(v6) if v6.is_unique_local()))
        .flat_map(|ip| ports.iter().map(|port| SocketAddr::new(*ip, *port)))
        .collect()
}

/// Sorts the addresses that most hosts can reach to the front, because only a limited number is announced: first
/// public ones, then those of interfaces with a router. Addresses of container bridges come last.
pub(super) fn sort_by_reach(addresses: &mut [SocketAddr], interfaces: &Interfaces) {
    addresses.sort_by_key(|address| {
        let ip = address.ip();
        (is_private(ip), interfaces.get(&ip) != Some(&true), *address)
    });
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn interfaces_are_read_again_after_a_change_or_some_seconds() {
        let recent = Recent::default();
        let begin = Instant::now();
        let reads = [(0, 1), (4, 1), (4, 2), (8, 2), (9, 2)].map(|(second, host)| {
            let mut has_read = false;
            recent.get(
                &[([192, 0, 2, host], 7001).into()],
                begin + Duration::from_secs(second),
                || {
                    has_read = true;
                    Interfaces::new()
                },
            );
            has_read
        });
        assert_eq!(reads, [true, false, true, false, true]);
    }

    #[test]
    fn unique_local_addresses_are_listed_for_a_socket_bound_to_all_addresses() {
        let interfaces = ["fd00::1", "2001:db8::1", "fe80::1", "192.168.1.2"]
            .map(|ip| (ip.parse().unwrap(), true));
        let all = |bound: &str| unique_local(&interfaces.into(), &[bound.parse().unwrap()]);
        assert_eq!(all("[::]:7001"), ["[fd00::1]:7001".parse().unwrap()]);
        assert!(all("0.0.0.0:7001").is_empty() && all("[fd00::9]:7001").is_empty());
    }

    #[test]
    fn unique_local_addresses_are_announced_with_the_known_addresses() {
        let at = |text: &str| text.parse::<SocketAddr>().unwrap();
        let v4 = at("192.168.1.2:7001");
        let v6 = at("[fd00::1]:7001");
        let interfaces = BTreeMap::from([v4, v6].map(|address| (address.ip(), true)));
        let announced = usable(
            vec![v4],
            vec![at("0.0.0.0:7001"), at("[::]:7001")],
            &BTreeSet::new(),
            &interfaces,
        );
        assert_eq!(announced, [v4, v6]);
    }

    #[test]
    fn public_addresses_come_before_private_ones() {
        let mut addresses = [
            "172.17.0.1:1",
            "192.0.2.1:1",
            "[fd00::1]:1",
            "[2001:db8::1]:1",
        ]
        .map(|text| text.parse().unwrap());
        sort_by_reach(&mut addresses, &BTreeMap::new());
        let are_private: Vec<bool> = addresses
            .iter()
            .map(|address| is_private(address.ip()))
            .collect();
        assert_eq!(are_private, [false, false, true, true]);
    }
}
