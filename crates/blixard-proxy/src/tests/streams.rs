//! Tests of what lasts: streamed bodies, gRPC, WebSockets, and connections of a proxy that drains.

use std::convert::Infallible;
use std::time::Duration;

use http::{HeaderMap, Request, Response};
use http_body_util::BodyExt;
use hyper::body::{Frame, Incoming};
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, interval};

use super::fixture::*;
use super::wire::{Wire, eventually, soon};
use crate::limits::Limits;
use crate::{BackendProtocol, Domain};

const WEBSOCKET: &str = "Connection: keep-alive, Upgrade\r\nUpgrade: websocket\r\n";
const SHORT: Duration = Duration::from_millis(100);

async fn open_websocket(
    fixture: &Fixture,
    backend: &TestBackend,
) -> (impl Wire + use<>, TcpStream) {
    let mut client = fixture.http1(WIKI).await;
    client.ask("GET", WIKI, WEBSOCKET).await;
    let (mut guest, head) = backend.request().await;
    assert!(
        head.contains("connection: upgrade") && head.contains("upgrade: websocket"),
        "{head}"
    );

    // The first message shares a segment with the head.
    guest
        .put(&format!("HTTP/1.1 101 Switching\r\n{WEBSOCKET}\r\nhello"))
        .await;
    let head = client.head().await;
    assert!(
        head.starts_with("http/1.1 101") && head.contains("upgrade: websocket"),
        "{head}"
    );
    client.until("hello").await;
    (client, guest)
}

/// Waits until the proxy has closed a connection for being idle, so that older ones have been quiet for longer.
async fn outlast_idle_limit(fixture: &Fixture) {
    let mut idle = TcpStream::connect(fixture.http).await.unwrap();
    idle.get(WIKI).await;
    idle.closed().await;
}

#[tokio::test]
async fn a_websocket_survives_silence_a_change_of_routes_and_a_drain() {
    let (fixture, backend) = Fixture::with_backend(Limits {
        idle: SHORT,
        ..long_limits()
    });
    let (mut client, mut guest) = open_websocket(&fixture, &backend).await;

    outlast_idle_limit(&fixture).await;
    fixture.configure(vec![domain(SHOP, &[])]);
    fixture.proxy.draining.cancel();
    client.put("ping").await;
    guest.until("ping").await;
    guest.put("pong").await;
    client.until("pong").await;
    assert!(!fixture.proxy.clients.is_empty());

    // The slot becomes free although the backend never closes its side.
    client.shutdown().await.unwrap();
    guest.closed().await;
    eventually(async || fixture.proxy.clients.is_empty()).await;
}

#[tokio::test]
async fn an_upgrade_to_h2c_is_not_passed_on() {
    let (fixture, backend) = Fixture::with_backend(long_limits());
    let mut client = fixture.http1(WIKI).await;
    client
        .ask(
            "GET",
            WIKI,
            "Connection: Upgrade\r\nUpgrade: websocket, H2C\r\nHTTP2-Settings: AA\r\n",
        )
        .await;
    let (_, head) = backend.request().await;
    assert!(
        !head.contains("upgrade") && !head.contains("http2"),
        "{head}"
    );
}

#[tokio::test]
async fn each_event_arrives_at_once_also_after_silence() {
    let (fixture, backend) = Fixture::with_backend(Limits {
        idle: SHORT,
        ..long_limits()
    });
    let mut client = fixture.http1(WIKI).await;
    client.ask("GET", WIKI, "").await;
    let (mut guest, _) = backend.request().await;
    guest
        .put("HTTP/1.1 200 OK\r\nContent-Type: text/event-stream; charset=utf-8\r\n\r\n")
        .await;
    client.head().await;

    for event in ["data: 1\n\n", "data: 2\n\n"] {
        outlast_idle_limit(&fixture).await;
        guest.put(event).await;
        client.until(event).await;
    }

    // The backend learns that the client has gone.
    drop(client);
    guest.closed().await;
}

#[tokio::test]
async fn a_steady_upload_outlasts_every_time_limit() {
    let limit = Duration::from_secs(1);
    let limits = Limits {
        headers: limit,
        idle: limit,
        response: limit,
        ..long_limits()
    };
    let (fixture, backend) = Fixture::with_backend(limits);
    let mut client = fixture.http1(WIKI).await;
    client
        .ask(
            "POST",
            WIKI,
            "Transfer-Encoding: chunked\r\nExpect: 100-continue\r\n",
        )
        .await;
    let (mut guest, _) = backend.request().await;
    assert!(client.head().await.starts_with("http/1.1 100"));

    let end = Instant::now() + limit * 3 / 2;
    let mut pace = interval(limit / 50);
    while pace.tick().await < end {
        client.put("4\r\npart\r\n").await;
        guest.until("part\r\n").await;
    }
    client.put("0\r\n\r\n").await;
    guest.until("0\r\n\r\n").await;
    guest.reply(201, "").await;
    assert_eq!(client.status().await, 201);
}

