//! Writes the scripts for `nft`. They have only numbers and addresses, and no text of users.

use std::net::Ipv4Addr;

use blixard_core::{Grant, Protocol, RoutedGuest, Subnet};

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
/// Addresses that one script adds to a set.
const ELEMENTS_PER_SCRIPT: usize = 512;
/// Each guest has one chain of each kind, and a map of that name leads to it.
const KINDS: [&str; 3] = ["check", "steer", "admit"];
const FIRST_SYN: &str = "tcp flags & (syn|ack) == syn";
const NO_FIRST_SYN: &str = "tcp flags & (syn|ack) != syn";

/// Returns the name of the tap of the guest with an address.
pub fn tap_name(address: Ipv4Addr) -> String {
    format!("vm{:04x}", address.to_bits() & 0xffff)
}

fn list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    items
        .into_iter()
        .map(|item| item.to_string())
        .collect::<Vec<_>>()
        .join(", ")
}

/// Returns the script that creates the tables of a name. They have no effect without their [`hooks`].
pub(crate) fn tables(table: &str) -> String {
    let maps: String = KINDS
        .iter()
        .map(|kind| format!("map {kind} {{ type ifname : verdict; }}\n"))
        .collect();
    format!(
        "table arp {table} {{\nset senders {{ type ifname . ipv4_addr; }}\n}}\ntable inet {table} {{\n{maps}}}\n"
    )
}

