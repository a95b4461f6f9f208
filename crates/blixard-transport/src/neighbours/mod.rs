//! Discovery of nodes on the local network by mDNS.
//!
//! A node answers queries for the nodes of the network. It also announces itself when it starts and when its
//! addresses change. It sends a query when it has to reach a peer that it has not heard lately, and waits longer and
//! longer between queries without success. At rest, no node sends anything. The only result is more addresses for
//! keys that this node already knows: mDNS admits no peer, and no node joins a cluster because it is near.
//!
//! The endpoint requests addresses from this module, and reports when its own may have changed. Discovery ends with
//! the transport.

mod message;
mod schedule;
mod sockets;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, bail};
use blixard_core::{ClusterId, EndpointId, NodeId};
use blixard_runtime::tasks;
use futures::StreamExt;
use iroh::address_lookup::{AddressLookup, EndpointData, EndpointInfo, Error, Item};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

pub use message::Neighbour;
use message::Question;
pub(crate) use message::Received;
pub use message::read;

use super::{SecretKey, Transport, TransportConfig};
use schedule::Schedule;
use sockets::Sockets;

/// Maximum size of a packet. RFC 6762 allows no larger ones.
const PACKET_BYTES_MAX: usize = 9000;
/// Time for which the addresses of a neighbour are used after its last message.
const KEPT_FOR: Duration = Duration::from_secs(message::TTL_S as u64);
/// A neighbour heard within this time is not queried again.
const FRESH: Duration = Duration::from_secs(10);
/// Time limit for an answer when a peer is dialled. Meanwhile iroh tries the known addresses, but ignores new ones
/// from other sources.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of remembered neighbours. Further ones are ignored.
const NEIGHBOURS_MAX: usize = 1024;
/// Interval of requests for queries while a caller waits for the list of neighbours.
const QUERY_EVERY: Duration = Duration::from_millis(100);

type Known = BTreeMap<EndpointId, (Instant, Neighbour)>;

/// Data that the endpoint, the transport and the listening task share.
#[derive(Debug)]
struct Shared {
    own: EndpointId,
    known: watch::Sender<Known>,
    /// Cluster and id of this node, once they may be announced.
    announced: watch::Sender<Option<(ClusterId, NodeId)>>,
    /// Signals that the addresses of this host may have changed.
    addresses_changed: Notify,
    /// Signals that a peer is wanted.
    peer_wanted: Notify,
    is_open: AtomicBool,
}

/// Neighbours of an endpoint. The network is monitored until this is dropped.
#[derive(Debug)]
pub(super) struct Neighbours {
    shared: Arc<Shared>,
    listening: AbortOnDropHandle<()>,
}

impl Neighbours {
    /// Starts to listen on the networks of these addresses. The closure is called again when the addresses may have
    /// changed.
    fn start(own: EndpointId, addresses: impl Fn() -> Vec<SocketAddr> + Send + 'static) -> Self {
        let shared = Arc::new(Shared {
            own,
            known: watch::Sender::default(),
            announced: watch::Sender::default(),
            addresses_changed: Notify::new(),
            peer_wanted: Notify::new(),
            is_open: AtomicBool::new(false),
        });
        let listening = AbortOnDropHandle::new(tasks::spawn(listen(shared.clone(), addresses)));
        Self { shared, listening }
    }

    /// Stops listening and sending.
    pub(super) fn stop(&self) {
        self.listening.abort();
    }
}

impl Shared {
    fn store(&self, heard: Vec<Neighbour>) {
        let now = Instant::now();
        self.known.send_modify(|known| {
            known.retain(|_, (at, _)| now.duration_since(*at) < KEPT_FOR);
            for node in heard
                .into_iter()
                .filter(|node| node.endpoint_id != self.own)
            {
                if known.len() < NEIGHBOURS_MAX || known.contains_key(&node.endpoint_id) {
                    known.insert(node.endpoint_id, (now, node));
                }
            }
        });
    }

    /// Returns a neighbour by its key. Sends a query first if its last message is older than [`FRESH`].
    async fn find(&self, key: EndpointId) -> Option<Neighbour> {
        let is_fresh = |known: &Known| known.get(&key).is_some_and(|(at, _)| at.elapsed() < FRESH);
        let mut known = self.known.subscribe();
        if !is_fresh(&known.borrow()) {
            self.peer_wanted.notify_one();
            // Without an answer, the last known addresses are used.
            let _ = tokio::time::timeout(ANSWER_TIMEOUT, known.wait_for(is_fresh)).await;
        }
        let known = known.borrow();
        known
            .get(&key)
            .filter(|(at, _)| at.elapsed() < KEPT_FOR)
            .map(|(_, node)| node.clone())
    }

