//! Checks of the network: this host's own connection, and the paths to the other nodes.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use blixard_core::NodeId;

use super::Finding;
use blixard_transport::{PathKind, PortMapping, Survey, is_private};

/// Clock difference in milliseconds from which ages, logs and the lifetimes of tickets become confusing.
const CLOCK_MS_MAX: u64 = 1_000;
/// Clock difference in milliseconds from which other nodes refuse a document's writes.
const CLOCK_MS_REFUSED: u64 = 10 * 60_000;
/// Packet loss per mille from which a path is slow for images and may cause elections.
const LOST_PERMILLE_HIGH: u32 = 20;
/// Minimum packet size that QUIC, and with it iroh, requires of every path.
const MTU_BYTES_MIN: u16 = 1200;

/// Facts about a node's network.
#[derive(Debug, Clone)]
pub(crate) struct Net {
    pub(crate) survey: Survey,
    /// Largest packet size that works on each path in use.
    pub(crate) mtus: Vec<u16>,
    pub(crate) peers: Vec<Peer>,
}

/// Facts about the connection to another node.
#[derive(Debug, Clone)]
pub(crate) struct Peer {
    pub(crate) node: NodeId,
    pub(crate) votes: bool,
    pub(crate) path: PathKind,
    /// Reason why no better path is in use.
    pub(crate) reason: Option<String>,
    pub(crate) round_trip: Option<Duration>,
    pub(crate) lost_permille: Option<u32>,
    /// Reason why the node did not answer, if it did not.
    pub(crate) silent: Option<String>,
    /// True if the node answered at its TCP port, although not over UDP.
    pub(crate) answers_tcp: bool,
    /// Milliseconds that the node's clock is ahead, and the maximum error of that value.
    pub(crate) clock_ahead_ms: Option<(i64, u64)>,
}

impl Peer {
    fn is_direct(&self) -> bool {
        self.silent.is_none()
            && matches!(
                self.path,
                PathKind::Lan | PathKind::DirectV6 | PathKind::DirectV4
            )
    }

    /// Judges the connection. `has_majority` is true if the cluster accepts changes.
    pub(super) fn finding(&self, has_majority: bool) -> Finding {
        let node = self.node;
        if let Some(why) = &self.silent {
            let says = format!("node {node} does not answer: {why}");
            if self.answers_tcp {
                let advice = "allow UDP between the two hosts, in both directions";
                return Finding::failure("peer", format!("{says}; its TCP port answers"), advice);
            }
            // Without a majority, the cluster refuses both a failover and a removal.
            let if_lost = if has_majority {
                format!("`blixard vm recover --host {node}`, and then `blixard host remove {node}`")
            } else {
                "`blixard cluster recover --dry-run`".to_owned()
            };
            let advice = format!("check that the host runs; if it is lost for good, run {if_lost}");
            return if self.votes {
                Finding::failure("peer", says, advice)
            } else {
                Finding::warning("peer", says, advice)
            };
        }
        let path = self.path.word().replace('_', " ");
        let time = self.round_trip.map(|time| {
            let tenths = time.as_micros() / 100;
            format!(", {}.{} ms", tenths / 10, tenths % 10)
        });
        let mut says = format!("node {node}: {path}{}", time.unwrap_or_default());
        if let Some(lost) = self.lost_permille
            && lost >= LOST_PERMILLE_HIGH
        {
            says += &format!(", and {}% of the packets are lost", lost / 10);
            let advice = "check for a bad cable, a weak radio signal or a saturated link; `blixard transfer limit` slows \
                          image transfers down";
            return Finding::warning("peer", says, advice);
        }
        match &self.reason {
            Some(reason) => Finding::warning(
                "peer",
                format!("{says}, because {reason}"),
                "forward the UDP port of one of the two in its router, or give one a public address",
            ),
            None => Finding::ok("peer", says),
        }
    }
}

