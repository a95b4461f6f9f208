//! Kinds of path between two endpoints, and their detection.

use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use iroh::TransportAddr;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::address_ranges::is_of_a_site;

/// Files with the kernel's routes, one per line: IPv4, then IPv6.
const ROUTES: [&str; 2] = ["/proc/net/route", "/proc/net/ipv6_route"];
/// Maximum bytes read of each file. A host with more routes is an internet router, and its first routes are enough.
const ROUTES_BYTES_MAX: u64 = 1 << 20;
/// The kernel's numbers for devices with direct neighbours: Ethernet, which includes Wi-Fi and bridges, InfiniBand,
/// and loopback.
const DEVICES_WITH_NEIGHBOURS: [&str; 3] = ["1", "32", "772"];
/// Flag of a route that rejects packets.
const REJECTS: u32 = 0x200;

/// Path of packets between two nodes. Better kinds come first.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, JsonSchema, Serialize, Deserialize,
)]
#[serde(rename_all = "snake_case")]
pub enum PathKind {
    /// Direct, within a local network of both hosts.
    Lan,
    /// Direct over IPv6.
    DirectV6,
    /// Direct over IPv4.
    DirectV4,
    /// Forwarded by other nodes.
    PeerRelay,
    /// Through a relay.
    Relay,
    /// No connection at the moment.
    None,
}

impl PathKind {
    /// All kinds, so that metrics have a sample for each, even when it is 0.
    pub const ALL: [Self; 6] = [
        Self::Lan,
        Self::DirectV6,
        Self::DirectV4,
        Self::PeerRelay,
        Self::Relay,
        Self::None,
    ];

    /// Name in metrics and in the API.
    pub fn word(self) -> &'static str {
        match self {
            Self::Lan => "lan",
            Self::DirectV6 => "direct_v6",
            Self::DirectV4 => "direct_v4",
            Self::PeerRelay => "peer_relay",
            Self::Relay => "relay",
            Self::None => "none",
        }
    }

    /// Returns the kind of a path to an address.
    pub(super) fn to(address: &TransportAddr, host_routes: &HostRoutes) -> Self {
        match address {
            TransportAddr::Ip(address) => match address.ip().to_canonical() {
                ip if host_routes.has(ip) => Self::Lan,
                IpAddr::V6(_) => Self::DirectV6,
                IpAddr::V4(_) => Self::DirectV4,
            },
            TransportAddr::Custom(_) => Self::PeerRelay,
            _ => Self::Relay,
        }
    }
}

/// The networks that this host is connected to.
#[derive(Debug, Default)]
pub(super) struct HostRoutes {
    routes: Vec<Route>,
}

#[derive(Debug, PartialEq, Eq)]
struct Route {
    network: IpAddr,
    prefix: u32,
    /// True when the hosts of this network are direct neighbours, without a router or tunnel in between.
    has_neighbours: bool,
}

impl HostRoutes {
    /// Reads the current routes. Skips those that cannot be read.
    pub(super) fn read() -> Self {
        let devices = std::fs::read_dir("/sys/class/net")
            .into_iter()
            .flatten()
            .flatten();
        let with_neighbours = devices.filter(|device| {
            let kind = std::fs::read_to_string(device.path().join("type")).unwrap_or_default();
            DEVICES_WITH_NEIGHBOURS.contains(&kind.trim())
        });
        let with_neighbours: HashSet<OsString> =
            with_neighbours.map(|device| device.file_name()).collect();
        let has_neighbours = |device: &str| with_neighbours.contains(OsStr::new(device));
        let routes = ROUTES.iter().flat_map(|path| {
            let mut text = String::new();
            let read = std::fs::File::open(path).and_then(|file| {
                std::io::Read::read_to_string(
                    &mut std::io::Read::take(file, ROUTES_BYTES_MAX),
                    &mut text,
                )
            });
            if let Err(error) = read {
                tracing::debug!(path, %error, "failed to read the routes of this host");
            }
            text.lines()
                .filter_map(|line| route(line, &has_neighbours))
                .collect::<Vec<_>>()
        });
        Self {
            routes: routes.collect(),
        }
    }

    /// Returns true when a direct neighbour has this address. Public IPv4 addresses never count: they may belong to a
    /// NAT with whole networks behind it.
    pub(super) fn has(&self, ip: IpAddr) -> bool {
        match ip {
            _ if ip.is_loopback() => true,
            IpAddr::V4(v4) if !is_of_a_site(v4) => false,
            IpAddr::V6(v6) if v6.is_unicast_link_local() => true,
            _ => {
                let reaching = self.routes.iter().filter(|route| contains(route, ip));
                reaching
                    .max_by_key(|route| route.prefix)
                    .is_some_and(|route| route.has_neighbours)
            }
        }
    }
}

