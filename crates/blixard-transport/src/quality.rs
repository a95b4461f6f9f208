//! Quality of the path to each member, now and in the last one to two minutes. `blixard-node` measures it every few
//! seconds, and requests measure it as well. So the start of the current kind of path and the recent loss are always
//! known.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use blixard_core::{EndpointId, UnixMs};
use iroh::endpoint::{PathId, PathStats};

use super::connections::DialFailure;
use super::is_private;
use super::path::PathKind;
use super::{Connection, Transport};
use blixard_runtime::clock;

/// Length of one measuring period. The recent quality covers the current period and the one before.
const RECENT: Duration = Duration::from_secs(60);
/// Minimum number of sent packets for a loss rate that means something.
const LOSS_PACKETS_MIN: u64 = 20;
/// Maximum number of addresses in one explanation.
const NAMED_MAX: usize = 3;

/// Packets and bytes that a path has carried.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct PathTotals {
    sent_packets: u64,
    lost_packets: u64,
    sent_bytes: u64,
    received_bytes: u64,
}

impl PathTotals {
    /// Leaves out the probes for the largest packet size: they are expected to be lost.
    fn of(stats: &PathStats) -> Self {
        Self {
            sent_packets: stats.sent_packets.saturating_sub(stats.sent_plpmtud_probes),
            lost_packets: stats.lost_packets.saturating_sub(stats.lost_plpmtud_probes),
            sent_bytes: stats.udp_tx.bytes,
            received_bytes: stats.udp_rx.bytes,
        }
    }

    fn with(self, other: Self, add: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            sent_packets: add(self.sent_packets, other.sent_packets),
            lost_packets: add(self.lost_packets, other.lost_packets),
            sent_bytes: add(self.sent_bytes, other.sent_bytes),
            received_bytes: add(self.received_bytes, other.received_bytes),
        }
    }
}

/// Quality of a path in the last one to two minutes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Recent {
    /// Lost packets per thousand sent. `None` when too few were sent.
    pub lost_permille: Option<u32>,
    /// Bytes sent per second.
    pub sent_bytes_per_s: u64,
    /// Bytes received per second.
    pub received_bytes_per_s: u64,
}

/// Values that are kept between two measurements.
#[derive(Debug, Default)]
pub(super) struct PathHistory {
    peers: HashMap<EndpointId, PeerPath>,
    /// Totals of each open path at the last measurement, by connection and path.
    carried: BTreeMap<(usize, PathId), PathTotals>,
    /// Number of changes to each kind of path.
    changes: BTreeMap<PathKind, u64>,
}

#[derive(Debug)]
struct PeerPath {
    path: PathKind,
    /// Time since which the path is of this kind.
    since: UnixMs,
    /// Start of the current measuring period.
    begun: Instant,
    /// Totals of the current period.
    now: PathTotals,
    /// Totals of the previous period. `None` during the first period.
    before: Option<PathTotals>,
}

