//! Tests of each limit and time limit.

use std::net::Ipv4Addr;
use std::time::Duration;

use http::Version;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::fixture::*;
use super::wire::{Wire, eventually, soon};
use crate::activity::{Activity, WatchedSocket};
use crate::clients::Clients;
use crate::limits::Limits;

const SHORT: Duration = Duration::from_millis(100);

#[tokio::test]
async fn an_unfinished_handshake_is_closed() {
    let fixture = Fixture::start(
        Limits {
            handshake: SHORT,
            ..long_limits()
        },
        Vec::new(),
    );
    let mut client = fixture.tcp_from(Ipv4Addr::LOCALHOST).await;
    client.put("\x16\x03\x01").await;
    client.closed().await;
}

#[tokio::test]
async fn slow_headers_are_closed_long_before_an_idle_connection() {
    let (fixture, _backend) = Fixture::with_backend(Limits {
        headers: SHORT * 3,
        ..long_limits()
    });
    let mut idle = TcpStream::connect(fixture.http).await.unwrap();
    idle.get(WIKI).await;

    fixture.http1(WIKI).await.closed().await;
    assert_eq!(idle.get(WIKI).await.0, 308);
    idle.put("GET / HTTP/1.1\r\n").await;
    idle.closed().await;
}

#[tokio::test]
async fn idle_connections_of_clients_and_to_backends_are_closed() {
    let (fixture, backend) = Fixture::with_backend(Limits {
        idle: SHORT,
        ..long_limits()
    });
    let mut http1 = fixture.http1(WIKI).await;
    http1.ask("GET", WIKI, "").await;
    let (mut guest, _) = backend.request().await;
    guest.reply(200, "").await;
    http1.closed().await;

    let mut http2 = fixture.http2(WIKI).await;
    soon(http2.send_request(http2_get(SHOP))).await.unwrap();
    eventually(async || http2.is_closed()).await;

    fixture.proxy.routes.close_idle_connections();
    guest.closed().await;
}

#[tokio::test]
async fn a_connection_is_not_idle_while_the_end_of_a_response_waits_for_the_client() {
    let peer = TestBackend::listen();
    let mut socket = WatchedSocket::new(TcpStream::connect(peer.address).await.unwrap());
    let activity = Activity::new();
    socket.report_to(&activity, Version::HTTP_11);
    drop(activity.begin_request());
    while timeout(SHORT, socket.write(&[0; 1 << 16])).await.is_ok() {}

    let limits = Limits {
        idle: SHORT / 10,
        ..long_limits()
    };
    assert!(timeout(SHORT, activity.expired(&limits)).await.is_err());
}

#[tokio::test]
async fn a_stalled_upload_ends_on_both_sides() {
    let (fixture, backend) = Fixture::with_backend(Limits {
        idle: SHORT,
        ..long_limits()
    });
    let mut client = fixture.http1(WIKI).await;
    client.ask("POST", WIKI, "Content-Length: 10\r\n").await;
    client.put("half").await;
    assert_eq!(client.status().await, 408);
    backend.accept().await.closed().await;
}

#[tokio::test]
async fn a_silent_or_unreachable_backend_gives_504() {
    let limits = Limits {
        response: SHORT,
        connect: SHORT,
        ..long_limits()
    };
    let (fixture, _silent) = Fixture::with_backend(limits);
    let mut client = fixture.http1(WIKI).await;
    assert_eq!(client.get(WIKI).await.0, 504);

    let (unreachable, _backlog) = TestBackend::unreachable().await;
    fixture.configure(vec![domain(WIKI, &[unreachable.address])]);
    assert_eq!(client.get(WIKI).await.0, 504);
}

#[tokio::test]
async fn headers_may_have_64_kib() {
    let fixture = Fixture::start(long_limits(), vec![domain(WIKI, &[])]);
    for (bytes, status) in [(63 << 10, 503), (65 << 10, 431)] {
        let value = "a".repeat(bytes);
        let mut client = fixture.http1(WIKI).await;
        client
            .ask("GET", WIKI, &format!("Large: {value}\r\n"))
            .await;
        assert_eq!(client.status().await, status);

        let mut request = http2_get(WIKI);
        request
            .headers_mut()
            .insert("large", value.parse().unwrap());
        let response = soon(fixture.http2(WIKI).await.send_request(request)).await;
        assert_eq!(response.unwrap().status(), status);
    }
}

