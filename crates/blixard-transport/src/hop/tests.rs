//! Tests with endpoints that use only IPv4, only IPv6, or both. Only those with both reach all others.

use std::time::Duration;

use tokio::time::timeout;

use super::super::{PeerAddress, Protocol, SecretKey, Transport, TransportConfig, handler};
use super::*;

/// Time limit for a condition on a busy host.
const TIMEOUT: Duration = Duration::from_secs(60);

/// An endpoint that returns all data that it receives.
async fn echo(bind: &[&str]) -> Transport {
    let bind = bind
        .iter()
        .map(|address| address.parse().unwrap())
        .collect();
    let transport = Transport::open(TransportConfig {
        key: SecretKey::generate(),
        bind,
        uses_relays: false,
    })
    .await
    .unwrap();
    let echo = handler(|connection| async move {
        while let Ok((mut send, mut recv)) = connection.accept_bi().await {
            tokio::spawn(async move { tokio::io::copy(&mut recv, &mut send).await });
        }
    });
    transport.serve(vec![(Protocol::Peer, echo)]);
    transport
}

/// Makes all endpoints members that know each other's addresses.
fn connect_members(all: &[&Transport]) {
    let addresses: Vec<PeerAddress> = all.iter().map(|transport| transport.address()).collect();
    for transport in all {
        transport
            .access()
            .set_members(addresses.iter().map(|address| address.endpoint));
        addresses
            .iter()
            .filter(|address| address.endpoint != transport.id())
            .for_each(|address| transport.learn(address));
    }
}

async fn echoes(connection: &Connection, what: &[u8]) -> bool {
    let exchange = async {
        let (mut send, mut recv) = connection.open_bi().await.ok()?;
        send.write_all(what).await.ok()?;
        send.finish().ok()?;
        recv.read_to_end(what.len() + 1).await.ok()
    };
    timeout(TIMEOUT, exchange)
        .await
        .unwrap()
        .is_some_and(|back| back == what)
}

/// Retries until the connection is open.
async fn reach(from: &Transport, to: &Transport) -> Connection {
    let reached = async {
        loop {
            if let Ok(connection) = from.connect(to.id(), Protocol::Peer).await {
                return connection;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(TIMEOUT, reached).await.expect("no route was found")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_route_changes_to_another_member_when_its_forwarder_dies() {
    let old = echo(&["127.0.0.1:0"]).await;
    let new = echo(&["[::1]:0"]).await;
    let first = echo(&["127.0.0.1:0", "[::1]:0"]).await;
    let second = echo(&["127.0.0.1:0", "[::1]:0"]).await;
    connect_members(&[&old, &new, &first]);
    let connection = reach(&old, &new).await;
    let through = |transport: &Transport, to: &Transport| {
        transport.inner.hops.shared.open_routes.through(to.id())
    };
    assert_eq!(through(&old, &new), Some(vec![first.id()]));
    assert_eq!(through(&new, &old), Some(vec![first.id()]));
    let long = vec![7; 1 << 20];
    assert!(echoes(&connection, &long).await);
    // The other side uses the same route.
    assert!(echoes(&reach(&new, &old).await, b"back").await);

    connect_members(&[&old, &new, &first, &second]);
    first.close().await;
    assert!(
        echoes(&connection, b"still there").await,
        "the connection ended with the member that forwarded its packets"
    );
    assert_eq!(through(&old, &new), Some(vec![second.id()]));
    for transport in [old, new, second] {
        transport.close().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_route_through_two_members_is_found_and_replaced_by_a_direct_path() {
    let [first, second, third, last] = [(); 4].map(|()| echo(&["127.0.0.1:0"]));
    let (first, second, third, last) = tokio::join!(first, second, third, last);
    let all = [&first, &second, &third, &last];
    for transport in all {
        transport.access().set_members(all.map(Transport::id));
    }
    // Each endpoint knows only the address of the next one.
    for pair in all.windows(2) {
        pair[0].learn(&pair[1].address());
    }
    let mut changes = first.inner.hops.shared.open_routes.changes();
    let opened = async {
        loop {
            changes.changed().await.unwrap();
            if let Some(through) = first.between(last.id()) {
                return through;
            }
        }
    };
    let (connection, through) = tokio::join!(reach(&first, &last), opened);
    assert_eq!(through, vec![second.id(), third.id()]);
    assert!(echoes(&connection, b"hello").await);
    // The connection has exchanged the addresses of its two ends.
    let moved = async {
        while direct_round_trip(&connection).is_none() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TIMEOUT, moved)
        .await
        .expect("the connection did not change to the direct path");

    // A removed member can neither be the end of a route nor forward packets.
    third
        .access()
        .set_members([third.id(), second.id(), last.id()]);
    let link = second
        .inner
        .hops
        .shared
        .links
        .get(&second.inner.endpoint, third.id())
        .await
        .unwrap();
    let (mut send, mut recv) = link.connection.open_bi().await.unwrap();
    let route = all.map(Transport::id).to_vec();
    wire::write(&mut send, &Request::Carry { route })
        .await
        .unwrap();
    assert!(matches!(
        timeout(TIMEOUT, recv.read_chunk(1)).await.unwrap(),
        Ok(None) | Err(_)
    ));
    for transport in all {
        transport.close().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_search_starts_for_a_member_that_has_answered() {
    let seeker = echo(&["127.0.0.1:0"]).await;
    let member = echo(&["127.0.0.1:0"]).await;
    connect_members(&[&seeker, &member]);
    // The wait begins before the connection and ends after it, however slow the host is.
    let mut sought = std::pin::pin!(seeker.inner.hops.clone().wait_for_route(member.id()));
    assert!(futures::poll!(&mut sought).is_pending());
    // A slow dial of the seeker would start a search of its own.
    let connection = reach(&member, &seeker).await;
    assert!(echoes(&connection, b"hello").await);
    seeker
        .inner
        .monitor
        .with(member.id())
        .iter()
        .for_each(|open| open.close(0u32.into(), b"done"));
    assert!(!timeout(TIMEOUT, sought).await.unwrap());
    assert!(
        seeker.inner.hops.shared.searches.lock().is_empty(),
        "a search has started"
    );
    seeker.close().await;
    member.close().await;
}