impl PathHistory {
    /// Returns what the selected paths to each peer have carried since the last measurement.
    pub(super) fn totals_since<'a>(
        &mut self,
        open: impl IntoIterator<Item = &'a Connection>,
    ) -> HashMap<EndpointId, PathTotals> {
        let mut all = BTreeMap::new();
        let mut new_totals = HashMap::<EndpointId, PathTotals>::new();
        for connection in open {
            for path in connection.paths().iter() {
                let key = (connection.stable_id(), path.id());
                let now = PathTotals::of(&path.stats());
                if path.is_selected() {
                    let new = now.with(
                        self.carried.get(&key).copied().unwrap_or_default(),
                        u64::saturating_sub,
                    );
                    let sum = new_totals
                        .entry(EndpointId(*connection.remote_id().as_bytes()))
                        .or_default();
                    *sum = sum.with(new, u64::saturating_add);
                }
                all.insert(key, now);
            }
        }
        self.carried = all;
        new_totals
    }

    /// Records a measurement of a peer. Returns the time since which its path is of this kind, and the recent
    /// quality.
    pub(super) fn record(
        &mut self,
        peer: EndpointId,
        path: PathKind,
        new: PathTotals,
        at: Instant,
    ) -> (UnixMs, Recent) {
        let first = || PeerPath {
            path,
            since: clock::now(),
            begun: at,
            now: PathTotals::default(),
            before: None,
        };
        let known = self.peers.entry(peer).or_insert_with(first);
        if known.path != path {
            *self.changes.entry(path).or_default() += 1;
            // The loss of the old path says nothing about the new one.
            *known = first();
        }

        if at.duration_since(known.begun) >= RECENT {
            known.before = Some(std::mem::take(&mut known.now));
            known.begun = at;
        }
        known.now = known.now.with(new, u64::saturating_add);

        let sum = known
            .now
            .with(known.before.unwrap_or_default(), u64::saturating_add);
        let mut time = at.duration_since(known.begun);
        if known.before.is_some() {
            time += RECENT;
        }
        let seconds = time.as_secs().max(1);
        let lost_permille = if sum.sent_packets >= LOSS_PACKETS_MIN {
            Some((sum.lost_packets.saturating_mul(1000) / sum.sent_packets).min(1000) as u32)
        } else {
            None
        };
        let recent = Recent {
            lost_permille,
            sent_bytes_per_s: sum.sent_bytes / seconds,
            received_bytes_per_s: sum.received_bytes / seconds,
        };
        (known.since, recent)
    }

    /// Number of changes to each kind of path.
    pub(super) fn changes(&self) -> BTreeMap<PathKind, u64> {
        self.changes.clone()
    }

    /// Drops peers that are no longer members.
    pub(super) fn keep(&mut self, members: &HashSet<EndpointId>) {
        self.peers.retain(|peer, _| members.contains(peer));
    }
}

/// Facts that explain why there is no better path to a peer.
#[derive(Debug, Default)]
struct PathFacts {
    addresses: Vec<SocketAddr>,
    has_relay: bool,
    /// True when the NAT of this host uses a different port for each peer, and its router keeps no port open.
    has_many_ports: bool,
    /// Result of the last failed dial.
    last_failure: Option<DialFailure>,
}

