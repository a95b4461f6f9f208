//! Tests of what a backend and a client see of each other's messages, and of the answers of the proxy itself.

use std::os::unix::net::UnixStream;

use http::header::COOKIE;
use tokio::net::TcpStream;

use super::fixture::*;
use super::wire::{Wire, soon};

#[tokio::test]
async fn forged_and_hop_by_hop_headers_never_reach_the_backend() {
    let (fixture, backend) = Fixture::with_backend(long_limits());
    let mut client = fixture.http1(WIKI).await;
    let headers = "X-Forwarded-For: forged\r\nX_Forwarded_For: forged\r\nx-forwarded_ssl: forged\r\n\
        Forwarded: for=forged\r\nX-Real-IP: forged\r\nX_Real_IP: forged\r\nKeep-Alive: forged\r\n\
        Connection: X-Hop, X-Forwarded-For, Host\r\nX-Hop: forged\r\nX-Kept: yes\r\n";
    client.ask("GET", WIKI, headers).await;

    let (mut guest, head) = backend.request().await;
    let mut lines = Vec::from_iter(head.trim_end().lines());
    lines.sort_unstable();
    let expected = [
        "get / http/1.1",
        "host: wiki.example.org",
        "x-forwarded-for: 127.0.0.1",
        "x-forwarded-host: wiki.example.org",
        "x-forwarded-proto: https",
        "x-kept: yes",
    ];
    assert_eq!(lines, expected);

    guest.put("HTTP/1.0 204 No Content\r\nConnection: close, X-Hop\r\nX-Hop: 1\r\nX-Kept: yes\r\n\r\n").await;
    let head = client.head().await;
    assert!(
        head.starts_with("http/1.1 204") && head.contains("x-kept"),
        "{head}"
    );
    assert!(!head.contains("x-hop") && !head.contains("close"), "{head}");
}

#[tokio::test]
async fn cookies_of_http2_are_joined_for_http1() {
    let (fixture, backend) = Fixture::with_backend(long_limits());
    let mut request = http2_get(WIKI);
    request.headers_mut().append(COOKIE, "a=1".parse().unwrap());
    request.headers_mut().append(COOKIE, "b=2".parse().unwrap());
    let mut client = fixture.http2(WIKI).await;
    let _response = client.send_request(request);

    let (_, head) = backend.request().await;
    assert!(head.contains("\r\ncookie: a=1; b=2\r\n"), "{head}");
    assert!(head.contains("\r\nhost: wiki.example.org\r\n"), "{head}");
}

#[tokio::test]
async fn a_coalesced_request_reaches_no_backend() {
    let backend = TestBackend::listen();
    let domains = vec![
        domain(WIKI, &[backend.address]),
        domain(SHOP, &[backend.address]),
    ];
    let fixture = Fixture::start(long_limits(), domains);
    backend.serve("page");

    let response = soon(fixture.http2(WIKI).await.send_request(http2_get(SHOP))).await;
    assert_eq!(response.unwrap().status(), 421);
    let mut client = fixture.http1(WIKI).await;
    assert_eq!(client.get(SHOP).await.0, 421);
    assert!(fixture.router_requests.lock().is_empty());

    assert_eq!(client.get("WIKI.example.org.:443").await.0, 200);
    fixture.configure(Vec::new());
    assert_eq!(client.get(WIKI).await.0, 421);
}

#[tokio::test]
async fn a_pooled_connection_serves_only_its_own_domain() {
    let backend = TestBackend::listen();
    let domains = vec![
        domain(WIKI, &[backend.address]),
        domain(SHOP, &[backend.address]),
    ];
    let fixture = Fixture::start(long_limits(), domains);
    backend.serve("page");

    for (name, connections) in [(WIKI, 1), (WIKI, 1), (SHOP, 2), (WIKI, 2)] {
        assert_eq!(fixture.http1(name).await.get(name).await.0, 200);
        assert_eq!(fixture.router_requests.lock().len(), connections);
    }
}

#[tokio::test]
async fn ambiguous_requests_and_connect_are_refused() {
    let (fixture, backend) = Fixture::with_backend(long_limits());
    backend.serve("page");
    let cases = [
        ("CONNECT NAME:443 HTTP/1.1\r\nHost: NAME:443", 405),
        ("GET / HTTP/1.1", 400),
        (
            "GET / HTTP/1.1\r\nHost: NAME\r\nHost: shop.example.org",
            400,
        ),
        ("GET https://NAME/ HTTP/1.1\r\nHost: shop.example.org", 400),
        ("GET / HTTP/1.1\r\nHost: user@NAME", 400),
        ("GET / HTTP/1.1\r\nHost: NAME:text", 400),
        (
            "PUT / HTTP/1.1\r\nHost: NAME\r\nContent-Length: 1\r\nContent-Length: 2",
            400,
        ),
        (
            "PUT / HTTP/1.1\r\nHost: NAME\r\nTransfer-Encoding: gzip, chunked",
            400,
        ),
        (
            "PUT / HTTP/1.1\r\nHost: NAME\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: chunked",
            400,
        ),
    ];
    for (request, status) in cases {
        let mut client = fixture.http1(WIKI).await;
        client
            .put(&format!("{}\r\n\r\n", request.replace("NAME", WIKI)))
            .await;
        assert_eq!(client.status().await, status, "{request}");
    }
    assert!(fixture.router_requests.lock().is_empty());
}

