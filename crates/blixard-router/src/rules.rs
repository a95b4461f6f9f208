//! Turns a configuration into the script for `nft`. It has only numbers and addresses, and no text of users.

use std::net::Ipv4Addr;

use blixard_core::{Grant, Protocol, RoutedGuest, RouterConfig};

use crate::advertisements::prefix;
use crate::outbound::PROXY_PORT;

/// Mark of packets for the router's own sockets, and of those for other hosts whatever their destination.
pub(crate) const LOCAL_MARK: u32 = 1;
pub(crate) const MESH_MARK: u32 = 2;
/// Connections that one guest may open in a second, to the outside and to other guests.
const CONNECTIONS_PER_S_MAX: u32 = 5000;
/// IPv6 addresses that one guest may use. The kernel has one table of neighbours for all namespaces.
const ADDRESSES_MAX: u32 = 16;
/// First port that Linux and Windows choose for a client.
const CLIENT_PORTS_FROM: u16 = 32768;
const FIRST_SYN: &str = "tcp flags & (syn|ack) == syn";
const NO_FIRST_SYN: &str = "tcp flags & (syn|ack) != syn";

/// Returns the name of the tap of the guest with an address.
pub(crate) fn tap_name(address: Ipv4Addr) -> String {
    format!("vm{:04x}", address.to_bits() & 0xffff)
}

fn list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