    /// Announcement of this node, once it is allowed.
    fn as_neighbour(&self, addresses: &[SocketAddr]) -> Option<Neighbour> {
        let (cluster_id, node_id) = (*self.announced.borrow())?;
        Some(Neighbour {
            cluster_id,
            node_id,
            endpoint_id: self.own,
            addresses: addresses.to_vec(),
        })
    }

    /// Handles a packet from the local network.
    async fn receive(
        &self,
        sockets: &Sockets,
        schedule: &mut Schedule,
        packet: &[u8],
        from: SocketAddr,
        addresses: &[SocketAddr],
    ) {
        match read(packet) {
            Some(Received::Question(question)) if from.port() != sockets::PORT => {
                if is_local(from.ip(), addresses) && schedule.may_reply(Instant::now()) {
                    self.reply(sockets, &question, from, addresses).await;
                }
            }
            Some(Received::Question(question)) if !question.is_answered(self.own) => {
                schedule.heard_question(Instant::now());
            }
            Some(Received::Neighbours(nodes)) => self.store(nodes),
            Some(Received::Question(_)) | None => {}
        }
    }

    /// Answers a program that asks from its own port and does not receive multicast messages.
    async fn reply(
        &self,
        sockets: &Sockets,
        question: &Question,
        to: SocketAddr,
        addresses: &[SocketAddr],
    ) {
        let Some(node) = self.as_neighbour(addresses) else {
            return;
        };
        let replied = match message::answer(&node, Some(question)) {
            Ok(message) => sockets
                .send_to(&message, to)
                .await
                .map_err(anyhow::Error::from),
            Err(error) => Err(error),
        };
        if let Err(error) = replied {
            tracing::debug!(
                error = format!("{error:#}"),
                "failed to answer an mDNS query"
            );
        }
    }

    fn open(&self, addresses: &[SocketAddr], problem: &mut String) -> Sockets {
        let sockets = Sockets::open(addresses).unwrap_or_else(|error| {
            warn_once(problem, &error);
            Sockets::default()
        });
        self.is_open.store(sockets.is_open(), Ordering::Relaxed);
        sockets
    }
}

/// Logs a problem, but only once in a row: it usually repeats, and peers can still be found in other ways.
fn warn_once(problem: &mut String, error: &std::io::Error) {
    let fresh = error.to_string();
    if *problem != fresh {
        tracing::warn!(
            error = fresh,
            "mDNS failed: this node and others on the local network cannot discover each other"
        );
        *problem = fresh;
    }
}

