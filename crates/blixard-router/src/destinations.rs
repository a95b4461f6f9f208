//! Decides which destinations outside the private network a guest may reach.
//!
//! The router connects from the host itself, so the host's firewall and the hop limits of metadata services do not stop
//! a guest. This list is the only protection.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use blixard_core::{Outbound, Protocol, Subnet};

use crate::control::Setup;
use crate::host_addresses;

/// Address of the host as guests see it, as in QEMU's user-mode network. Only tunnels (the node's own connections to a
/// guest's port) have it as their source. A guest that connects to it reaches the host's loopback interface, but only
/// at the ports in `Setup::exceptions`.
pub(crate) const HOST_IN_GUEST: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 2);

/// Services of clouds for their hosts, outside of the link-local range: Alibaba, Volcano Engine, Azure and Oracle.
const METADATA_V4: [Ipv4Addr; 4] = [
    Ipv4Addr::new(100, 100, 100, 200),
    Ipv4Addr::new(100, 96, 0, 96),
    Ipv4Addr::new(168, 63, 129, 16),
    Ipv4Addr::new(192, 0, 0, 192),
];
/// First 32 bits of such services: AWS, Google, Akamai, Scaleway and Oracle.
const METADATA_V6: [[u16; 2]; 5] = [
    [0xfd00, 0xec2],
    [0xfd20, 0xce],
    [0xfd00, 0xa9fe],
    [0xfd00, 0x42],
    [0xfd00, 0xc1],
];

/// Returns the address that the host connects to for a guest, or `None` if the guest may not reach `wanted`. `protocol`
/// is `None` for a ping. `is_own` tells whether an address belongs to the host.
pub(crate) fn resolve(
    setup: &Setup,
    outbound: Outbound,
    (wanted, protocol): (SocketAddr, Option<Protocol>),
    is_own: impl FnOnce(IpAddr) -> bool,
) -> Option<SocketAddr> {
    let to = if wanted.ip() == HOST_IN_GUEST {
        SocketAddr::new(Ipv4Addr::LOCALHOST.into(), wanted.port())
    } else {
        wanted
    };
    if !permits(outbound, wanted.ip()) {
        return None;
    }
    if setup.exceptions.contains(&to) {
        return Some(to);
    }
    if is_reserved(to.ip()) || is_in(setup.config.subnet, to.ip()) {
        return None;
    }

    let mut ports = setup.config.ports.iter().map(|listened| listened.port);
    let is_published = ports.any(|port| {
        let is_at_address = port.host_address.is_none_or(|own| {
            own == to.ip() || (own.is_unspecified() && own.is_ipv4() == to.is_ipv4())
        });
        Some(port.protocol) == protocol && port.host_port == to.port() && is_at_address
    });
    if !is_published && is_own(to.ip()) {
        return None;
    }
    Some(to)
}

/// Returns true if guests can reach an address through the router without an exception or a published port. A VM's own
/// outbound rule is not considered. `subnet` is the guests' subnet, if it is known.
pub fn guest_may_reach(address: SocketAddr, subnet: Option<Subnet>) -> bool {
    let ip = address.ip();
    if is_reserved(ip) || subnet.is_some_and(|subnet| is_in(subnet, ip)) {
        return false;
    }
    // An address that cannot be checked may be the host's own.
    !host_addresses::contains(ip).unwrap_or(true)
}

fn is_in(subnet: Subnet, address: IpAddr) -> bool {
    matches!(address.to_canonical(), IpAddr::V4(ip) if subnet.contains(ip))
}

/// Returns true if a VM's own rule allows an address.
pub(crate) fn permits(outbound: Outbound, address: IpAddr) -> bool {
    let is_private = match embedded(address) {
        IpAddr::V4(ip) => {
            ip.is_private() || matches!(ip.octets(), [100, 64..128, ..] | [192, 0, 0, _])
        }
        // Global unicast addresses are those in 2000::/3.
        IpAddr::V6(ip) => ip.segments()[0] >> 13 != 1,
    };
    outbound == Outbound::All || (outbound == Outbound::Internet && !is_private)
}

/// Returns false if a guest with this rule cannot reach an address. This is a rough filter for DNS answers: `resolve`
/// decides about each connection.
pub(crate) fn may_reach(outbound: Outbound, address: IpAddr) -> bool {
    permits(outbound, address) && !is_reserved(address)
}

