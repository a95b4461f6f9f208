//! Faults inside iroh and its QUIC library. They have a test program of their own, because such a panic may abort the
//! process.
#![allow(clippy::unwrap_used)]

use std::net::{Ipv4Addr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use blixard_core::EndpointId;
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
