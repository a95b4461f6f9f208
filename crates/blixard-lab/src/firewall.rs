//! Blocked traffic: cut links, and firewalls of hosts.

use std::io::Write;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use super::{Host, Lab, ip};

/// Direction in which a host is cut off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cut {
    /// No packet passes.
    BothWays,
    /// Packets from the host are dropped. It still receives those of the others.
    Outgoing,
    /// Packets to the host are dropped. The others still receive its packets.
    Incoming,
}

/// Firewall of a host. It drops packets without an ICMP error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Firewall {
    /// Drops all UDP packets, in both directions.
    NoUdp,
    /// Accepts replies to connections from the host, and drops all other incoming packets.
    OutgoingOnly,
}

impl Lab {
    /// Cuts a host off, and replaces an earlier cut. Packets are dropped without an error, as on a broken cable.
    ///
    /// # Errors
    /// Fails when the packet filter rejects the rules.
    pub fn cut(&self, host: Host, way: Cut) -> Result<()> {
        let port = format!("p{}", host.0);
        let outgoing = if way == Cut::Incoming {
            String::new()
        } else {
            format!("iifname {port} drop;")
        };
        let incoming = if way == Cut::Outgoing {
            String::new()
        } else {
            format!("oifname {port} drop;")
        };
        self.heal(host)?;
        let chain = format!(
            "chain forward {{ type filter hook forward priority 0; {outgoing} {incoming} }}"
        );
        load(
            &self.hub(),
            &format!("table bridge cut{} {{\n{chain}\n}}", host.0),
        )
    }

    /// Removes the cut of a host.
    ///
    /// # Errors
    /// Fails when the packet filter rejects the change.
    pub fn heal(&self, host: Host) -> Result<()> {
        // The table is created first, because deleting a missing table fails.
        let table = format!("table bridge cut{}", host.0);
        load(&self.hub(), &format!("{table} {{}}\ndelete {table}"))
    }

    /// Permanently blocks the traffic between two hosts of one segment. The other hosts still reach both.
    ///
    /// # Errors
    /// Fails when the packet filter rejects the rules.
    pub fn block_between(&self, one: Host, other: Host) -> Result<()> {
        let drop = |from: Host, to: Host| format!("iifname p{} oifname p{} drop;", from.0, to.0);
        let rules = format!("{} {}", drop(one, other), drop(other, one));
        let chain = format!("chain forward {{ type filter hook forward priority 0; {rules} }}");
        load(
            &self.hub(),
            &format!("table bridge block{}_{} {{\n{chain}\n}}", one.0, other.0),
        )
    }

    /// Adds a firewall to a host, and replaces an earlier one.
    ///
    /// # Errors
    /// Fails when the packet filter rejects the rules.
    pub fn set_firewall(&self, host: Host, firewall: Firewall) -> Result<()> {
        let rules = match firewall {
            Firewall::NoUdp => {
                "chain input { type filter hook input priority filter; iifname eth0 meta l4proto udp drop; }
                 chain output { type filter hook output priority filter; oifname eth0 meta l4proto udp drop; }"
            }
            // IPv6 needs ICMPv6 messages to find neighbours.
            Firewall::OutgoingOnly => {
                "chain input { type filter hook input priority filter;
                     meta l4proto icmpv6 accept; iifname eth0 ct state new drop; }"
            }
        };
        self.remove_firewall(host)?;
        self.load_rules(host, &format!("table inet firewall {{\n{rules}\n}}"))
    }

    /// Removes the firewall of a host, if there is one.
    ///
    /// # Errors
    /// Fails when the packet filter rejects the change.
    pub fn remove_firewall(&self, host: Host) -> Result<()> {
        // The table is created first, because deleting a missing table fails.
        self.load_rules(host, "table inet firewall {}\ndelete table inet firewall")
    }

    /// Disconnects a host's cable, or connects it again. Unlike with [`Lab::cut`], the host detects it.
    ///
    /// # Errors
    /// Fails when the state of the link cannot be changed.
    pub fn set_link_up(&self, host: Host, is_up: bool) -> Result<()> {
        ip(&format!(
            "-n {} link set p{} {}",
            self.hub(),
            host.0,
            if is_up { "up" } else { "down" }
        ))
    }

    pub(super) fn load_rules(&self, host: Host, rules: &str) -> Result<()> {
        load(&self.namespace(host), rules)
    }
}

/// Loads rules into the packet filter of a namespace.
fn load(namespace: &str, rules: &str) -> Result<()> {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", namespace, "nft", "-f", "-"]);
    let mut nft = command
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context("start nft")?;
    nft.stdin
        .take()
        .context("write to nft")?
        .write_all(rules.as_bytes())
        .context("write to nft")?;
    let output = nft.wait_with_output().context("wait for nft")?;
    let error_output = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "nft rejected {rules}: {}",
        error_output.trim()
    );
    Ok(())
}
