//! Home networks: segments behind a host that translates addresses (NAT) with the kernel's packet filter.
//!
//! The kernel keeps the source port of a packet, unless another host behind the NAT uses the same port towards the same
//! destination. It accepts only replies. So the NAT kinds that accept more record the outgoing ports, and forward
//! incoming packets to the host that used the port. This works as long as no two hosts of a home use the same port.
//! Hosts of a home cannot reach each other through the public address.

use std::net::Ipv4Addr;

use anyhow::Result;

use super::{Family, Host, Lab, Link, Segment, SegmentState, ip};

/// Kind of NAT, which decides how ports are translated and which incoming packets are accepted. The first three kinds
/// have one outside port for each inside port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Nat {
    /// A port that has sent a packet to any destination accepts packets from every address.
    EndpointIndependent,
    /// A port accepts packets from each address that it has sent to, from any port of that address.
    AddressDependent,
    /// A port accepts packets only from each address and port that it has sent to. This is the usual home router.
    PortDependent,
    /// Like `PortDependent`, but each destination sees a different, random outside port.
    Symmetric,
}

/// Segment behind a NAT.
#[derive(Debug, Clone, Copy)]
pub struct Home {
    /// Segment of the hosts behind the NAT. They have private IPv4 addresses and no IPv6.
    pub inside: Segment,
    /// Host that translates, with its public address.
    pub router: Host,
}

impl Lab {
    /// Adds a home whose NAT has an address on the segment `outside`.
    ///
    /// # Errors
    /// Fails when the home cannot be created.
    pub fn home(&mut self, outside: Segment, nat: Nat) -> Result<Home> {
        let router = self.host(outside, Link::default())?;
        let number = self.next_segment()?;
        let gateway = Ipv4Addr::new(192, 168, number, 1);
        let inside = self.add_segment(SegmentState {
            family: Family::V4,
            v4: [192, 168, number],
            addresses_used: 1,
            gateway: Some(gateway),
        })?;
        self.connect(
            router,
            "eth1",
            &format!("i{}", router.0),
            inside,
            Link::default(),
        )?;
        ip(&format!(
            "-n {} addr add {gateway}/24 dev eth1",
            self.namespace(router)
        ))?;
        self.set(router, "ipv4/ip_forward", "1")?;
        self.load_rules(router, &rules(nat))?;
        Ok(Home { inside, router })
    }
}

fn rules(nat: Nat) -> String {
    let masquerade = if nat == Nat::Symmetric {
        "masquerade fully-random"
    } else {
        "masquerade"
    };
    // Drops unsolicited packets from outside before the kernel records a connection for them. Such a record would
    // reserve the port for the sender, and the host inside could not send to it from that port.
    let filter = "chain input { type filter hook input priority filter; iifname eth0 ct state new drop; }
                chain forward { type filter hook forward priority filter; ct status dnat accept; iifname eth0 ct state new drop; }";
    let open = match nat {
        Nat::PortDependent | Nat::Symmetric => return table(masquerade, filter, "", ""),
        Nat::EndpointIndependent => {
            "iifname eth0 meta l4proto udp dnat ip to udp dport map @owners"
        }
        Nat::AddressDependent => {
            "iifname eth0 meta l4proto udp udp dport . ip saddr @met dnat ip to udp dport map @owners"
        }
    };
    // Runs after the translation: the packet then has the outside port, and the connection still has the inside one.
    let remember = "map owners { type inet_service : ipv4_addr . inet_service; size 65535; flags dynamic; }
                    set met { type inet_service . ipv4_addr; size 65535; flags dynamic; }
                    chain remember { type filter hook postrouting priority srcnat + 10;
                        oifname eth0 meta l4proto udp update @owners { udp sport : ct original ip saddr . ct original proto-src };
                        oifname eth0 meta l4proto udp update @met { udp sport . ip daddr }; }";
    let open = format!("chain open {{ type nat hook prerouting priority dstnat; {open}; }}");
    table(masquerade, filter, remember, &open)
}

fn table(masquerade: &str, filter: &str, remember: &str, open: &str) -> String {
    format!(
        "table ip home {{
            chain leave {{ type nat hook postrouting priority srcnat; oifname eth0 {masquerade}; }}
            {filter}
            {remember}
            {open}
        }}"
    )
}