fn is_reserved(address: IpAddr) -> bool {
    match embedded(address) {
        IpAddr::V4(ip) => {
            matches!(ip.octets(), [0 | 127 | 224.., ..] | [169, 254, ..])
                || METADATA_V4.contains(&ip)
        }
        IpAddr::V6(ip) => {
            let [first, second, ..] = ip.segments();
            // All addresses are reserved except global (2000::/3) and unique local ones.
            (first >> 13 != 1 && !ip.is_unique_local()) || METADATA_V6.contains(&[first, second])
        }
    }
}

/// Returns the IPv4 address to which a NAT64 would translate an address, or else the address.
fn embedded(address: IpAddr) -> IpAddr {
    const NAT64: Ipv6Addr = Ipv6Addr::new(0x64, 0xff9b, 0, 0, 0, 0, 0, 0);
    match address {
        IpAddr::V6(ip) if ip.to_bits() >> 32 == NAT64.to_bits() >> 32 => {
            Ipv4Addr::from_bits(ip.to_bits() as u32).into()
        }
        address => address,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_host_does_not_connect_to_the_subnet_of_its_guests() {
        let subnet = "10.213.0.0/16".parse().ok();
        let may_reach = |address: &str| guest_may_reach(address.parse().unwrap(), subnet);
        assert!(!may_reach("10.213.7.7:80"));
        assert!(may_reach("10.214.7.7:80"));
    }

    /// Decides for a host with the address 198.51.100.7, which publishes TCP port 443. Nothing is sent.
    fn decide(outbound: Outbound, address: &str) -> Option<String> {
        let port =
            r#"{"host_address": null, "host_port": 443, "guest_port": 443, "protocol": "tcp"}"#;
        let config = format!(
            r#"{{"subnet": 200, "guests": [], "names": {{}}, "ports": [{{"port": {port}, "guest": "10.200.0.2"}}]}}"#
        );
        let setup = format!(
            r#"{{"config": {config}, "exceptions": ["127.0.0.1:5432", "198.51.100.7:25"]}}"#
        );
        let wanted = (address.parse().unwrap(), Some(Protocol::Tcp));
        let is_own = |ip: IpAddr| ip.to_string() == "198.51.100.7";
        resolve(
            &serde_json::from_str(&setup).unwrap(),
            outbound,
            wanted,
            is_own,
        )
        .map(|to| to.to_string())
    }

    #[test]
    fn the_host_and_metadata_services_are_refused() {
        let refused = "127.0.0.1 127.9.9.9 0.0.0.0 0.1.2.3 10.0.2.2 169.254.169.254 169.254.170.2 100.100.100.200 \
            100.96.0.96 168.63.129.16 192.0.0.192 224.0.0.251 255.255.255.255 198.51.100.7 10.200.3.4 [::1] [::] \
            [fe80::a9fe:a9fe] [ff02::1] [fd00:ec2::254] [fd00:ec2::23] [fd20:ce::254] [fd00:a9fe:a9fe::1] [fd00:42::42] \
            [fd00:c1::a9fe:a9fe] [::ffff:127.0.0.1] [::ffff:198.51.100.7] [::ffff:169.254.169.254] [64:ff9b::a9fe:a9fe]";
        for address in refused.split_whitespace() {
            assert_eq!(
                decide(Outbound::All, &format!("{address}:80")),
                None,
                "{address}"
            );
        }
    }

    #[test]
    fn each_rule_allows_its_destinations() {
        for (address, is_public) in [
            ("203.0.113.9:80", true),
            ("172.32.0.1:80", true),
            ("198.51.100.7:443", true),
            ("198.51.100.7:25", true),
            ("[2001:db8::1]:80", true),
            ("[64:ff9b::cb00:7109]:80", true),
            ("10.1.2.3:80", false),
            ("172.31.0.1:80", false),
            ("192.168.1.1:80", false),
            ("100.64.0.1:80", false),
            ("[fd12::1]:80", false),
            ("[64:ff9b::c0a8:101]:80", false),
        ] {
            assert_eq!(decide(Outbound::All, address).as_deref(), Some(address));
            assert_eq!(
                decide(Outbound::Internet, address).is_some(),
                is_public,
                "{address}"
            );
            assert_eq!(decide(Outbound::None, address), None);
        }
        assert_eq!(
            decide(Outbound::All, "10.0.2.2:5432").as_deref(),
            Some("127.0.0.1:5432")
        );
        assert_eq!(decide(Outbound::Internet, "10.0.2.2:5432"), None);
    }
}