/// Lists the first few addresses of a peer, and counts the others.
fn addresses_text(known: &PathFacts) -> String {
    let named: Vec<String> = known
        .addresses
        .iter()
        .take(NAMED_MAX)
        .map(ToString::to_string)
        .collect();
    let named = named.join(", ");
    match known.addresses.len().saturating_sub(NAMED_MAX) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

/// Explains in one sentence why the path is not better. Returns `None` for a direct path.
fn why_no_better(path: PathKind, known: &PathFacts) -> Option<String> {
    let reason = match (path, &known.last_failure) {
        (PathKind::Lan | PathKind::DirectV6 | PathKind::DirectV4, _) => return None,
        (PathKind::PeerRelay | PathKind::Relay, _) if known.addresses.is_empty() => {
            "no direct address of it is known".to_owned()
        }
        (PathKind::PeerRelay | PathKind::Relay, _) if known.has_many_ports => {
            "this node's NAT uses a different port for each peer, so peers cannot reach it directly"
                .to_owned()
        }
        (PathKind::PeerRelay | PathKind::Relay, _)
            if known
                .addresses
                .iter()
                .all(|address| is_private(address.ip())) =>
        {
            format!(
                "only its private addresses are known ({}): its NAT uses a different port for each peer, or no peer outside its network has connected to it",
                addresses_text(known)
            )
        }
        (PathKind::PeerRelay | PathKind::Relay, _) => {
            format!("it has not answered at {}", addresses_text(known))
        }
        (PathKind::None, Some(DialFailure::Refused(reason))) => {
            format!("it refuses this node: {reason}")
        }
        (PathKind::None, _) if known.addresses.is_empty() && !known.has_relay => {
            "no address of it is known".to_owned()
        }
        (PathKind::None, Some(DialFailure::Unanswered(reason))) if known.addresses.is_empty() => {
            format!("it has not answered through its relay: {reason}")
        }
        (PathKind::None, Some(DialFailure::Unanswered(reason))) => {
            format!("it has not answered at {}: {reason}", addresses_text(known))
        }
        (PathKind::None, None) => "no connection is open".to_owned(),
    };
    Some(reason)
}

impl Transport {
    /// Explains in one sentence why there is no better path to a peer. Returns `None` for a direct path.
    pub fn why_no_better(&self, peer: EndpointId, path: PathKind) -> Option<String> {
        let id = iroh::EndpointId::from_bytes(&peer.0).ok();
        let info = id
            .and_then(|id| self.inner.address_book.get_endpoint_info(id))
            .map(|info| info.into_endpoint_addr());
        let known = PathFacts {
            addresses: info
                .iter()
                .flat_map(|info| info.ip_addrs().copied())
                .collect(),
            has_relay: info.is_some_and(|info| info.relay_urls().next().is_some()),
            has_many_ports: self.has_many_ports() && self.inner.mapping.outside().is_none(),
            last_failure: self.inner.connections.last_failure(peer),
        };
        why_no_better(path, &known)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const PEER: EndpointId = EndpointId([7; 32]);

    fn carried(sent_packets: u64, lost_packets: u64) -> PathTotals {
        PathTotals {
            sent_packets,
            lost_packets,
            sent_bytes: sent_packets * 1200,
            received_bytes: 0,
        }
    }

    #[test]
    fn loss_covers_only_recent_packets_of_the_current_path() {
        let mut history = PathHistory::default();
        let start = Instant::now();
        let after = |seconds: u64| start + Duration::from_secs(seconds);
        let (since, first) = history.record(PEER, PathKind::Relay, carried(10, 5), after(0));
        assert_eq!(
            first.lost_permille, None,
            "ten packets are too few for a loss rate"
        );
        let (still, second) = history.record(PEER, PathKind::Relay, carried(90, 5), after(10));
        assert_eq!(
            (still, second.lost_permille, second.sent_bytes_per_s),
            (since, Some(100), 12_000)
        );
        let third = history
            .record(PEER, PathKind::Relay, carried(100, 0), after(70))
            .1;
        assert_eq!(
            third.lost_permille,
            Some(50),
            "the previous period does not count"
        );
        let fourth = history
            .record(PEER, PathKind::Relay, carried(100, 0), after(131))
            .1;
        assert_eq!(
            fourth.lost_permille,
            Some(0),
            "an older period still counts"
        );
        let other = history
            .record(PEER, PathKind::DirectV4, carried(20, 0), after(140))
            .1;
        assert_eq!(other.lost_permille, Some(0));
        assert_eq!(history.changes(), [(PathKind::DirectV4, 1)].into());
        history.keep(&HashSet::new());
        assert!(history.peers.is_empty());
    }

    #[test]
    fn the_reason_for_an_indirect_path_is_explained() {
        let at = |addresses: &[&str]| {
            addresses
                .iter()
                .map(|text| text.parse().unwrap())
                .collect::<Vec<_>>()
        };
        let public = PathFacts {
            addresses: at(&["198.18.0.4:7001"]),
            has_relay: true,
            ..PathFacts::default()
        };
        let why = |path, known: &PathFacts| why_no_better(path, known).unwrap();
        assert_eq!(why_no_better(PathKind::DirectV4, &public), None);
        assert_eq!(
            why(PathKind::Relay, &public),
            "it has not answered at 198.18.0.4:7001"
        );
        assert_eq!(why(PathKind::None, &public), "no connection is open");
        let own = PathFacts {
            has_many_ports: true,
            ..public
        };
        assert!(
            why(PathKind::Relay, &own)
                .contains("this node's NAT uses a different port for each peer")
        );
        let inside = PathFacts {
            addresses: at(&["192.168.0.2:7001", "[fd00::2]:7001"]),
            ..PathFacts::default()
        };
        assert!(
            why(PathKind::Relay, &inside).contains("(192.168.0.2:7001, [fd00::2]:7001): its NAT")
        );
        let unknown = PathFacts {
            has_relay: true,
            ..PathFacts::default()
        };
        assert_eq!(
            why(PathKind::Relay, &unknown),
            "no direct address of it is known"
        );
        assert_eq!(
            why(PathKind::None, &PathFacts::default()),
            "no address of it is known"
        );
        let called = |last_failure| PathFacts {
            addresses: at(&["198.18.0.4:7001"]),
            last_failure: Some(last_failure),
            ..PathFacts::default()
        };
        let silent = called(DialFailure::Unanswered("no answer within 4 s".into()));
        assert_eq!(
            why(PathKind::None, &silent),
            "it has not answered at 198.18.0.4:7001: no answer within 4 s"
        );
        let refused = called(DialFailure::Refused(
            "this key is not a member of the cluster".into(),
        ));
        assert!(why(PathKind::None, &refused).starts_with("it refuses this node: this key"));
    }
}