/// Returns the devices that lead to a router, and so beyond their own network.
pub(super) fn devices_with_router() -> HashSet<String> {
    let texts = ROUTES
        .iter()
        .filter_map(|path| std::fs::read_to_string(path).ok())
        .collect::<Vec<_>>();
    let mut devices = HashSet::new();
    for line in texts.iter().flat_map(|text| text.lines()) {
        let words: Vec<&str> = line.split_whitespace().collect();
        // An IPv4 route has 11 columns, and an IPv6 route has 10.
        let (device, router) = match words.len() {
            11 => (words[0], words[2]),
            10 => (words[9], words[4]),
            _ => continue,
        };
        let is_header = router == "Gateway";
        if !is_header && router.bytes().any(|digit| digit != b'0') {
            devices.insert(device.to_owned());
        }
    }
    devices
}

fn contains(route: &Route, ip: IpAddr) -> bool {
    match (route.network, ip) {
        (IpAddr::V4(network), IpAddr::V4(ip)) => {
            let different = u64::from(network.to_bits() ^ ip.to_bits());
            different >> (32 - route.prefix.min(32)) == 0
        }
        (IpAddr::V6(network), IpAddr::V6(ip)) => {
            (network.to_bits() ^ ip.to_bits()).leading_zeros() >= route.prefix.min(128)
        }
        _ => false,
    }
}

/// Parses a line of either file. None for a header line and for routes that reject packets.
fn route(line: &str, has_neighbours: &dyn Fn(&str) -> bool) -> Option<Route> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let hex = |at: usize| u32::from_str_radix(words.get(at)?, 16).ok();
    // An IPv4 line begins with the device and has numbers in the byte order of the host. An IPv6 line ends with the
    // device.
    let (network, prefix, is_behind_router, flags, device): (IpAddr, _, _, _, _) = match words.len()
    {
        11 => {
            let network = Ipv4Addr::from(hex(1)?.to_ne_bytes());
            (
                network.into(),
                hex(7)?.count_ones(),
                hex(2)? != 0,
                hex(3)?,
                words[0],
            )
        }
        10 => {
            let network = Ipv6Addr::from_bits(u128::from_str_radix(words[0], 16).ok()?);
            (
                network.into(),
                hex(1)?,
                words[4].bytes().any(|digit| digit != b'0'),
                hex(8)?,
                words[9],
            )
        }
        _ => return None,
    };
    if flags & REJECTS != 0 {
        return None;
    }
    Some(Route {
        network,
        prefix,
        has_neighbours: !is_behind_router && has_neighbours(device),
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const V4: &str = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT
eth0 00000000 0102A8C0 0003 0 0 0 00000000 0 0 0
eth0 0002A8C0 00000000 0001 0 0 0 00FFFFFF 0 0 0
eth0 8002A8C0 0102A8C0 0003 0 0 0 C0FFFFFF 0 0 0
eth0 00004064 00000000 0001 0 0 0 0000C0FF 0 0 0
wg0 0000000A 00000000 0001 0 0 0 000000FF 0 0 0
eth0 000012C6 00000000 0001 0 0 0 00FFFFFF 0 0 0";
    const V6: &str = "\
20010db8000000010000000000000000 40 00000000000000000000000000000000 00 00000000000000000000000000000000 00000100 00000001 00000000 00000001 eth0
00000000000000000000000000000000 00 00000000000000000000000000000000 00 fe800000000000000000000000000001 00000400 00000002 00000000 00000003 eth0
00000000000000000000000000000000 00 00000000000000000000000000000000 00 00000000000000000000000000000000 ffffffff 00000001 00000000 00200200 lo";

    #[test]
    fn the_kind_of_a_path_follows_from_the_routes() {
        let lines = V4.lines().chain(V6.lines());
        let host_routes = HostRoutes {
            routes: lines
                .filter_map(|line| route(line, &|device| device != "wg0"))
                .collect(),
        };
        assert_eq!(host_routes.routes.len(), 8, "{host_routes:?}");
        for (address, kind) in [
            ("127.0.0.1:7001", PathKind::Lan),
            ("192.168.2.7:7001", PathKind::Lan),
            ("[::ffff:192.168.2.7]:7001", PathKind::Lan),
            ("192.168.2.130:7001", PathKind::DirectV4),
            ("192.168.3.7:7001", PathKind::DirectV4),
            ("100.64.0.9:7001", PathKind::Lan),
            ("10.0.0.9:7001", PathKind::DirectV4),
            ("198.18.0.9:7001", PathKind::DirectV4),
            ("[2001:db8:0:1::9]:7001", PathKind::Lan),
            ("[2001:db8:0:2::9]:7001", PathKind::DirectV6),
            ("[fe80::9]:7001", PathKind::Lan),
        ] {
            assert_eq!(
                PathKind::to(&TransportAddr::Ip(address.parse().unwrap()), &host_routes),
                kind,
                "{address}"
            );
        }
        let relay = TransportAddr::Relay("https://relay.example.org".parse().unwrap());
        assert_eq!(PathKind::to(&relay, &host_routes), PathKind::Relay);
        let through = TransportAddr::Custom(iroh_base::CustomAddr::from_parts(1, &[1]));
        assert_eq!(PathKind::to(&through, &host_routes), PathKind::PeerRelay);
    }
}