/// Returns the script that passes all packets through the tables of a name.
pub(crate) fn hooks(table: &str, subnet: Subnet) -> String {
    let local = format!("meta mark set {LOCAL_MARK} accept");
    format!(
        "
table arp {table} {{
    chain senders {{
        type filter hook input priority 0; policy drop;
        iifname . arp saddr ip @senders accept
    }}
}}
table inet {table} {{
    # Checks sources. Only flows between guests, and UDP from other hosts, are tracked.
    chain check {{
        type filter hook prerouting priority -300; policy drop;
        iifname {{ \"lo\", \"out\" }} notrack accept
        iifname \"mesh\" ip daddr != {subnet} notrack accept
        iifname \"mesh\" ip saddr != {subnet} meta l4proto tcp notrack accept
        iifname \"mesh\" accept
        iifname vmap @check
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
        iifname vmap @steer
        meta l4proto udp tproxy ip to 127.0.0.1:{PROXY_PORT} {local}
        meta l4proto udp tproxy ip6 to [::1]:{PROXY_PORT} {local}
    }}
    chain admit {{
        type filter hook forward priority 0;
        # The router has no socket for this connection, such as after its restart.
        oifname \"out\" {NO_FIRST_SYN} reject with tcp reset
        oifname \"out\" meta l4proto {{ tcp, icmp, icmpv6 }} accept
        oifname \"out\" reject with icmpx type admin-prohibited
        iifname \"out\" accept
        meta nfproto ipv6 drop
        # The node lets other sources in only for published ports.
        ip saddr != {subnet} accept
        oifname vmap @admit
    }}
}}
"
    )
}

/// Chains and sets of one guest. Their names have a version, so that new ones can be filled while the old ones apply.
pub(crate) struct Chains {
    pub(crate) guest: RoutedGuest,
    table: String,
    suffix: String,
}

impl Chains {
    pub(crate) fn new(table: &str, guest: &RoutedGuest, version: u64) -> Self {
        Self {
            guest: guest.clone(),
            table: table.to_owned(),
            suffix: format!("{}_{version}", tap_name(guest.address)),
        }
    }

    /// Returns the short scripts that create them. No packet reaches them yet.
    pub(crate) fn create(&self, subnet: Subnet) -> Vec<String> {
        let Self {
            guest,
            table,
            suffix,
        } = self;
        let mut scripts = vec![format!(
            "table inet {table} {{ {}\n}}\n",
            guest_chains(subnet, guest, suffix)
        )];
        let Some(grants) = &guest.grants else {
            return scripts;
        };

        for rule in ["ct direction reply accept", "ct state related accept"] {
            scripts.push(self.admit(rule));
        }
        // These rules apply to each packet, not only to the first, so the removal of a rule cuts its connections.
        for (Grant { sources, ports, .. }, set) in grants.iter().zip(self.sets_of_sources()) {
            scripts.push(format!(
                "add set inet {table} {set} {{ type ipv4_addr; }}\n"
            ));
            for part in sources.chunks(ELEMENTS_PER_SCRIPT) {
                scripts.push(format!(
                    "add element inet {table} {set} {{ {} }}\n",
                    list(part)
                ));
            }
            let ports = ports.map(|ports| {
                format!(
                    "{} dport {}-{}",
                    ports.protocol.word(),
                    ports.first,
                    ports.last
                )
            });
            for what in ["icmp type echo-request", &ports.unwrap_or_default()] {
                scripts.push(self.admit(&format!("ip saddr @{set} {what} accept")));
            }
        }
        // The guest's own connections survive when the kernel has forgotten them. These segments cannot open a connection.
        scripts.push(self.admit(&format!(
            "tcp dport >= {CLIENT_PORTS_FROM} {NO_FIRST_SYN} accept"
        )));
        for rule in ["meta l4proto tcp reject with tcp reset", "reject"] {
            scripts.push(self.admit(rule));
        }
        scripts
    }

    /// Returns the script that appends a rule to the chain for packets to the guest.
    fn admit(&self, rule: &str) -> String {
        format!(
            "add rule inet {} admit_{} {rule}\n",
            self.table, self.suffix
        )
    }

    /// Returns the script that leads the guest's packets to them.
    pub(crate) fn enable(&self) -> String {
        let Self {
            guest,
            table,
            suffix,
        } = self;
        let tap = tap_name(guest.address);
        let mut script = String::new();
        for kind in KINDS {
            script += &format!(
                "add element inet {table} {kind} {{ \"{tap}\" : jump {kind}_{suffix} }}\n"
            );
        }
        script + &format!("add {}", self.senders())
    }

    /// Returns the script that deletes them.
    pub(crate) fn delete(&self) -> String {
        let Self {
            guest,
            table,
            suffix,
        } = self;
        let tap = tap_name(guest.address);
        let mut script = String::new();
        for kind in KINDS {
            script += &format!(
                "delete element inet {table} {kind} {{ \"{tap}\" }}\n\
                 flush chain inet {table} {kind}_{suffix}\n\
                 delete chain inet {table} {kind}_{suffix}\n"
            );
        }
        for set in self
            .sets_of_sources()
            .chain([format!("addresses_{suffix}")])
        {
            script += &format!("delete set inet {table} {set}\n");
        }
        script + &format!("delete {}", self.senders())
    }

    fn sets_of_sources(&self) -> impl Iterator<Item = String> {
        (0..self.guest.grants.as_ref().map_or(0, Vec::len))
            .map(|number| format!("sources_{}_{number}", self.suffix))
    }

    fn senders(&self) -> String {
        let tap = tap_name(self.guest.address);
        let address = self.guest.address;
        format!(
            "element arp {} senders {{ \"{tap}\" . 0.0.0.0, \"{tap}\" . {address} }}\n",
            self.table
        )
    }
}

/// Returns a rule for the packets from a guest's remote ports of one protocol, or nothing if it has none.
fn from_remote_ports(guest: &RoutedGuest, protocol: Protocol, action: &str) -> String {
    let ports = list(
        guest
            .remote_ports
            .iter()
            .filter(|(own, _)| *own == protocol)
            .map(|(_, port)| port),
    );
    if ports.is_empty() {
        return String::new();
    }
    format!("{} sport {{ {ports} }} {action}", protocol.word())
}

fn guest_chains(subnet: Subnet, guest: &RoutedGuest, suffix: &str) -> String {
    let gateway = subnet.gateway();
    let address = guest.address;
    let prefix = prefix(guest.address);
    let tracked_udp = from_remote_ports(guest, Protocol::Udp, "accept");
    let remote_tcp = from_remote_ports(
        guest,
        Protocol::Tcp,
        &format!("meta mark set {MESH_MARK} accept"),
    );
    let flood = format!(
        "limit rate over {CONNECTIONS_PER_S_MAX}/second burst {CONNECTIONS_PER_S_MAX} packets drop"
    );

    format!(
        "
    set addresses_{suffix} {{ type ipv6_addr; size {ADDRESSES_MAX}; flags dynamic, timeout; timeout 10m; }}
    chain check_{suffix} {{
        ip saddr 0.0.0.0 ip daddr 255.255.255.255 udp dport 67 notrack accept
        icmpv6 type {{ nd-router-solicit, nd-neighbor-solicit, nd-neighbor-advert }} limit rate 10/second burst 20 packets notrack accept
        icmpv6 type {{ nd-router-solicit, nd-neighbor-solicit, nd-neighbor-advert }} drop
        ip6 saddr {prefix}/64 update @addresses_{suffix} {{ ip6 saddr }} notrack accept
        meta nfproto ipv6 drop
        ip saddr != {address} drop
        ip daddr {subnet} ip daddr != {gateway} accept
        {tracked_udp}
        notrack accept
    }}
    chain steer_{suffix} {{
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
    chain admit_{suffix} {{
    }}"
    )
}
