//! Tells public IP addresses from others, after IANA's registries of special-purpose addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Returns true for an address at which a host cannot be reached from the internet. The ranges for documentation and
/// IPv4's range for benchmarks count as public, because test networks use them in place of the internet.
pub fn is_private(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(v4) => is_private_v4(v4),
        IpAddr::V6(v6) => is_private_v6(v6),
    }
}

/// Returns true for the IPv4 ranges from which local networks take their addresses.
pub(super) fn is_of_a_site(v4: Ipv4Addr) -> bool {
    // The last range belongs to providers, which use it behind their own NAT.
    v4.is_private() || v4.is_link_local() || matches!(v4.octets(), [100, 64..128, ..])
}

fn is_private_v4(v4: Ipv4Addr) -> bool {
    match v4.octets() {
        // "This network" and loopback.
        [0 | 127, ..] => true,
        // Protocol assignments, such as the inner addresses of DS-Lite and 464XLAT; and the former relays of 6to4.
        [192, 0, 0, _] | [192, 88, 99, _] => true,
        // Multicast, reserved and broadcast.
        [224..=255, ..] => true,
        _ => is_of_a_site(v4),
    }
}

fn is_private_v6(v6: Ipv6Addr) -> bool {
    match v6.segments() {
        // Protocol assignments, such as Teredo, benchmarks and ORCHID.
        [0x2001, 0..0x200, ..] => true,
        // An address of 6to4 is reached through the IPv4 address that it contains.
        [0x2002, high, low, ..] => {
            is_private_v4(Ipv4Addr::from_bits(u32::from(high) << 16 | u32::from(low)))
        }
        // Global unicast.
        [0x2000..0x4000, ..] => false,
        // Unique local, link-local, site-local, NAT64, multicast, and unassigned ranges that overlay networks use.
        _ => true,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn special_ranges_are_private() {
        let addresses = "0.0.0.0 0.1.2.3 10.0.0.1 100.64.0.0 100.127.255.255 127.0.0.1 169.254.0.1 172.31.255.255 \
                         192.0.0.2 192.88.99.1 192.168.0.1 224.0.0.1 240.0.0.1 255.255.255.255 \
                         :: ::1 ::ffff:10.0.0.1 64:ff9b::102:304 64:ff9b:1::1 100::1 200::1 2001::1 2001:2::1 \
                         2001:1ff::1 2002:c0a8:101::1 4000::1 5f00::1 fc00::1 fd00::1 fe80::1 fec0::1 feff::1 ff02::1";
        for address in addresses.split_whitespace() {
            assert!(is_private(address.parse().unwrap()), "{address}");
        }
    }

    #[test]
    fn their_neighbours_and_test_networks_are_public() {
        let addresses = "1.0.0.0 100.63.255.255 100.128.0.0 172.32.0.0 192.0.1.1 223.255.255.255 198.18.0.1 192.0.2.1 \
                         ::ffff:1.2.3.4 2001:200::1 2002:102:304::1 2003::1 2a00::1 2001:db8::1";
        for address in addresses.split_whitespace() {
            assert!(!is_private(address.parse().unwrap()), "{address}");
        }
    }
}