impl Net {
    /// Returns the findings that `blixard net check` prints.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        let mut found = vec![self.udp(), self.nat(), self.port_mapping(), self.ipv6()];
        found.extend(self.mtu());
        found.extend(self.relays());
        found
    }

    fn udp(&self) -> Finding {
        let direct = self.peers.iter().filter(|peer| peer.is_direct()).count();
        let of = format!(
            "other hosts reached directly: {direct} of {}",
            self.peers.len()
        );
        let only_tcp = self
            .peers
            .iter()
            .filter(|peer| peer.silent.is_some() && peer.answers_tcp)
            .count();
        let advice = "allow UDP to and from this host at the port of --bind: a firewall on the host, at the provider or in \
                      between drops it";
        match (direct, only_tcp, self.survey.udp_to_relays) {
            (1.., ..) => Finding::ok("udp", format!("UDP works in both directions: {of}")),
            (0, 1.., _) => Finding::failure(
                "udp",
                format!(
                    "UDP is blocked: {only_tcp} hosts answer at their TCP ports, and none over UDP"
                ),
                advice,
            ),
            (0, 0, Some(false)) => {
                let advice = "allow UDP from this host to port 7842 of the relay: relays with a certificate use it to \
                              report the public address of this host";
                Finding::warning(
                    "udp",
                    "no relay answers over UDP: it is blocked here, or at the relay",
                    advice,
                )
            }
            (0, 0, Some(true)) => Finding::ok("udp", format!("UDP to relays works; {of}")),
            (0, 0, None) if self.peers.is_empty() => Finding::ok(
                "udp",
                "UDP was not tested: there is no other host and no relay",
            ),
            (0, 0, None) => {
                Finding::warning("udp", format!("no host answers over UDP: {of}"), advice)
            }
        }
    }

    fn nat(&self) -> Finding {
        let Survey {
            seen,
            has_many_ports,
            own,
            ..
        } = &self.survey;
        let port = own.first().map_or(0, SocketAddr::port);
        match (seen.first(), has_many_ports) {
            (_, true) if self.has_open_port() => Finding::ok(
                "nat",
                "this host is behind a symmetric NAT; others reach it at the port that the router opened",
            ),
            (_, true) => Finding::warning(
                "nat",
                "this host is behind a symmetric NAT: only hosts with a public address are reached directly",
                format!(
                    "turn on UPnP or NAT-PMP in the router, or forward its UDP port {port} to this host"
                ),
            ),
            (Some(outside), false) => Finding::ok(
                "nat",
                format!(
                    "this host is behind a NAT that keeps its port, and is seen at {outside}: others reach it directly"
                ),
            ),
            (None, false) if !self.peers.iter().any(Peer::is_direct) => Finding::ok(
                "nat",
                "NAT was not tested: no other host is reached directly",
            ),
            (None, false) if own.iter().all(|address| is_private(address.ip())) => Finding::ok(
                "nat",
                "other hosts see this host at its own address, which is not public: there is no NAT between them",
            ),
            (None, false) => Finding::ok(
                "nat",
                "other hosts see this host at its own address: there is no NAT",
            ),
        }
    }

    /// Returns true if a router keeps a port open that is reachable from the internet.
    fn has_open_port(&self) -> bool {
        matches!(self.survey.mapping, PortMapping::Open { outside, .. } if !is_private((*outside.ip()).into()))
    }

    fn port_mapping(&self) -> Finding {
        let says = match self.survey.mapping {
            PortMapping::Off => "off: enable_port_mapping is off".to_owned(),
            PortMapping::Needless => "not needed: the host is behind no router".to_owned(),
            PortMapping::Refused => {
                "none: no router opens a port with PCP, NAT-PMP or UPnP".to_owned()
            }
            PortMapping::Open { outside, by } => {
                let note = if self.has_open_port() {
                    ""
                } else {
                    ", and is behind another NAT itself"
                };
                format!("the router has opened {outside} for this host, by {by}{note}")
            }
        };
        Finding::ok("port mapping", says)
    }

    fn ipv6(&self) -> Finding {
        match self
            .survey
            .own
            .iter()
            .find(|address| is_public_ipv6(address.ip()))
        {
            Some(address) => Finding::ok(
                "ipv6",
                format!("this host has a public IPv6 address: {}", address.ip()),
            ),
            None => Finding::ok(
                "ipv6",
                "this host has no public IPv6 address; with one, peers could reach it without NAT",
            ),
        }
    }

    fn mtu(&self) -> Option<Finding> {
        let least = *self.mtus.iter().min()?;
        let says = format!("packets of {least} bytes pass on every path");
        Some(match least {
            0..=MTU_BYTES_MIN => Finding::warning(
                "mtu",
                format!("{says}, but some paths drop larger ones, which makes transfers slower"),
                "a tunnel in between is the usual reason: raise its MTU to 1400 or more if you can",
            ),
            _ => Finding::ok("mtu", says),
        })
    }

    fn relays(&self) -> Vec<Finding> {
        let finding = |relay: &blixard_transport::RelaySeen| match (
            &relay.failure,
            relay.round_trip,
        ) {
            (Some(why), _) => Finding::warning(
                "relay",
                format!("relay {} is unreachable: {why}", relay.url),
                "check its URL, and that TCP reaches it; nodes that need this relay cannot reach this node",
            ),
            (None, Some(time)) => Finding::ok(
                "relay",
                format!("relay {} is {} ms away", relay.url, time.as_millis()),
            ),
            (None, None) => Finding::ok("relay", format!("relay {} is connected", relay.url)),
        };
        self.survey.relays.iter().map(finding).collect()
    }

    /// Compares this host's clock with those of the other nodes.
    pub(super) fn clocks(&self) -> Option<Finding> {
        // A difference within the measurement error counts as none.
        let known = self.peers.iter().filter_map(|peer| {
            let (ahead, unsure) = peer.clock_ahead_ms?;
            Some((
                if ahead.unsigned_abs() <= unsure {
                    0
                } else {
                    ahead
                },
                peer.node,
            ))
        });
        let known: Vec<(i64, NodeId)> = known.collect();
        // The median includes this clock, because it may be the right one. Of two middle values, the one closer to this
        // clock counts.
        let mut all: Vec<i64> = known.iter().map(|(ahead, _)| *ahead).chain([0]).collect();
        all.sort_unstable();
        let middle = all[(all.len() - 1) / 2..=all.len() / 2]
            .iter()
            .copied()
            .min_by_key(|ahead| ahead.unsigned_abs())?;
        let (farthest, node) = *known.iter().max_by_key(|(ahead, _)| ahead.unsigned_abs())?;
        if farthest.unsigned_abs() < CLOCK_MS_MAX {
            return Some(Finding::ok(
                "clock",
                format!(
                    "the clocks of the other hosts agree with this one ({} checked)",
                    known.len()
                ),
            ));
        }

        let (ms, says) = if middle.unsigned_abs() >= CLOCK_MS_MAX {
            // Most clocks agree with each other, but not with this one.
            (
                middle,
                format!(
                    "this host's clock is {} most others",
                    offset_text(middle.saturating_neg())
                ),
            )
        } else {
            (
                farthest,
                format!(
                    "the clock of node {node} is {} this one",
                    offset_text(farthest)
                ),
            )
        };
        let advice = "set the clocks of both hosts with NTP: `timedatectl set-ntp true`";
        Some(match ms.unsigned_abs() {
            0..CLOCK_MS_REFUSED => Finding::warning("clock", says, advice),
            _ => Finding::failure(
                "clock",
                format!("{says}: other hosts refuse documents and tickets because of it"),
                advice,
            ),
        })
    }
}

