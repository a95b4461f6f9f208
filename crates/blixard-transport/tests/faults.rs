//! Faults inside iroh and its QUIC library. They have a test program of their own, because such a panic may abort the
//! process.
#![allow(clippy::unwrap_used)]

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_core::EndpointId;
use blixard_lab::{Family, Firewall, Host, Lab, Link};
use blixard_transport::relay::{RelayPort, listen, serve};
use blixard_transport::{
    Connection, Protocol, SecretKey, Transport, TransportConfig, endpoint_panic, handler,
};
use futures::FutureExt;
use futures::stream::BoxStream;
use iroh::address_lookup::{AddressLookup, Error as LookupError, Item};
use iroh::endpoint::transports::{PathSelection, PathSelectionContext, PathSelector};
use iroh::endpoint::{ConnectionError, PortmapperConfig, QuicTransportConfig, presets};
use iroh::{Endpoint, EndpointAddr, RelayMap, RelayMode, TransportAddr};
use noq_proto::TransportErrorCode;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::time::timeout;

const DEADLINE: Duration = Duration::from_secs(60);

async fn open() -> Transport {
    let bind = vec![(Ipv4Addr::LOCALHOST, 0).into()];
    Transport::open(TransportConfig {
        key: SecretKey::generate(),
        bind,
        uses_relays: false,
    })
    .await
    .unwrap()
}

/// Selects no path, so that iroh does not replace an abandoned one.
#[derive(Debug)]
struct NoSelection;

impl PathSelector for NoSelection {
    fn select(&self, _: &PathSelectionContext<'_>) -> PathSelection {
        PathSelection::none()
    }
}

/// Returns an endpoint that abandons a path between two keep-alive packets of its peer, if it has another one.
async fn impatient_endpoint() -> Endpoint {
    let settings =
        QuicTransportConfig::builder().default_path_max_idle_timeout(Duration::from_millis(700));
    let builder = Endpoint::builder(presets::Minimal)
        .clear_ip_transports()
        .portmapper_config(PortmapperConfig::Disabled)
        .relay_mode(RelayMode::Custom(RelayMap::empty()))
        .path_selector(Arc::new(NoSelection))
        .transport_config(settings.build());
    builder
        .bind_addr((Ipv4Addr::LOCALHOST, 0))
        .unwrap()
        .bind()
        .await
        .unwrap()
}

/// A peer whose address has changed may abandon the old path before its new one works. Here the other path leads to a
/// relay that never answers.
#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_abandons_the_last_path_ends_only_its_connection() {
    let node = open().await;
    let peer = impatient_endpoint().await;
    let (report, mut ends) = mpsc::unbounded_channel();
    let report_end = handler(move |connection: Connection| {
        let report = report.clone();
        async move { drop(report.send(connection.closed().await)) }
    });
    node.access()
        .set_members([EndpointId(*peer.id().as_bytes())]);
    node.serve(vec![(Protocol::Raft, report_end)]);

    let silent_relay = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let relay = TransportAddr::Relay(
        format!("http://{}", silent_relay.local_addr().unwrap())
            .parse()
            .unwrap(),
    );
    let direct = TransportAddr::Ip(node.address().addresses[0]);
    let address = EndpointAddr::from_parts(
        iroh::EndpointId::from_bytes(&node.id().0).unwrap(),
        [direct, relay],
    );
    let lose_last_path = async {
        // On a busy host, a connection may time out instead.
        loop {
            let _connection = peer.connect(address.clone(), Protocol::Raft.alpn()).await;
            match ends.recv().await.unwrap() {
                ConnectionError::TimedOut => {}
                end => return end,
            }
        }
    };
    let end = timeout(DEADLINE, lose_last_path)
        .await
        .expect("the peer keeps its path");
    let ConnectionError::TransportError(error) = &end else {
        panic!("{end:?}")
    };
    assert_eq!(error.code, TransportErrorCode::NO_VIABLE_PATH);

    peer.connect(address, Protocol::Raft.alpn())
        .await
        .expect("the node accepts no more connections");
    tokio::join!(node.close(), peer.close());
}

async fn eventually(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let waiting = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let waited = timeout(DEADLINE, waiting).await;
    assert!(waited.is_ok(), "waited in vain for {what}");
}

/// Opens an endpoint on a host. The threads of the returned runtime are on that host too.
fn open_on(lab: &Lab, host: Host) -> (Runtime, Transport) {
    let config = TransportConfig {
        key: SecretKey::generate(),
        bind: vec![SocketAddr::from((lab.ipv4(host).unwrap(), 0))],
        uses_relays: true,
    };
    let open = || {
        let runtime = Runtime::new().unwrap();
        let transport = runtime.block_on(Transport::open(config)).unwrap();
        (runtime, transport)
    };
    lab.on(host, open).unwrap()
}

/// Runs a relay for the members of a node, and returns its URL.
async fn start_relay(node: &Transport, address: IpAddr) -> String {
    let listener = Arc::new(listen(address, 0).await.unwrap());
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let port = RelayPort {
        listener,
        certificate: None,
    };
    tokio::spawn(serve(vec![port], node.access().clone()));
    url
}