#[tokio::test]
async fn a_request_with_two_framings_is_sent_with_one_and_ends_its_connection() {
    let (fixture, backend) = Fixture::with_backend(long_limits());
    let mut client = fixture.http1(WIKI).await;
    client
        .ask(
            "GET",
            WIKI,
            "Content-Length: 3\r\nTransfer-Encoding: chunked\r\n",
        )
        .await;
    client.put("4\r\nbody\r\n0\r\n\r\n").await;

    let (mut guest, head) = backend.request().await;
    assert!(
        head.contains("transfer-encoding: chunked") && !head.contains("content-length"),
        "{head}"
    );
    assert_eq!(guest.until("0\r\n\r\n").await, "4\r\nbody\r\n0\r\n\r\n");
    guest.reply(200, "").await;
    assert_eq!(client.status().await, 200);
    client.closed().await;
}

#[tokio::test]
async fn port_80_redirects_only_known_names() {
    let (fixture, _backend) = Fixture::with_backend(long_limits());
    let mut client = TcpStream::connect(fixture.http).await.unwrap();
    client
        .put("POST //a?b=c HTTP/1.1\r\nHost: Wiki.example.org:80\r\n\r\n")
        .await;
    let head = client.head().await;
    assert!(head.starts_with("http/1.1 308"), "{head}");
    assert!(
        head.contains("location: https://wiki.example.org//a?b=c\r\n"),
        "{head}"
    );
    assert_eq!(client.get(SHOP).await.0, 404);
}

#[tokio::test]
async fn the_redirect_never_blocks_a_challenge() {
    let mut wiki = domain(WIKI, &[]);
    wiki.certificate = None;
    wiki.thumbprint = Some("thumb".to_owned());
    let fixture = Fixture::start(long_limits(), vec![wiki, domain(SHOP, &[])]);
    let mut client = TcpStream::connect(fixture.http).await.unwrap();
    for (name, token, status, body) in [
        (WIKI, "a-Z_9", 200, "a-Z_9.thumb"),
        (WIKI, "%3Cscript%3E", 308, ""),
        (WIKI, "", 308, ""),
        (SHOP, "a", 308, ""),
    ] {
        let path = format!("/.well-known/acme-challenge/{token}");
        let request = format!("GET {path} HTTP/1.1\r\nHost: {name}\r\n\r\n");
        client.put(&request).await;
        assert_eq!(client.response().await, (status, body.to_owned()));
    }
}

#[tokio::test]
async fn each_fault_of_a_backend_has_its_status_and_is_counted() {
    let fixture = Fixture::start(long_limits(), vec![domain(WIKI, &[])]);
    let mut client = fixture.http1(WIKI).await;
    let text = "503 Service Unavailable. The application is not running.\n";
    assert_eq!(client.get(WIKI).await, (503, text.to_owned()));

    let (_refusing, address) = bound_socket();
    fixture.configure(vec![domain(WIKI, &[address])]);
    assert_eq!(client.get(WIKI).await.0, 502);

    let backend = TestBackend::listen();
    fixture.configure(vec![domain(WIKI, &[backend.address])]);
    for (reply, status) in [
        ("SSH-2.0\r\n\r\n", 502),
        (
            "HTTP/1.1 101 Unasked\r\nConnection: upgrade\r\nUpgrade: h2c\r\n\r\n",
            502,
        ),
        ("HTTP/1.0 500 Bug\r\nContent-Length: 0\r\n\r\n", 500),
        ("HTTP/1.0 404 Missing\r\nContent-Length: 0\r\n\r\n", 404),
    ] {
        client.ask("GET", WIKI, "").await;
        backend.request().await.0.put(reply).await;
        assert_eq!(client.status().await, status);
    }

    fixture.proxy.router.replace(UnixStream::pair().unwrap().0);
    assert!(!fixture.proxy.router.is_connected());
    assert_eq!(client.get(WIKI).await.0, 503);

    let statistics = fixture.statistics();
    assert_eq!((statistics.requests, statistics.errors), (7, 6));
    assert!(statistics.latency_us_sum > 0);
}
