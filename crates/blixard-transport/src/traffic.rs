//! Traffic of the endpoint, for `/metrics`: open connections, bytes by kind of path, refused connections and round
//! trips.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use blixard_core::{EndpointId, UnixMs};
use iroh::endpoint::{Connection, WeakConnectionHandle};
use parking_lot::Mutex;

use super::path::{HostRoutes, PathKind};
use super::quality::{PathHistory, Recent};
use super::{Protocol, Transport};

/// Time for which the last opened connection to a peer is remembered, even when it has ended.
const OPENED_KEPT: Duration = Duration::from_secs(5);

/// Traffic of the endpoint at one moment.
#[derive(Debug, Default)]
pub struct Traffic {
    /// Open connections, from and to this endpoint.
    pub connections: BTreeMap<(Protocol, PathKind), u64>,
    /// Bytes sent since the process started, by `ipv4`, `ipv6` and `relay`.
    pub sent_bytes: BTreeMap<&'static str, u64>,
    /// Bytes received since the process started, by `ipv4`, `ipv6` and `relay`.
    pub received_bytes: BTreeMap<&'static str, u64>,
    /// Connections refused at the handshake since the process started.
    pub refused: u64,
    /// Number of changes of members' paths to each kind.
    pub path_changes: BTreeMap<PathKind, u64>,
    /// Traffic with each member, and with each other peer that has an open connection.
    pub peers: BTreeMap<EndpointId, PeerTraffic>,
}

/// Traffic of the open connections with one peer.
#[derive(Debug, Clone, Copy)]
pub struct PeerTraffic {
    /// Best path of these connections.
    pub path: PathKind,
    /// Time since which a member's path is of this kind, accurate to a few seconds.
    pub since: Option<UnixMs>,
    /// Recent quality of a member's path.
    pub recent: Recent,
    /// Shortest round trip.
    pub round_trip: Option<Duration>,
    /// Bytes sent on these connections.
    pub sent_bytes: u64,
    /// Bytes received on these connections.
    pub received_bytes: u64,
}

/// Tracks the open connections, both dialled and accepted. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct ConnectionMonitor {
    peers: Arc<Mutex<Peers>>,
    refused: Arc<AtomicU64>,
    history: Arc<Mutex<PathHistory>>,
}

#[derive(Debug, Default)]
struct Peers {
    /// Time of the last opened connection with each peer, and its connections. Some of them may have ended.
    by_key: HashMap<EndpointId, (Instant, Vec<(Protocol, WeakConnectionHandle)>)>,
    /// Size of `by_key` after its last cleanup. The next cleanup runs when the size has doubled.
    kept: usize,
}

fn if_open(handle: &WeakConnectionHandle) -> Option<Connection> {
    handle
        .upgrade()
        .filter(|connection| connection.close_reason().is_none())
}

impl ConnectionMonitor {
    fn peers(&self) -> parking_lot::MutexGuard<'_, Peers> {
        self.peers.lock()
    }

    /// Records a connection after its handshake. Whenever the number of recorded peers has doubled, forgets the peers
    /// that have no open or recent connection.
    pub(super) fn opened(&self, connection: &Connection) {
        let Some(protocol) = Protocol::of_alpn(connection.alpn()) else {
            return;
        };
        let mut peers = self.peers();
        let now = Instant::now();
        let Peers { by_key, kept } = &mut *peers;
        let (last, open) = by_key
            .entry(EndpointId(*connection.remote_id().as_bytes()))
            .or_insert((now, Vec::new()));
        *last = now;
        open.retain(|(_, handle)| if_open(handle).is_some());
        open.push((protocol, connection.weak_handle()));

        if by_key.len() > *kept * 2 {
            by_key.retain(|_, (last, open)| {
                last.elapsed() < OPENED_KEPT
                    || open.iter().any(|(_, handle)| if_open(handle).is_some())
            });
            *kept = by_key.len();
        }
    }

    /// Returns true when a connection with a peer is open, or was opened since `begin`. `begin` must be at most
    /// [`OPENED_KEPT`] ago.
    pub(super) fn answered(&self, peer: EndpointId, begin: Instant) -> bool {
        let opened = self.peers().by_key.get(&peer).map(|(last, _)| *last);
        opened.is_some_and(|last| last >= begin) || !self.with(peer).is_empty()
    }

    /// Open connections with a peer.
    pub(super) fn with(&self, peer: EndpointId) -> Vec<Connection> {
        self.peers()
            .by_key
            .get(&peer)
            .iter()
            .flat_map(|(_, open)| open)
            .filter_map(|(_, handle)| if_open(handle))
            .collect()
    }

    /// All open connections.
    pub(super) fn all(&self) -> Vec<(Protocol, Connection)> {
        let mut all = Vec::new();
        // Also drop the handles of ended connections, because such a handle still holds memory.
        for (_, open) in self.peers().by_key.values_mut() {
            open.retain(|(protocol, handle)| {
                let Some(connection) = if_open(handle) else {
                    return false;
                };
                all.push((*protocol, connection));
                true
            });
        }
        all
    }

    /// Closes the connections with a peer if none of them has the path that iroh (1.7) has selected for that peer.
    /// iroh sends each new dial only along the selected path, which may lead to an old address of the peer. iroh keeps
    /// that selection as long as any connection to the peer is open.
    pub(super) fn close_if_misrouted(&self, peer: EndpointId) {
        let open = self.with(peer);
        if !open
            .iter()
            .any(|connection| connection.paths().iter().any(|path| path.is_selected()))
        {
            for connection in &open {
                connection.close(0u32.into(), b"the path to the peer is lost");
            }
        }
    }

    /// Counts a refused connection.
    pub(super) fn refused(&self) {
        self.refused.fetch_add(1, Ordering::Relaxed);
    }
}