/// Returns the script that replaces all rules.
pub(crate) fn script(config: &RouterConfig) -> String {
    let (subnet, guests) = (config.subnet, &config.guests);
    let jumps = |device: &str, chain: &str| {
        let jump = |guest: &RoutedGuest| format!("\"{0}\" : jump {chain}_{0}", tap_name(guest.address));
        if guests.is_empty() { String::new() } else { format!("{device} vmap {{ {} }}", list(guests.iter().map(jump))) }
    };
    let (check, steer, admit) = (jumps("iifname", "check"), jumps("iifname", "steer"), jumps("oifname", "admit"));
    let chains: String = guests.iter().map(|guest| guest_chains(config, guest)).collect();
    let senders: String = guests
        .iter()
        .map(|it| format!("iifname \"{}\" arp saddr ip {{ 0.0.0.0, {} }} accept\n", tap_name(it.address), it.address))
        .collect();
    let local = format!("meta mark set {LOCAL_MARK} accept");

    format!(
        "flush ruleset
table arp blixard {{
    chain senders {{
        type filter hook input priority 0; policy drop;
        {senders}
    }}
}}
table inet blixard {{
    {chains}
    # Checks sources. Only flows between guests, and UDP from other hosts, are tracked.
    chain check {{
        type filter hook prerouting priority -300; policy drop;
        iifname {{ \"lo\", \"out\" }} notrack accept
        iifname \"mesh\" ip daddr != {subnet} notrack accept
        iifname \"mesh\" ip saddr != {subnet} meta l4proto tcp notrack accept
        iifname \"mesh\" accept
        {check}
    }}
    chain own {{
        type filter hook output priority -300;
        notrack
    }}
    # Chooses between the router's sockets, other hosts, and the normal routes.
    chain steer {{
        type filter hook prerouting priority -150;
        iifname \"out\" {FIRST_SYN} tproxy ip to 127.0.0.1:{PROXY_PORT} {local}
        iifname \"out\" {FIRST_SYN} tproxy ip6 to [::1]:{PROXY_PORT} {local}
        iifname {{ \"lo\", \"out\" }} accept
        iifname \"mesh\" ip daddr {subnet} accept
        iifname \"mesh\" meta l4proto {{ tcp, udp }} socket transparent 1 {local}
        iifname \"mesh\" drop
        {steer}
        meta l4proto udp tproxy ip to 127.0.0.1:{PROXY_PORT} {local}
        meta l4proto udp tproxy ip6 to [::1]:{PROXY_PORT} {local}
    }}
    chain admit {{
        type filter hook forward priority 0;
        # The router has no socket for this connection, such as after its restart.
        oifname \"out\" {NO_FIRST_SYN} reject with tcp reset
        oifname \"out\" meta l4proto {{ tcp, icmp, ipv6-icmp }} accept
        oifname \"out\" reject with icmpx type admin-prohibited
        iifname \"out\" accept
        meta nfproto ipv6 drop
        # The node lets other sources in only for published ports.
        ip saddr != {subnet} accept
        {admit}
    }}
}}
"
    )
}

fn guest_chains(config: &RouterConfig, guest: &RoutedGuest) -> String {
    let (subnet, gateway, address) = (config.subnet, config.subnet.gateway(), guest.address);
    let (tap, prefix) = (tap_name(address), prefix(address));
    let from_remote_port = |protocol: Protocol, rest: &str| {
        let ports = list(guest.remote_ports.iter().filter(|(own, _)| *own == protocol).map(|(_, port)| port));
        if ports.is_empty() { String::new() } else { format!("{} sport {{ {ports} }} {rest}", protocol.word()) }
    };
    let tracked_udp = from_remote_port(Protocol::Udp, "accept");
    let remote_tcp = from_remote_port(Protocol::Tcp, &format!("meta mark set {MESH_MARK} accept"));
    let admitted = guest.grants.as_deref().map(isolation).unwrap_or_default();
    let flood = format!("limit rate over {CONNECTIONS_PER_S_MAX}/second burst {CONNECTIONS_PER_S_MAX} packets drop");

    format!(
        "
    set addresses_{tap} {{ type ipv6_addr; size {ADDRESSES_MAX}; flags dynamic, timeout; timeout 10m; }}
    chain check_{tap} {{
        ip saddr 0.0.0.0 ip daddr 255.255.255.255 udp dport 67 notrack accept
        icmpv6 type {{ nd-router-solicit, nd-neighbor-solicit, nd-neighbor-advert }} limit rate 10/second burst 20 packets notrack accept
        icmpv6 type {{ nd-router-solicit, nd-neighbor-solicit, nd-neighbor-advert }} drop
        ip6 saddr {prefix}/64 update @addresses_{tap} {{ ip6 saddr }} notrack accept
        meta nfproto ipv6 drop
        ip saddr != {address} drop
        ip daddr {subnet} ip daddr != {gateway} accept
        {tracked_udp}
        notrack accept
    }}
    chain steer_{tap} {{
        ct state new ct status & confirmed == 0 {flood}
        ip daddr {{ {subnet}, 224.0.0.0/3 }} accept
        ip6 daddr {{ fe80::/10, ff00::/8 }} accept
        {FIRST_SYN} {flood}
        {FIRST_SYN} accept
        meta l4proto udp ct direction reply meta mark set {MESH_MARK} accept
        meta l4proto {{ tcp, udp }} socket transparent 1 meta mark set {LOCAL_MARK} accept
        {remote_tcp}
        meta l4proto != udp {flood}
    }}
    chain admit_{tap} {{
        {admitted}
    }}"
    )
}

/// Returns the rules for packets from other VMs to an isolated one. They apply to each packet, not only to the first, so
/// the removal of a rule cuts its connections.
fn isolation(grants: &[Grant]) -> String {
    let mut rules = vec!["ct direction reply accept".to_owned(), "ct state related accept".to_owned()];
    for Grant { sources, ports, .. } in grants {
        let from = format!("ip saddr {{ {} }}", list(sources));
        rules.push(format!("{from} icmp type echo-request accept"));
        rules.push(match ports {
            Some(ports) => {
                format!("{from} {} dport {{ {}-{} }} accept", ports.protocol.word(), ports.first, ports.last)
            }
            None => format!("{from} accept"),
        });
    }
    // The guest's own connections survive when the kernel has forgotten them. These segments cannot open a connection.
    rules.push(format!("tcp dport >= {CLIENT_PORTS_FROM} {NO_FIRST_SYN} accept"));
    rules.extend(["meta l4proto tcp reject with tcp reset", "reject"].map(str::to_owned));
    rules.join("\n")
}