#[tokio::test]
async fn a_client_that_reads_nothing_slows_the_backend_down_and_loses_nothing() {
    let (fixture, backend) = Fixture::with_backend(Limits {
        idle: SHORT,
        ..long_limits()
    });
    let mut client = fixture.http1(WIKI).await;
    client
        .put(&format!("GET / HTTP/1.0\r\nHost: {WIKI}\r\n\r\n"))
        .await;
    let (mut guest, _) = backend.request().await;
    guest.put("HTTP/1.1 200 OK\r\n\r\n").await;

    let mut sent = 0;
    while let Ok(written) = tokio::time::timeout(SHORT, guest.write(&[7; 1 << 16])).await {
        sent += written.unwrap();
        assert!(sent < 128 << 20, "the proxy buffers the response");
    }
    drop(guest);
    outlast_idle_limit(&fixture).await;

    client.head().await;
    let mut body = Vec::new();
    soon(client.read_to_end(&mut body)).await.unwrap();
    assert_eq!(body.len(), sent);
}

#[tokio::test]
async fn a_truncated_response_does_not_look_complete() {
    let (fixture, backend) = Fixture::with_backend(long_limits());
    let mut client = fixture.http2(WIKI).await;
    let response = client.send_request(http2_get(WIKI));
    let (mut guest, _) = backend.request().await;
    guest.until("0\r\n\r\n").await;
    guest
        .put("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\npart\r\n")
        .await;
    let response = soon(response).await.unwrap();
    drop(guest);
    assert!(soon(response.collect()).await.is_err());
}

/// Answers like a gRPC method that returns each message, and the trailers.
async fn echo(request: Request<Incoming>) -> Result<Response<Incoming>, Infallible> {
    assert_eq!(request.headers()["te"], "trailers");
    assert_eq!(request.uri(), "http://wiki.example.org/");
    Ok(Response::new(request.into_body()))
}

#[tokio::test]
async fn grpc_streams_in_both_directions_with_pauses_and_trailers() {
    let backend = TestBackend::listen();
    let grpc = Domain {
        protocol: BackendProtocol::H2c,
        ..domain(WIKI, &[backend.address])
    };
    let fixture = Fixture::start(
        Limits {
            idle: SHORT * 5,
            ..long_limits()
        },
        vec![grpc],
    );
    tokio::spawn(async move {
        let socket = TokioIo::new(backend.accept().await);
        http2::Builder::new(TokioExecutor::new())
            .serve_connection(socket, service_fn(echo))
            .await
    });

    let (frames, body) = open_body();
    let request = Request::post(format!("https://{WIKI}/"))
        .header("te", "trailers")
        .body(body);
    let mut client = fixture.http2(WIKI).await;
    let mut response = soon(client.send_request(request.unwrap())).await.unwrap();
    outlast_idle_limit(&fixture).await;
    frames
        .unbounded_send(Ok(Frame::data("message".into())))
        .unwrap();
    let frame = soon(response.frame()).await.unwrap().unwrap();
    assert_eq!(frame.into_data().unwrap(), "message");

    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", 0.into());
    let mut with_forged = trailers.clone();
    with_forged.insert("x-real-ip", 0.into());
    frames
        .unbounded_send(Ok(Frame::trailers(with_forged)))
        .unwrap();
    assert_eq!(
        soon(response.collect()).await.unwrap().trailers(),
        Some(&trailers)
    );
}

#[tokio::test]
async fn a_proxy_that_drains_answers_open_connections_and_then_closes_them() {
    let (fixture, backend) = Fixture::with_backend(long_limits());
    let mut http1 = fixture.http1(WIKI).await;
    let mut http2 = fixture.http2(WIKI).await;
    let open_response = http2.send_request(http2_get(WIKI));
    let (mut guest, _) = backend.request().await;
    backend.serve("late");

    fixture.proxy.draining.cancel();
    eventually(async || TcpStream::connect(fixture.https).await.is_err()).await;
    assert_eq!(http1.get(WIKI).await, (200, "late".to_owned()));
    http1.closed().await;

    guest.reply(200, "").await;
    assert_eq!(soon(open_response).await.unwrap().status(), 200);
    eventually(async || fixture.proxy.clients.is_empty()).await;
}