async fn listen(shared: Arc<Shared>, own_addresses: impl Fn() -> Vec<SocketAddr>) {
    let mut announced = shared.announced.subscribe();
    let mut buffer = vec![0; PACKET_BYTES_MAX];
    let mut problem = String::new();
    let mut schedule = Schedule::default();
    let mut addresses = own_addresses();
    let mut sockets = shared.open(&addresses, &mut problem);
    loop {
        let answer_at = schedule.answer_at();
        let answer_due = async {
            match answer_at {
                Some(at) => tokio::time::sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        let message = tokio::select! {
            heard = sockets.receive_packet(&mut buffer) => {
                match heard {
                    Ok((length, from)) => {
                        shared.receive(&sockets, &mut schedule, &buffer[..length], from, &addresses).await;
                    }
                    Err(error) => {
                        // Most likely the interface is gone. Stop listening until the addresses change.
                        warn_once(&mut problem, &error);
                        sockets = Sockets::default();
                        shared.is_open.store(false, Ordering::Relaxed);
                    }
                }
                continue;
            }
            () = answer_due => {
                schedule.answered(Instant::now());
                let Some(node) = shared.as_neighbour(&addresses) else { continue };
                message::answer(&node, None)
            }
            () = shared.peer_wanted.notified(), if sockets.is_open() => {
                if !schedule.may_ask(Instant::now()) {
                    continue;
                }
                message::question()
            }
            Ok(()) = announced.changed() => {
                schedule.announce(Instant::now());
                continue;
            }
            () = shared.addresses_changed.notified() => {
                let fresh = own_addresses();
                if fresh != addresses {
                    addresses = fresh;
                    sockets = shared.open(&addresses, &mut problem);
                    schedule = Schedule::default();
                    schedule.announce(Instant::now());
                }
                continue;
            }
        };
        if !sockets.is_open() {
            continue;
        }
        match message {
            Ok(message) => {
                if let Err(error) = sockets.send(&message).await {
                    warn_once(&mut problem, &error);
                }
            }
            Err(error) => tracing::warn!(
                error = format!("{error:#}"),
                "failed to encode an mDNS message"
            ),
        }
    }
}

/// Returns true for private addresses, and for those that share 24 bits (IPv6: 64) with an address of this host.
/// Queries from elsewhere get no answer: their source may be forged, and answers are larger than queries.
fn is_local(from: IpAddr, own: &[SocketAddr]) -> bool {
    let is_private = match from {
        IpAddr::V4(from) => from.is_private() || from.is_link_local(),
        IpAddr::V6(from) => from.is_unique_local() || from.is_unicast_link_local(),
    };
    is_private || from.is_loopback() || own.iter().any(|own| share_network(own.ip(), from))
}

/// Returns true if two addresses begin with the same 24 bits, or for IPv6 the same 64.
fn share_network(one: IpAddr, other: IpAddr) -> bool {
    match (one, other) {
        (IpAddr::V4(one), IpAddr::V4(other)) => one.to_bits() >> 8 == other.to_bits() >> 8,
        (IpAddr::V6(one), IpAddr::V6(other)) => one.to_bits() >> 64 == other.to_bits() >> 64,
        _ => false,
    }
}

/// Address lookup for the endpoint.
#[derive(Debug)]
struct Lookup(Arc<Shared>);

impl AddressLookup for Lookup {
    fn publish(&self, _: &EndpointData) {
        // Some of these addresses do not belong to this host. The task determines its own ones.
        self.0.addresses_changed.notify_one();
    }

    fn resolve(
        &self,
        id: iroh::EndpointId,
    ) -> Option<futures::stream::BoxStream<'static, Result<Item, Error>>> {
        if !self.0.is_open.load(Ordering::Relaxed) {
            return None;
        }
        let shared = self.0.clone();
        let found = async move {
            let node = shared.find(EndpointId(*id.as_bytes())).await?;
            let data = EndpointData::from(node.addresses.into_iter().collect::<BTreeSet<_>>());
            Some(Ok(Item::new(
                EndpointInfo::from_parts(id, data),
                "mdns",
                None,
            )))
        };
        Some(
            futures::stream::once(found)
                .filter_map(std::future::ready)
                .boxed(),
        )
    }
}

impl Transport {
    /// Starts to find peers on the local network, unless this endpoint is bound only to loopback. This node announces
    /// itself only after [`Self::introduce`].
    ///
    /// # Errors
    /// When the endpoint is closed.
    pub fn meet_neighbours(&self) -> anyhow::Result<()> {
        let inner = Arc::downgrade(&self.inner);
        let own_addresses = move || {
            let mut own = inner
                .upgrade()
                .map(|inner| inner.own_addresses())
                .unwrap_or_default();
            own.retain(|address| !address.ip().is_loopback());
            own
        };
        let neighbours = self
            .inner
            .neighbours
            .get_or_init(|| Neighbours::start(self.id(), own_addresses));
        let lookup = self
            .inner
            .endpoint
            .address_lookup()
            .context("look up addresses on the local network")?;
        lookup.add(Lookup(neighbours.shared.clone()));
        Ok(())
    }

    /// Announces the cluster and id of this node on the local network.
    pub fn introduce(&self, cluster: ClusterId, node: NodeId) {
        if let Some(neighbours) = self.inner.neighbours.get() {
            neighbours
                .shared
                .announced
                .send_replace(Some((cluster, node)));
        }
    }

    /// Queries the local network for this time, and returns all known nodes.
    async fn query_nodes(&self, time_limit: Duration) -> anyhow::Result<Vec<Neighbour>> {
        let shared = &self
            .inner
            .neighbours
            .get()
            .context("discovery on the local network has not started")?
            .shared;
        let asking = async {
            loop {
                // The task limits how often it really sends a query.
                shared.peer_wanted.notify_one();
                tokio::time::sleep(QUERY_EVERY).await;
            }
        };
        let _: Result<(), _> = tokio::time::timeout(time_limit, asking).await;
        if !shared.is_open.load(Ordering::Relaxed) {
            bail!("mDNS works on no local network of this host");
        }
        let mut found: Vec<Neighbour> = shared
            .known
            .borrow()
            .values()
            .map(|(_, node)| node.clone())
            .collect();
        found.sort_by_key(|node| (node.cluster_id, node.node_id, node.endpoint_id));
        Ok(found)
    }
}

/// Returns the nodes that answer on the local networks of this host within a time, sorted by cluster and id. Works
/// without a node on this host.
///
/// # Errors
/// When mDNS works on no local network.
pub async fn look_around(time_limit: Duration) -> anyhow::Result<Vec<Neighbour>> {
    // The endpoint is needed for the addresses of this host, so it binds all of them.
    let bind = vec![
        SocketAddr::from(([0, 0, 0, 0], 0)),
        SocketAddr::from(([0; 16], 0)),
    ];
    let transport = Transport::open(TransportConfig {
        key: SecretKey::generate(),
        bind,
        uses_relays: false,
    })
    .await?;
    let found = match transport.meet_neighbours() {
        Ok(()) => transport.query_nodes(time_limit).await,
        Err(error) => Err(error),
    };
    transport.close().await;
    found
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::net::UdpSocket;

    use super::*;

    /// Neighbours on the loopback interface, which announce an address that others can use.
    fn neighbours(port: u16) -> Neighbours {
        let addresses = move || vec![([127, 0, 0, 1], port).into(), ([192, 0, 2, 7], port).into()];
        Neighbours::start(SecretKey::generate().id(), addresses)
    }

    #[test]
    fn queries_from_other_networks_get_no_answer() {
        let own =
            ["203.0.113.5:7001", "[2001:db8:1:2::5]:7001"].map(|address| address.parse().unwrap());
        for (from, is_near) in [
            ("192.168.7.9", true),
            ("169.254.3.4", true),
            ("203.0.113.77", true),
            ("203.0.114.77", false),
            ("fe80::1", true),
            ("fd12::1", true),
            ("2001:db8:1:2::9", true),
            ("2001:db8:1:3::9", false),
        ] {
            assert_eq!(is_local(from.parse().unwrap(), &own), is_near, "{from}");
        }
    }

    #[tokio::test]
    async fn a_query_from_another_port_is_answered_to_that_port() {
        let open = async || UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let socket = open().await;
        let program = open().await;
        program
            .send_to(&message::question().unwrap(), socket.local_addr().unwrap())
            .await
            .unwrap();
        // Without addresses, this opens no sockets.
        let node = Neighbours::start(SecretKey::generate().id(), Vec::new);
        node.shared
            .announced
            .send_replace(Some((ClusterId([3; 32]), NodeId(2))));
        let sockets = Sockets::with_socket(socket);
        let mut schedule = Schedule::default();
        let mut buffer = vec![0; PACKET_BYTES_MAX];
        let (length, from) = sockets.receive_packet(&mut buffer).await.unwrap();
        let own = [SocketAddr::from(([192, 0, 2, 7], 7001))];
        node.shared
            .receive(&sockets, &mut schedule, &buffer[..length], from, &own)
            .await;
        let answer = tokio::time::timeout(Duration::from_secs(60), program.recv(&mut buffer)).await;
        let length = answer.expect("an answer").unwrap();
        let Some(Received::Neighbours(found)) = read(&buffer[..length]) else {
            panic!("expected a list of nodes")
        };
        assert_eq!(
            (found[0].node_id, &found[0].addresses[..]),
            (NodeId(2), &own[..])
        );
        assert_eq!(
            schedule.answer_at(),
            None,
            "an answer to the multicast group is scheduled"
        );
    }

    #[tokio::test]
    async fn a_wanted_peer_answers_a_query() {
        let one = neighbours(7001);
        let other = neighbours(7002);
        let key = other.shared.own;
        assert_eq!(
            one.shared.find(key).await,
            None,
            "it has not announced itself"
        );
        other
            .shared
            .announced
            .send_replace(Some((ClusterId([3; 32]), NodeId(2))));
        let found = async {
            loop {
                if let Some(found) = one.shared.find(key).await {
                    return found;
                }
            }
        };
        let found = tokio::time::timeout(Duration::from_secs(60), found)
            .await
            .unwrap();
        assert_eq!(
            (found.node_id, found.addresses),
            (NodeId(2), vec![([192, 0, 2, 7], 7002).into()])
        );
    }

    #[tokio::test]
    async fn the_number_of_stored_neighbours_is_limited() {
        let one = neighbours(7003);
        let node = |number: u64| {
            let mut endpoint_id = EndpointId([0; 32]);
            endpoint_id.0[..8].copy_from_slice(&number.to_be_bytes());
            let addresses = vec!["192.0.2.1:7001".parse().unwrap()];
            Neighbour {
                cluster_id: ClusterId([3; 32]),
                node_id: NodeId(number),
                endpoint_id,
                addresses,
            }
        };
        one.shared.store((0..2000).map(node).collect());
        assert_eq!(one.shared.known.borrow().len(), NEIGHBOURS_MAX);
        assert!(one.shared.find(node(0).endpoint_id).await.is_some());
        assert!(one.shared.find(node(1999).endpoint_id).await.is_none());
    }
}
