//! Shared connections to peers: one per peer and protocol, however many callers ask for it, with backoff after a
//! failure. Unused connections end, because their keep-alive packets cost processor time.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use blixard_core::EndpointId;
use iroh::address_lookup::MemoryLookup;
use iroh::endpoint::Connection;
use iroh::{Endpoint, EndpointAddr};
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use super::Protocol;
use super::dial::{ConnectError, dial, interrupted, refusal};
use super::relay::Relays;
use blixard_runtime::{backoff, tasks};

/// Wait after the first failed dial. It doubles with each further failure.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// Longest wait between two dials, and so the longest delay until this side finds a peer that is back.
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// Uptime that is assumed for a restarted peer whose release does not state its uptime.
const ASSUMED_UPTIME: Duration = Duration::from_secs(1);

/// Interval of the checks for unused connections. A connection ends when it was unused from one check to the next.
const UNUSED_EVERY: Duration = Duration::from_secs(60);

/// Reason for closing a connection to an earlier process of a peer.
const RESTARTED: &[u8] = b"the peer was restarted";

/// Result of the last failed dial of a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum DialFailure {
    /// The peer refused the connection, for this reason.
    Refused(String),
    /// The peer did not answer.
    Unanswered(String),
}

impl DialFailure {
    fn of(error: &ConnectError) -> Self {
        match error {
            ConnectError::Refused { reason, .. } => Self::Refused(reason.clone()),
            ConnectError::Unreachable { reason, .. } => Self::Unanswered(reason.clone()),
            other => Self::Unanswered(other.to_string()),
        }
    }
}

#[derive(Debug, Default)]
struct Slot {
    connection: Option<Connection>,
    /// End of the connection's handshake.
    dialled_at: Option<Instant>,
    /// Number of callers that got a connection.
    uses: u64,
    /// Task that ends the connection when it is unused.
    expiry: Option<AbortOnDropHandle<()>>,
    failures: u32,
    not_before: Option<Instant>,
    last_failure: Option<DialFailure>,
}

impl Slot {
    /// Closes the connection if it was dialled before the start of the peer's live process.
    fn close_if_older(&mut self, started_at: Instant) {
        let is_older = self.dialled_at.is_some_and(|at| at < started_at);
        if let Some(connection) = self.connection.take_if(|_| is_older) {
            connection.close(0u32.into(), RESTARTED);
        }
    }
}

/// Each peer and protocol has its own lock.
type SharedSlot = Arc<tokio::sync::Mutex<Slot>>;

/// Ends the connection of a slot when no caller has asked for it or sent data on it for the time `every`, unless a
/// caller still holds it.
async fn end_when_unused(slot: Weak<tokio::sync::Mutex<Slot>>, every: Duration) {
    let mut before = None;
    while let Some(shared) = slot.upgrade() {
        let mut slot = shared.lock_owned().await;
        let Some(connection) = slot.connection.take() else {
            return;
        };
        let stats = connection.stats();
        let now = Some((slot.uses, stats.frame_tx.stream, stats.frame_rx.stream));
        slot.connection = if std::mem::replace(&mut before, now) == now {
            // QUIC closes a connection with its last handle. Open streams count as handles.
            let weak = connection.weak_handle();
            drop(connection);
            weak.upgrade()
                .filter(|connection| connection.close_reason().is_none())
        } else {
            Some(connection)
        };
        drop(slot);
        tokio::time::sleep(every).await;
    }
}

/// Dials to one peer. While the peer does not answer, only one protocol at a time dials it, and the result counts for
/// all.
///
/// This saves more than a few packets. iroh (1.7) puts packets for an unreachable relay into a short queue, and
/// empties it every few seconds. While that queue is full, iroh sends through no other relay either.
#[derive(Debug, Default)]
struct PeerDials {
    /// True if the peer did not answer the last dial.
    is_silent: AtomicBool,
    /// Locked during a dial to a silent peer.
    peer_backoff: tokio::sync::Mutex<PeerBackoff>,
    /// Result of the last dial if it failed. The slots have it too, but those of a dead peer are locked for the next
    /// dial.
    last_failure: Mutex<Option<DialFailure>>,
}