/// Describes how far one clock is from another, such as "7 s ahead of".
fn offset_text(ahead_ms: i64) -> String {
    let direction = if ahead_ms > 0 { "ahead of" } else { "behind" };
    format!("{} s {direction}", ahead_ms.unsigned_abs() / 1000)
}

/// Returns true for an IPv6 address that the internet routes. The transport treats the ranges for documentation like
/// public ones, because test networks use them so.
fn is_public_ipv6(ip: IpAddr) -> bool {
    let IpAddr::V6(v6) = ip.to_canonical() else {
        return false;
    };
    let is_for_documentation =
        matches!(v6.segments(), [0x2001, 0xdb8, ..] | [0x3fff, 0..0x1000, ..]);
    !is_private(ip) && !is_for_documentation
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::Severity::{self, Failure, Ok as Fine, Warning};
    use super::*;

    fn peer(node: u64) -> Peer {
        Peer {
            node: NodeId(node),
            votes: true,
            path: PathKind::Lan,
            reason: None,
            round_trip: Some(Duration::from_micros(340)),
            lost_permille: Some(0),
            silent: None,
            answers_tcp: false,
            clock_ahead_ms: Some((3, 1)),
        }
    }

    fn silent(node: u64, answers_tcp: bool) -> Peer {
        let why = "it has not answered at 198.18.0.2:7001".to_owned();
        Peer {
            path: PathKind::None,
            silent: Some(why),
            answers_tcp,
            clock_ahead_ms: None,
            ..peer(node)
        }
    }

    fn net(peers: Vec<Peer>) -> Net {
        Net {
            survey: Survey::default(),
            mtus: vec![1452],
            peers,
        }
    }

    fn finding(net: &Net, about: &str) -> (Severity, String) {
        let found = net
            .findings()
            .into_iter()
            .find(|finding| finding.about == about)
            .unwrap();
        assert_eq!(found.advice.is_none(), found.severity == Fine, "{found:?}");
        (found.severity, found.says)
    }

    #[test]
    fn blocked_udp_is_distinguished_from_nodes_that_are_down() {
        assert_eq!(finding(&net(vec![peer(2), silent(3, true)]), "udp").0, Fine);
        let (severity, says) = finding(&net(vec![silent(2, true), silent(3, false)]), "udp");
        assert!(
            severity == Failure && says.contains("UDP is blocked"),
            "{says}"
        );
        assert_eq!(finding(&net(vec![silent(2, false)]), "udp").0, Warning);
        assert_eq!(finding(&net(vec![]), "udp").0, Fine);
        let to_relays = |reached| Net {
            survey: Survey {
                udp_to_relays: Some(reached),
                ..Survey::default()
            },
            ..net(vec![Peer {
                path: PathKind::Relay,
                ..peer(2)
            }])
        };
        assert_eq!(
            (
                finding(&to_relays(true), "udp").0,
                finding(&to_relays(false), "udp").0
            ),
            (Fine, Warning)
        );
        let advice = to_relays(false).udp().advice.unwrap();
        assert!(
            advice.contains("allow UDP from this host")
                && advice.contains("port 7842 of the relay"),
            "{advice}"
        );
    }

    #[test]
    fn the_finding_of_a_peer_has_its_path_and_the_reason_for_it() {
        assert_eq!(peer(2).finding(true).says, "node 2: lan, 0.3 ms");
        let relayed = Peer {
            path: PathKind::Relay,
            reason: Some("no direct address of it is known".into()),
            ..peer(2)
        };
        let found = relayed.finding(true);
        assert_eq!(
            (found.severity, found.says.as_str()),
            (
                Warning,
                "node 2: relay, 0.3 ms, because no direct address of it is known"
            )
        );
        let lossy = Peer {
            lost_permille: Some(50),
            ..peer(2)
        }
        .finding(true);
        assert!(
            lossy.severity == Warning && lossy.says.contains("5% of the packets"),
            "{lossy:?}"
        );
        assert_eq!(silent(2, false).finding(true).severity, Failure);
        assert_eq!(
            Peer {
                votes: false,
                ..silent(2, false)
            }
            .finding(true)
            .severity,
            Warning
        );
    }

    #[test]
    fn only_a_cluster_with_a_majority_is_told_to_remove_a_host() {
        let advice = |has_majority| silent(2, false).finding(has_majority).advice.unwrap();
        assert!(advice(true).ends_with("`blixard host remove 2`"));
        assert!(advice(false).ends_with("`blixard cluster recover --dry-run`"));
    }

    #[test]
    fn the_node_with_the_wrong_clock_is_named() {
        let with = |offsets: &[(i64, u64)]| {
            let peers = (2..).zip(offsets).map(|(node, ahead)| Peer {
                clock_ahead_ms: Some(*ahead),
                ..peer(node)
            });
            net(peers.collect())
                .clocks()
                .map(|finding| (finding.severity, finding.says))
        };
        assert_eq!(with(&[]), None);
        assert_eq!(with(&[(2, 1), (-900, 1)]).unwrap().0, Fine);
        assert_eq!(
            with(&[(4_000, 5_000)]).unwrap().0,
            Fine,
            "within the measurement error"
        );
        let says = |offsets| with(offsets).unwrap();
        assert_eq!(
            says(&[(5_000, 1), (5_100, 1)]),
            (
                Warning,
                "this host's clock is 5 s behind most others".into()
            )
        );
        assert_eq!(
            says(&[(0, 1), (-7_000, 1), (3, 1)]),
            (Warning, "the clock of node 3 is 7 s behind this one".into())
        );
        assert_eq!(says(&[(3_600_000, 1)]).0, Failure);
        assert!(
            says(&[(0, 1), (7_000, 1)])
                .1
                .starts_with("the clock of node 3 is 7 s ahead"),
            "two of three agree"
        );
    }

    fn with_own(address: &str, peers: Vec<Peer>) -> Net {
        let own = vec![SocketAddr::new(address.parse().unwrap(), 7001)];
        Net {
            survey: Survey {
                own,
                ..Survey::default()
            },
            ..net(peers)
        }
    }

    #[test]
    fn only_routed_ipv6_addresses_are_called_public() {
        let is_called_public = |address| {
            finding(&with_own(address, vec![]), "ipv6")
                .1
                .contains("has a public")
        };
        for address in [
            "fec0::1",
            "fd00::1",
            "2001:db8::1",
            "3fff:fff::1",
            "::ffff:1.2.3.4",
            "1.2.3.4",
        ] {
            assert!(!is_called_public(address), "{address}");
        }
        assert!(is_called_public("2a00::1") && is_called_public("2001:db9::1"));
    }

    #[test]
    fn the_absence_of_a_nat_is_claimed_only_as_far_as_it_was_seen() {
        let says = |address, peers| finding(&with_own(address, peers), "nat").1;
        assert!(says("10.0.2.15", vec![]).contains("not tested"));
        assert!(says("10.0.2.15", vec![silent(2, false)]).contains("not tested"));
        assert!(says("10.0.2.15", vec![peer(2)]).contains("not public"));
        assert!(says("198.18.0.1", vec![peer(2)]).ends_with("there is no NAT"));
    }

    #[test]
    fn a_nat_that_shows_many_ports_is_a_warning() {
        let own = vec!["192.168.0.2:7001".parse().unwrap()];
        let seen = vec!["198.18.0.4:7001".parse().unwrap()];
        let behind = |has_many_ports| Net {
            survey: Survey {
                own: own.clone(),
                seen: seen.clone(),
                has_many_ports,
                ..Survey::default()
            },
            ..net(vec![peer(2)])
        };
        assert_eq!(finding(&behind(false), "nat").0, Fine);
        assert_eq!(finding(&behind(true), "nat").0, Warning);
        let with_port = |outside: &str| {
            let mut net = behind(true);
            net.survey.mapping = PortMapping::Open {
                outside: outside.parse().unwrap(),
                by: "NAT-PMP",
            };
            (finding(&net, "nat").0, finding(&net, "port mapping").1)
        };
        let (severity, says) = with_port("198.18.0.4:40123");
        assert_eq!(
            (severity, says.as_str()),
            (
                Fine,
                "the router has opened 198.18.0.4:40123 for this host, by NAT-PMP"
            )
        );
        let (severity, says) = with_port("100.64.0.4:40123");
        assert!(
            severity == Warning && says.ends_with("is behind another NAT itself"),
            "{says}"
        );
        assert_eq!(
            finding(
                &Net {
                    mtus: vec![1452, 1200],
                    ..behind(false)
                },
                "mtu"
            )
            .0,
            Warning
        );
    }
}
