//! Finds the usual reasons why the guests on a bridge reach nothing.

use std::fs;

use serde::Deserialize;

use super::{Link, Links};
use crate::devices::run;

/// Fault of a bridge, with its remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{says}: {advice}")]
pub struct Problem {
    /// The fault.
    pub says: String,
    /// The next step.
    pub advice: String,
}

impl Problem {
    pub(super) fn new(says: String, advice: impl Into<String>) -> Self {
        Self {
            says,
            advice: advice.into(),
        }
    }
}

/// VLANs of one port, as `bridge` describes them.
#[derive(Deserialize)]
struct PortVlans {
    ifname: String,
    vlans: Vec<VlanRange>,
}

#[derive(Deserialize)]
struct VlanRange {
    vlan: u16,
    #[serde(rename = "vlanEnd")]
    last: Option<u16>,
}

impl VlanRange {
    fn contains(&self, vlan: u16) -> bool {
        (self.vlan..=self.last.unwrap_or(self.vlan)).contains(&vlan)
    }
}

impl Links {
    /// Returns the problems of a bridge that guests can be connected to. If a program such as `bridge` or `nft` fails,
    /// the problems that it would show are left out.
    pub fn problems(&self, name: &str, vlan: Option<u16>) -> Vec<Problem> {
        let Some(bridge) = self.find(name) else {
            return Vec::new();
        };
        let problems = [
            self.uplink_problem(name, vlan),
            stp_problem(bridge),
            filter_problem(bridge),
        ];
        problems.into_iter().flatten().collect()
    }

    fn uplink_problem(&self, name: &str, vlan: Option<u16>) -> Option<Problem> {
        let uplinks: Vec<&Link> = self
            .0
            .iter()
            .filter(|link| link.master.as_deref() == Some(name) && link.linkinfo.info_kind != "tun")
            .collect();
        let Some(Link { ifname: first, .. }) = uplinks.first() else {
            return Some(Problem::new(
                format!(
                    "bridge {name} has no network card as a port, so its guests reach only this host"
                ),
                "add a wired card to it in the host's network settings; a Wi-Fi client cannot be a port",
            ));
        };
        if !uplinks.iter().any(|link| link.has_flag("LOWER_UP")) {
            let says = format!("port {first} of bridge {name} has no link");
            return Some(Problem::new(
                says,
                format!("check its cable, and `ip link set {first} up`"),
            ));
        }

        let vlan = vlan?;
        let listed = run(
            "bridge",
            "iproute2",
            &["-json", "-compressvlans", "vlan", "show"],
            "",
        )
        .ok()?;
        let mut ports: Vec<PortVlans> = serde_json::from_str(&listed).ok()?;
        ports.retain(|port| uplinks.iter().any(|link| link.ifname == port.ifname));
        let mut ranges = ports.iter().flat_map(|port| &port.vlans);
        if ranges.any(|range| range.contains(vlan)) {
            return None;
        }
        let says = format!("no network card of bridge {name} carries VLAN {vlan}");
        Some(Problem::new(
            says,
            format!("`bridge vlan add dev {first} vid {vlan}`"),
        ))
    }
}

fn stp_problem(bridge: &Link) -> Option<Problem> {
    let name = &bridge.ifname;
    // Delays are in hundredths of a second. A new port listens for one delay, and learns for another.
    let blocked_s = bridge.setting("forward_delay") * 2 / 100;
    if bridge.setting("stp_state") != 1 || blocked_s <= 4 {
        return None;
    }
    Some(Problem::new(
        format!(
            "STP on bridge {name} blocks a new guest for {blocked_s} s, in which its DHCP may give up"
        ),
        format!("`ip link set {name} type bridge forward_delay 200`, or `stp_state 0`"),
    ))
}

fn has_line(path: &str, wanted: &str) -> bool {
    fs::read_to_string(path).is_ok_and(|text| text.lines().any(|line| line == wanted))
}

/// Returns a problem if the host's firewall drops the frames that cross the bridge. Docker passes the frames of all
/// bridges through the host's forward chain, and sets that chain's policy to drop. firewalld ends that chain with a
/// rule that rejects all packets.
fn filter_problem(bridge: &Link) -> Option<Problem> {
    let name = &bridge.ifname;
    if bridge.setting("nf_call_iptables") == 0
        && !has_line("/proc/sys/net/bridge/bridge-nf-call-iptables", "1")
    {
        return None;
    }

    let mut rules = run("nft", "nftables", &["--terse", "list", "ruleset"], "").unwrap_or_default();
    // The older tool would load its kernel modules if they were not in use.
    if has_line("/proc/thread-self/net/ip_tables_names", "filter") {
        rules += &run("iptables-legacy", "iptables", &["-S"], "").unwrap_or_default();
    }
    if !stops_forwarding(&rules) || forwards_frames_of(&rules, name) {
        return None;
    }
    Some(Problem::new(
        format!(
            "the host's firewall drops the frames that cross bridge {name}, as Docker and firewalld set it up"
        ),
        format!(
            "`iptables -I FORWARD -i {name} -o {name} -j ACCEPT`, or with firewalld `firewall-cmd --zone=trusted --change-interface={name}`"
        ),
    ))
}