/// Returns true when a connection uses a direct path, and has one through a relay beside it.
fn has_both_paths(connection: &Connection) -> bool {
    let paths = connection.paths();
    paths.iter().any(|path| path.is_ip() && path.is_selected())
        && paths.iter().any(|path| path.is_relay())
}

/// The sides of Raft's connections have different keep-alive intervals, so only one of them sends through the relay.
/// With equal intervals, that is a matter of chance.
#[test]
fn a_connection_outlives_its_direct_path() {
    let mut lab = Lab::new().unwrap();
    let internet = lab.segment(Family::V4).unwrap();
    let hosts = [(); 2].map(|()| lab.host(internet, Link::default()).unwrap());
    let [(caller_runtime, caller), (peer_runtime, peer)] = hosts.map(|host| open_on(&lab, host));
    peer.access().set_members([caller.id(), peer.id()]);

    let start_peer = async || {
        let relay = start_relay(&peer, lab.ipv4(hosts[1]).unwrap().into()).await;
        let answer = handler(async |connection: Connection| {
            while let Ok((mut send, _request)) = connection.accept_bi().await {
                send.finish().unwrap();
            }
        });
        peer.serve(vec![(Protocol::Raft, answer)]);
        eventually("the relay", async || {
            peer.tend_relays([relay.clone()]).await;
            peer.address().relay_url.is_some()
        })
        .await;
    };
    lab.on(hosts[1], || peer_runtime.block_on(start_peer()))
        .unwrap();

    caller_runtime.block_on(async {
        let connection = caller.dial(&peer.address(), Protocol::Raft).await.unwrap();
        eventually("two paths", async || has_both_paths(&connection)).await;
        let pings = || connection.stats().frame_rx.ping;
        let before = pings();
        eventually("an idle time", async || pings() >= before + 4).await;

        lab.set_firewall(hosts[1], Firewall::NoUdp).unwrap();
        // The peer probes through the relay for acknowledgements. A request from now on restarts this side's timer of the
        // direct path, so the peer has to leave that path by itself.
        let packets = || connection.stats().udp_rx.datagrams;
        let before = packets();
        eventually("probes of the peer", async || packets() >= before + 6).await;
        let (mut send, mut recv) = connection.open_bi().await.unwrap();
        send.finish().unwrap();
        assert_eq!(recv.read_to_end(0).await.unwrap(), b"");
    });
}

#[test]
fn a_first_hello_closes_no_connection_whose_path_is_interrupted() {
    let mut lab = Lab::new().unwrap();
    let internet = lab.segment(Family::V4).unwrap();
    let hosts = [(); 2].map(|()| lab.host(internet, Link::default()).unwrap());
    let [(caller_runtime, caller), (peer_runtime, peer)] = hosts.map(|host| open_on(&lab, host));
    let keep = handler(async |connection: Connection| drop(connection.closed().await));
    peer_runtime.block_on(async { peer.serve(vec![(Protocol::Join, keep)]) });

    caller_runtime.block_on(async {
        let started_at = Instant::now();
        caller.learn(&peer.address());
        let connection = caller.connect(peer.id(), Protocol::Join).await.unwrap();

        let interrupted_at = Instant::now();
        lab.set_firewall(hosts[1], Firewall::NoUdp).unwrap();
        caller.met_since(peer.id(), peer.incarnation(), started_at);

        // The connection keeps its whole time to find another path: 5 s from a packet that is at most 1 s old.
        let reason = connection.closed().await;
        let lasted = interrupted_at.elapsed();
        assert!(
            lasted > Duration::from_millis(3500),
            "{reason} after {lasted:?}"
        );
    });
}

/// Panics in the task that iroh runs for the dialled peer.
#[derive(Debug)]
struct PanickingLookup;

impl AddressLookup for PanickingLookup {
    fn resolve(
        &self,
        _: iroh::EndpointId,
    ) -> Option<BoxStream<'static, Result<Item, LookupError>>> {
        panic!("a planted fault");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_in_a_task_of_iroh_is_a_failure_of_the_endpoint() {
    let node = open().await;
    let peer = SecretKey::generate().id();
    node.serve(Vec::new());
    assert_eq!(node.failed().now_or_never(), None);

    node.dialled(peer)
        .unwrap()
        .0
        .address_lookup()
        .unwrap()
        .add(PanickingLookup);
    node.connect(peer, Protocol::Raft).await.unwrap_err();
    assert_eq!(
        timeout(DEADLINE, node.failed()).await,
        Ok("the main task of iroh has ended")
    );
    timeout(DEADLINE, node.close())
        .await
        .expect("a failed endpoint cannot be closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn closing_the_transport_is_no_failure() {
    let node = open().await;
    node.serve(Vec::new());
    node.close().await;
    assert_eq!(node.failed().now_or_never(), None);
}

#[test]
fn only_panics_in_the_packages_of_the_endpoint_are_reported() {
    let mut reported = Box::pin(endpoint_panic());
    std::panic::catch_unwind(|| panic!("a planted fault")).unwrap_err();
    assert_eq!(reported.as_mut().now_or_never(), None);

    // A connection id has at most 20 bytes.
    std::panic::catch_unwind(|| noq_proto::ConnectionId::new(&[0; 21])).unwrap_err();
    let text = reported.now_or_never().expect("the panic was not reported");
    assert!(text.contains("/noq-proto-"), "{text}");
}