#[derive(Debug, Default)]
struct PeerBackoff {
    failures: u32,
    not_before: Option<Instant>,
    reason: String,
}

impl PeerDials {
    /// Dials a peer, or returns an error while its backoff lasts.
    async fn dial(
        &self,
        endpoint: &Endpoint,
        address: EndpointAddr,
        peer: EndpointId,
        protocol: Protocol,
    ) -> Result<Connection, ConnectError> {
        let mut peer_backoff = if self.is_silent.load(Ordering::Relaxed) {
            Some(self.peer_backoff.lock().await)
        } else {
            None
        };
        if let Some(peer_backoff) = &peer_backoff
            && peer_backoff.not_before > Some(Instant::now())
        {
            return Err(ConnectError::BackingOff {
                peer: peer.short(),
                reason: peer_backoff.reason.clone(),
            });
        }

        let dialled = dial(endpoint, address, peer, protocol).await;
        let unanswered = match &dialled {
            Err(ConnectError::Unreachable { reason, .. }) => Some(reason.clone()),
            _ => None,
        };
        self.is_silent
            .store(unanswered.is_some(), Ordering::Relaxed);
        self.set_last_failure(dialled.as_ref().err().map(DialFailure::of));

        if let Some(peer_backoff) = &mut peer_backoff {
            if unanswered.is_some() {
                peer_backoff.failures += 1;
                let wait = backoff::after(peer_backoff.failures, BACKOFF_MIN, BACKOFF_MAX);
                peer_backoff.not_before = Some(Instant::now() + wait);
            } else {
                peer_backoff.failures = 0;
                peer_backoff.not_before = None;
            }
            peer_backoff.reason = unanswered.unwrap_or_default();
        }
        dialled
    }

    fn set_last_failure(&self, failure: Option<DialFailure>) {
        *self.last_failure.lock() = failure;
    }