#[tokio::test]
async fn a_connection_has_100_streams() {
    let fixture = Fixture::start(long_limits(), vec![domain(WIKI, &[])]);
    let config = client_config(&rustls::version::TLS13, "h2");
    let stream = fixture
        .handshake(Ipv4Addr::LOCALHOST, WIKI, config)
        .await
        .unwrap();
    let (client, connection) = soon(h2::client::handshake(stream)).await.unwrap();
    tokio::spawn(connection);
    eventually(async || client.current_max_send_streams() == 100).await;
}

#[tokio::test]
async fn connections_are_limited_for_each_client_and_in_total() {
    let limits = Limits {
        connections: 3,
        connections_per_client: 2,
        ..long_limits()
    };
    let (fixture, _backend) = Fixture::with_backend(limits);
    let first = fixture.http1(WIKI).await;
    let _second = fixture.http1(WIKI).await;
    assert!(fixture.try_http1(Ipv4Addr::LOCALHOST, WIKI).await.is_err());

    let _third = fixture.try_http1(OTHER_CLIENT, WIKI).await.unwrap();
    assert!(fixture.try_http1(OTHER_CLIENT, WIKI).await.is_err());
    drop(first);
    eventually(async || fixture.try_http1(Ipv4Addr::LOCALHOST, WIKI).await.is_ok()).await;
}

#[test]
fn an_ipv6_client_is_its_whole_64() {
    let clients = Clients::new(Limits {
        connections_per_client: 1,
        ..long_limits()
    });
    let addresses = [
        "2001:db8::1",
        "2001:db8::f:0:0:2",
        "2001:db8:0:1::1",
        "::ffff:192.0.2.1",
        "::ffff:192.0.2.2",
    ];
    let slots = addresses.map(|address| clients.admit(address.parse().unwrap()));
    assert_eq!(
        slots.map(|slot| slot.is_some()),
        [true, false, true, true, true]
    );
}

#[tokio::test]
async fn the_open_requests_of_one_client_leave_room_for_another() {
    let (fixture, backend) = Fixture::with_backend(Limits {
        requests_per_client: 2,
        ..long_limits()
    });
    let mut flood = fixture.http2(WIKI).await;
    let open = [
        flood.send_request(http2_get(WIKI)),
        flood.send_request(http2_get(WIKI)),
    ];
    let _guests = [backend.request().await, backend.request().await];
    backend.serve("page");

    let mut same_client = fixture.http1(WIKI).await;
    assert_eq!(same_client.get(WIKI).await.0, 429);
    let mut other = fixture.try_http1(OTHER_CLIENT, WIKI).await.unwrap();
    assert_eq!(other.get(WIKI).await.0, 200);

    drop(open);
    eventually(async || same_client.get(WIKI).await.0 == 200).await;
}

#[tokio::test]
async fn one_name_gets_a_quarter_of_the_backend_sockets() {
    let hanging = TestBackend::listen();
    let working = TestBackend::listen();
    let domains = vec![
        domain(WIKI, &[hanging.address]),
        domain(SHOP, &[working.address]),
    ];
    let fixture = Fixture::start(
        Limits {
            backend_sockets: 4,
            ..long_limits()
        },
        domains,
    );
    working.serve("page");
    let mut first = fixture.http1(WIKI).await;
    first.ask("GET", WIKI, "").await;
    let _guest = hanging.request().await;

    let mut second = fixture.http1(WIKI).await;
    assert_eq!(second.get(WIKI).await.0, 503);
    assert_eq!(fixture.http1(SHOP).await.get(SHOP).await.0, 200);

    hanging.serve("page");
    drop(first);
    eventually(async || second.get(WIKI).await.0 == 200).await;
}