/// Returns each rule of a listing of `nft` or `iptables -S`, with its table and its chain.
fn rules_by_chain(listing: &str) -> Vec<((&str, &str), &str)> {
    let mut rules = Vec::new();
    let mut table = "";
    let mut chain = "";
    for line in listing.lines().map(str::trim) {
        match line.split_once(' ') {
            Some(("table", _)) => table = line,
            Some(("chain", rest)) => chain = rest.trim_end_matches([' ', '{']),
            Some(("-A", rest)) => {
                let (chain, rule) = rest.split_once(' ').unwrap_or((rest, ""));
                rules.push((("iptables", chain), rule));
            }
            _ => rules.push(((table, chain), line)),
        }
    }
    rules
}

/// Returns true if a rule accepts the frames that cross a bridge. A rule for the host's own input does not.
fn forwards_frames_of(listing: &str, bridge: &str) -> bool {
    let rules = rules_by_chain(listing);
    let mut chains = vec![("iptables", "FORWARD")];
    chains.extend(
        rules
            .iter()
            .filter(|(_, rule)| rule.contains("hook forward"))
            .map(|(chain, _)| *chain),
    );

    // The list grows by each chain to which one of its chains jumps.
    let mut next = 0;
    while let Some((table, name)) = chains.get(next).copied() {
        next += 1;
        for (_, rule) in rules.iter().filter(|(chain, _)| *chain == (table, name)) {
            let words = Vec::from_iter(rule.split([' ', '"', ',']).filter(|word| !word.is_empty()));
            let jump = words
                .windows(2)
                .find(|pair| ["jump", "goto", "-j", "-g"].contains(&pair[0]));
            let target = jump.map(|pair| pair[1]);
            let accepts = words.contains(&"accept")
                || target.is_some_and(|target| target == "ACCEPT" || target.ends_with("trusted"));
            if accepts
                && words
                    .iter()
                    .any(|word| *word == bridge || word.eq_ignore_ascii_case("physdev"))
            {
                return true;
            }
            if let Some(target) = target
                && !chains.contains(&(table, target))
            {
                chains.push((table, target));
            }
        }
    }
    false
}

/// Returns true if a forward chain, as `nft` or `iptables -S` list it, stops each packet that no rule accepts.
fn stops_forwarding(rules: &str) -> bool {
    let mut is_in_forward_chain = false;
    for line in rules.lines().map(str::trim) {
        is_in_forward_chain |= line.contains("hook forward");
        is_in_forward_chain &= line != "}";
        let mut words = line.split_whitespace();
        let verdict = match words.next() {
            // The counter has two numbers, each after its unit.
            Some("counter") => words.nth(4),
            first => first,
        };
        let stops = line.contains("policy drop") || matches!(verdict, Some("reject" | "drop"));
        let of_iptables = [
            "-P FORWARD DROP",
            "-A FORWARD -j DROP",
            "-A FORWARD -j REJECT",
        ];
        if (is_in_forward_chain && stops) || of_iptables.iter().any(|rule| line.starts_with(rule)) {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chain_stops_forwarding_by_its_policy_or_by_a_rule_without_conditions() {
        let chain = |hook: &str, policy: &str, rule: &str| {
            let head = format!("type filter hook {hook} priority filter; policy {policy};");
            stops_forwarding(&format!(
                "chain c {{\n\t{head}\n\t{rule}\n}}\nchain other {{\n\tdrop\n}}"
            ))
        };
        assert!(chain("forward", "drop", ""));
        assert!(chain(
            "forward",
            "accept",
            "reject with icmpx admin-prohibited"
        ));
        assert!(chain("forward", "accept", "counter packets 0 bytes 0 drop"));
        assert!(!chain("forward", "accept", "ct state invalid drop"));
        assert!(!chain("input", "drop", "reject"));
        assert!(stops_forwarding(
            "-A FORWARD -j REJECT --reject-with icmp-host-prohibited"
        ));
        assert!(!stops_forwarding("-A FORWARD -i virbr0 -j REJECT"));
    }

    #[test]
    fn only_a_rule_that_accepts_forwarded_frames_is_an_exception() {
        let nft = |input: &str, below_forward: &str| {
            let listing = format!(
                "table ip filter {{\nchain in {{\ntype filter hook input priority 0;\n{input}\n}}\n\
                 chain fwd {{\ntype filter hook forward priority 0; policy drop;\ncounter jump user\n}}\n\
                 chain user {{\n{below_forward}\njump fwd\n}}\n}}"
            );
            forwards_frames_of(&listing, "br0")
        };
        assert!(!nft("iifname \"br0\" accept", ""));
        assert!(!nft("", "iifname \"br0\" goto filter_FWD_public"));
        assert!(!nft("", "iifname \"br01\" accept"));
        assert!(nft("", "iifname \"br0\" oifname \"br0\" accept"));
        assert!(nft(
            "",
            "iifname { \"br0\", \"br1\" } goto filter_FWD_trusted"
        ));

        let iptables =
            |rule: &str| forwards_frames_of(&format!("-A FORWARD -j DOCKER-USER\n{rule}"), "br0");
        assert!(!iptables("-A INPUT -i br0 -j ACCEPT"));
        assert!(iptables("-A DOCKER-USER -i br0 -j ACCEPT"));
        assert!(iptables(
            "-A FORWARD -m physdev --physdev-is-bridged -j ACCEPT"
        ));
    }
}