    /// Ends the backoff.
    fn reset_backoff(&self) {
        self.is_silent.store(false, Ordering::Relaxed);
        self.set_last_failure(None);
        // If the lock is taken, a dial is under way, and its result counts.
        if let Ok(mut peer_backoff) = self.peer_backoff.try_lock() {
            *peer_backoff = PeerBackoff::default();
        }
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct Connections {
    /// Incarnation of each peer: the random number of its last known process.
    incarnations: Arc<Mutex<HashMap<EndpointId, u64>>>,
    /// Number of the process before the last known one, for each peer.
    replaced: Arc<Mutex<HashMap<EndpointId, u64>>>,
    dials: Arc<Mutex<HashMap<EndpointId, Arc<PeerDials>>>>,
    slots: Arc<Mutex<HashMap<(EndpointId, Protocol), SharedSlot>>>,
}

impl Connections {
    /// Ends all backoff of a peer.
    pub(super) fn reset_backoff(&self, peer: EndpointId) {
        if let Some(peer_dials) = self.dials.lock().get(&peer) {
            peer_dials.reset_backoff();
        }
        let slots = self.slots.lock();
        for (_, slot) in slots.iter().filter(|((key, _), _)| *key == peer) {
            // A slot that is locked for a dial has no backoff to end.
            if let Ok(mut slot) = slot.try_lock() {
                slot.not_before = None;
            }
        }
    }

    /// Returns the result of the last failed dial of a peer, on any protocol.
    pub(super) fn last_failure(&self, peer: EndpointId) -> Option<DialFailure> {
        let dials = self.dials.lock();
        dials.get(&peer)?.last_failure.lock().clone()
    }

    /// Returns true when the last known process of the peer has this number.
    pub(super) fn is_met(&self, peer: EndpointId, incarnation: u64) -> bool {
        self.incarnations.lock().get(&peer) == Some(&incarnation)
    }

    /// Returns true when the peer's process before the last known one had this number.
    pub(super) fn was_replaced(&self, peer: EndpointId, incarnation: u64) -> bool {
        self.replaced.lock().get(&peer) == Some(&incarnation)
    }

    /// Records the live process of a peer, and closes the connections that are older than this process.
    ///
    /// Neither a new number nor some silence shows that a connection is dead. A process may announce itself long after
    /// its start, and a live connection is silent for seconds while it changes its path.
    pub(super) fn met(&self, peer: EndpointId, incarnation: u64, started_at: Option<Instant>) {
        let before = self.incarnations.lock().insert(peer, incarnation);
        if before == Some(incarnation) {
            return;
        }
        let mut started_at = started_at;
        if let Some(before) = before {
            self.replaced.lock().insert(peer, before);
            started_at = started_at.or_else(|| Instant::now().checked_sub(ASSUMED_UPTIME));
        }

        self.reset_backoff(peer);
        let Some(started_at) = started_at else {
            return;
        };
        let slots = self.slots.lock();
        for (_, slot) in slots.iter().filter(|((key, _), _)| *key == peer) {
            if let Ok(mut slot) = slot.try_lock() {
                slot.close_if_older(started_at);
            } else {
                // A caller may be taking the dead connection just now, or a dial may hold the lock for seconds.
                let slot = slot.clone();
                tasks::spawn(async move { slot.lock().await.close_if_older(started_at) });
            }
        }
    }

    /// Drops all connections. They hold the endpoint, and the endpoint holds them, so neither would be freed.
    pub(super) fn clear(&self) {
        self.slots.lock().clear();
    }

    pub(super) async fn get(
        &self,
        endpoint: &Endpoint,
        address_book: &MemoryLookup,
        relays: &Relays,
        peer: EndpointId,
        protocol: Protocol,
    ) -> Result<Connection, ConnectError> {
        let slot = self
            .slots
            .lock()
            .entry((peer, protocol))
            .or_default()
            .clone();
        // Each peer and protocol has its own lock, so dialling a dead peer never delays a request to a live one.
        let weak_slot = Arc::downgrade(&slot);
        let mut slot = slot.lock_owned().await;
        slot.uses += 1;

        let peer_dials = self.dials.lock().entry(peer).or_default().clone();
        if let Some(connection) = &slot.connection {
            if connection.close_reason().is_none() {
                return Ok(connection.clone());
            }
            if let Some(reason) = refusal(connection) {
                slot.last_failure = Some(DialFailure::Refused(reason));
                peer_dials.set_last_failure(slot.last_failure.clone());
                slot.failures += 1;
                slot.not_before =
                    Some(Instant::now() + backoff::after(slot.failures, BACKOFF_MIN, BACKOFF_MAX));
            }
            slot.connection = None;
        }

        if slot.not_before.is_some_and(|time| time > Instant::now()) {
            let peer = peer.short();
            return Err(match slot.last_failure.clone() {
                Some(DialFailure::Refused(reason)) => ConnectError::Refused { peer, reason },
                Some(DialFailure::Unanswered(reason)) => ConnectError::BackingOff { peer, reason },
                None => ConnectError::BackingOff {
                    peer,
                    reason: String::new(),
                },
            });
        }

        let id = iroh::EndpointId::from_bytes(&peer.0).map_err(|_| ConnectError::BadKey(peer))?;
        // Pass the known addresses here: while an earlier lookup of another kind runs, the endpoint starts no new
        // one.
        let mut address = match address_book.get_endpoint_info(id) {
            Some(known) => known.to_endpoint_addr(),
            None => EndpointAddr::new(id),
        };
        if slot.failures > 0 {
            // The peer's relay may be gone. Also try the relays at which the peer may be now.
            address = relays
                .alternatives()
                .into_iter()
                .fold(address, EndpointAddr::with_relay_url);
        }

        let endpoint = endpoint.clone();
        // The dial runs in its own task and continues when the caller gives up. Otherwise a caller with a short time
        // limit, such as a heartbeat, would interrupt every attempt on a slow link or a busy host, and never get a
        // connection. The task has no span: the driver of a connection would keep the span of the dial open as long
        // as it lives.
        let peers = self.dials.lock().len();
        let dialling = crate::threads::for_one_more(peers).spawn(async move {
            let dialled = peer_dials.dial(&endpoint, address, peer, protocol).await;
            match &dialled {
                // Another protocol has just tried to dial.
                Err(ConnectError::BackingOff { .. }) => {}
                Ok(connection) => {
                    slot.failures = 0;
                    slot.not_before = None;
                    slot.last_failure = None;
                    slot.connection = Some(connection.clone());
                    slot.dialled_at = Some(Instant::now());
                    slot.expiry = Some(AbortOnDropHandle::new(tasks::spawn(end_when_unused(
                        weak_slot,
                        UNUSED_EVERY,
                    ))));
                }
                Err(error) => {
                    slot.failures += 1;
                    slot.not_before = Some(
                        Instant::now() + backoff::after(slot.failures, BACKOFF_MIN, BACKOFF_MAX),
                    );
                    slot.last_failure = Some(DialFailure::of(error));
                }
            }
            dialled
        });
        dialling.await.map_err(|error| interrupted(peer, &error))?
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::{Ipv4Addr, UdpSocket};

    use iroh::endpoint::ConnectionError;

    use super::super::{PeerAddress, SecretKey, Transport, TransportConfig};
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn an_unanswering_peer_is_dialled_for_one_protocol_at_a_time() {
        let bind = vec![(Ipv4Addr::LOCALHOST, 0).into()];
        let config = TransportConfig {
            key: SecretKey::generate(),
            bind,
            uses_relays: false,
        };
        let caller = Transport::open(config).await.unwrap();
        let silent = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        silent.set_nonblocking(true).unwrap();
        let peer = SecretKey::generate().id();
        let addresses = vec![silent.local_addr().unwrap()];
        caller.learn(&PeerAddress {
            endpoint: peer,
            addresses,
            relay_url: None,
        });
        let protocols = [
            Protocol::Raft,
            Protocol::Peer,
            Protocol::Blobs,
            Protocol::Documents,
            Protocol::Values,
        ];
        let packets_of_a_round = async || {
            let calls = protocols.map(|protocol| caller.connect(peer, protocol));
            assert!(
                futures::future::join_all(calls)
                    .await
                    .iter()
                    .all(Result::is_err)
            );
            std::iter::from_fn(|| silent.recv(&mut [0; 2048]).ok()).count()
        };
        let first = packets_of_a_round().await;
        let mut second = 0;
        // In the first rounds, every dial is still in its backoff.
        while second == 0 {
            second = packets_of_a_round().await;
        }
        assert!(
            second * 2 <= first,
            "{first} packets in the first round, {second} with one dial at a time"
        );

        // The reason stays known while the next dials are under way.
        let slots: Vec<_> = caller
            .inner
            .connections
            .slots
            .lock()
            .values()
            .cloned()
            .collect();
        let _dialling = futures::future::join_all(slots.iter().map(|slot| slot.lock())).await;
        assert!(matches!(
            caller.inner.connections.last_failure(peer),
            Some(DialFailure::Unanswered(_))
        ));
        caller.close().await;
    }

    /// Returns an endpoint that knows a peer, which echoes each stream.
    async fn with_echoing_peer(protocol: Protocol) -> (Transport, Transport) {
        let open = async || {
            let bind = vec![(Ipv4Addr::LOCALHOST, 0).into()];
            Transport::open(TransportConfig {
                key: SecretKey::generate(),
                bind,
                uses_relays: false,
            })
            .await
            .unwrap()
        };
        let caller = open().await;
        let peer = open().await;
        let echo = super::super::handler(async |connection: Connection| {
            while let Ok((mut send, mut recv)) = connection.accept_bi().await {
                tokio::spawn(async move { tokio::io::copy(&mut recv, &mut send).await });
            }
        });
        peer.access().set_members([caller.id()]);
        peer.serve(vec![(protocol, echo)]);
        caller.learn(&peer.address());
        (caller, peer)
    }

    #[tokio::test]
    async fn an_unused_connection_ends_but_not_while_a_stream_is_open() {
        let (caller, peer) = with_echoing_peer(Protocol::Peer).await;
        let connection = caller.connect(peer.id(), Protocol::Peer).await.unwrap();
        let (mut send, mut recv) = connection.open_bi().await.unwrap();
        let weak = connection.weak_handle();
        drop(connection);
        let slot = caller.inner.connections.slots.lock()[&(peer.id(), Protocol::Peer)].clone();
        assert!(slot.lock().await.expiry.is_some());
        let checks = |limit| {
            tokio::time::timeout(
                limit,
                end_when_unused(Arc::downgrade(&slot), Duration::from_millis(20)),
            )
        };
        assert!(
            checks(Duration::from_millis(500)).await.is_err(),
            "the connection of an open stream has ended"
        );
        send.write_all(b"late").await.unwrap();
        send.finish().unwrap();
        assert_eq!(recv.read_to_end(4).await.unwrap(), b"late");
        drop((send, recv));
        checks(Duration::from_secs(60))
            .await
            .expect("the unused connection stays");
        assert!(
            weak.upgrade()
                .is_none_or(|connection| connection.close_reason().is_some())
        );
        assert_eq!(
            caller
                .connect(peer.id(), Protocol::Peer)
                .await
                .unwrap()
                .close_reason(),
            None
        );
        caller.close().await;
        peer.close().await;
    }

    /// Returns a caller and a peer that keeps its connections open.
    async fn caller_and_peer() -> (Transport, Transport) {
        let open = async || {
            let bind = vec![(Ipv4Addr::LOCALHOST, 0).into()];
            Transport::open(TransportConfig {
                key: SecretKey::generate(),
                bind,
                uses_relays: false,
            })
            .await
            .unwrap()
        };
        let caller = open().await;
        let peer = open().await;
        let keep =
            super::super::handler(async |connection: Connection| drop(connection.closed().await));
        peer.serve(vec![(Protocol::Join, keep)]);
        caller.learn(&peer.address());
        (caller, peer)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn only_connections_from_before_the_start_of_a_peer_are_closed() {
        let (caller, peer) = caller_and_peer().await;
        // The caller knows no earlier process in the first round.
        for incarnation in [1, 3] {
            let before_dial = Instant::now();
            let connection = caller.connect(peer.id(), Protocol::Join).await.unwrap();
            if incarnation > 1 {
                caller.met_since(peer.id(), incarnation - 1, before_dial);
                assert_eq!(connection.close_reason(), None);
            }

            // Another caller has the lock of the connection at this moment.
            let key = (peer.id(), Protocol::Join);
            let slot = caller.inner.connections.slots.lock()[&key].clone();
            let locked = slot.lock().await;
            caller.met_since(peer.id(), incarnation, Instant::now());
            drop(locked);

            let closed = tokio::time::timeout(Duration::from_secs(30), connection.closed()).await;
            assert_eq!(closed, Ok(ConnectionError::LocallyClosed));
        }
        caller.close().await;
        peer.close().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn without_an_uptime_only_a_known_restart_closes_connections() {
        let (caller, peer) = caller_and_peer().await;
        let connection = caller.connect(peer.id(), Protocol::Join).await.unwrap();
        caller.met(peer.id(), 1);
        let closed = tokio::time::timeout(4 * ASSUMED_UPTIME, connection.closed()).await;
        assert!(closed.is_err(), "{closed:?}");
        caller.met(peer.id(), 2);
        assert_eq!(connection.closed().await, ConnectionError::LocallyClosed);
        // The peer may have been dialled again before it announces itself.
        let fresh = caller.connect(peer.id(), Protocol::Join).await.unwrap();
        caller.met(peer.id(), 3);
        assert_eq!(fresh.close_reason(), None);
        caller.close().await;
        peer.close().await;
    }
}