impl Transport {
    /// Returns the shortest round trip to each connected peer.
    pub fn round_trips(&self) -> BTreeMap<EndpointId, Duration> {
        let mut shortest = BTreeMap::new();
        for (_, connection) in self.inner.monitor.all() {
            let Some(time) = connection
                .paths()
                .iter()
                .find(|path| path.is_selected())
                .map(|path| path.rtt())
            else {
                continue;
            };
            let known = shortest
                .entry(EndpointId(*connection.remote_id().as_bytes()))
                .or_insert(time);
            *known = time.min(*known);
        }
        shortest
    }

    /// Returns the current traffic of the endpoint.
    pub fn traffic(&self) -> Traffic {
        let socket = &self.inner.endpoint.metrics().socket;
        let monitor = &self.inner.monitor;
        let mut traffic = Traffic {
            sent_bytes: BTreeMap::from([
                ("ipv4", socket.send_ipv4.get()),
                ("ipv6", socket.send_ipv6.get()),
                ("relay", socket.send_relay.get()),
            ]),
            received_bytes: BTreeMap::from([
                ("ipv4", socket.recv_data_ipv4.get()),
                ("ipv6", socket.recv_data_ipv6.get()),
                ("relay", socket.recv_data_relay.get()),
            ]),
            refused: monitor.refused.load(Ordering::Relaxed),
            ..Traffic::default()
        };

        let open = monitor.all();
        let members = self.inner.access.members();
        let nothing = PeerTraffic {
            path: PathKind::None,
            since: None,
            recent: Recent::default(),
            round_trip: None,
            sent_bytes: 0,
            received_bytes: 0,
        };
        traffic.peers.extend(
            members
                .iter()
                .filter(|member| **member != self.id())
                .map(|member| (*member, nothing)),
        );

        let host_routes = HostRoutes::read();
        for (protocol, connection) in &open {
            let paths = connection.paths();
            let selected = paths.iter().find(|path| path.is_selected());
            let kind = match &selected {
                Some(path) => PathKind::to(path.remote_addr(), &host_routes),
                None => PathKind::None,
            };
            *traffic.connections.entry((*protocol, kind)).or_default() += 1;

            let peer = EndpointId(*connection.remote_id().as_bytes());
            let peer_traffic = traffic.peers.entry(peer).or_insert(nothing);
            let carried = connection.stats();
            let round_trip = selected.map(|path| path.rtt());
            // `PathKind` sorts the best kind first.
            peer_traffic.path = peer_traffic.path.min(kind);
            peer_traffic.round_trip = peer_traffic.round_trip.into_iter().chain(round_trip).min();
            peer_traffic.sent_bytes = peer_traffic.sent_bytes.saturating_add(carried.udp_tx.bytes);
            peer_traffic.received_bytes = peer_traffic
                .received_bytes
                .saturating_add(carried.udp_rx.bytes);
        }

        let mut history = monitor.history.lock();
        let new_totals = history.totals_since(open.iter().map(|(_, connection)| connection));
        let now = Instant::now();
        history.keep(&members);
        for (peer, peer_traffic) in traffic
            .peers
            .iter_mut()
            .filter(|(peer, _)| members.contains(peer))
        {
            let (since, recent) = history.record(
                *peer,
                peer_traffic.path,
                new_totals.get(peer).copied().unwrap_or_default(),
                now,
            );
            peer_traffic.since = Some(since);
            peer_traffic.recent = recent;
        }
        traffic.path_changes = history.changes();
        traffic
    }
}
