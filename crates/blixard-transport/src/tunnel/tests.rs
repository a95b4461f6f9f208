//! Tunnels between real endpoints, with TCP connections in place of guests.

#![allow(clippy::unwrap_used)]

use std::net::Ipv4Addr;

use axum::body::Body;
use http::Request;
use tokio::net::{TcpListener, TcpStream};

use super::pool::TUNNEL_CONNECTIONS_MAX;
use super::*;
use crate::http::{Requests, send_for_tunnel, serve};
use crate::{Protocol, SecretKey, Transport, TransportConfig, handler};

/// Time limit on a busy host.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A client, and a node that connects each tunnel to `guests`.
struct Bench {
    client: Transport,
    node: Transport,
    guests: TcpListener,
}

impl Bench {
    async fn start() -> Self {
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
        let client = open().await;
        let node = open().await;
        let guests = TcpListener::bind("127.0.0.1:0").await.unwrap();
        node.access()
            .set_clients([(client.id(), blixard_core::ClientRole::Operator)]);
        client.learn(&node.address());

        let address = guests.local_addr().unwrap();
        let app = axum::Router::new().fallback(async move |request: Request<Body>| {
            let guest = Socket::new(std::net::TcpStream::connect(address).unwrap().into()).unwrap();
            tokio::spawn(async move {
                let mut client = Stream::new(hyper::upgrade::on(request).await.unwrap());
                if carry(
                    &mut client,
                    guest,
                    &Progress::default(),
                    std::future::ready(Ok(())),
                )
                .await
                .is_err()
                {
                    client.cut(Cut::Reset);
                }
            });
            (
                http::StatusCode::SWITCHING_PROTOCOLS,
                [("connection", "upgrade"), ("upgrade", "test")],
            )
        });
        let requests = Requests::new(1);
        node.serve(vec![(
            Protocol::Api,
            handler(move |connection| serve(requests.clone(), connection, app.clone())),
        )]);
        Self {
            client,
            node,
            guests,
        }
    }

    /// Opens a tunnel. Returns the ends of the client and of the guest.
    async fn tunnel(&self) -> (Stream, TcpStream) {
        let connection = self
            .client
            .connect_for_tunnel(self.node.id(), Protocol::Api)
            .await
            .unwrap();
        let request = Request::get("/")
            .header("connection", "upgrade")
            .header("upgrade", "test");
        let answer = send_for_tunnel(&connection, request.body(Body::empty()).unwrap())
            .await
            .unwrap();
        (
            Stream::new(hyper::upgrade::on(answer).await.unwrap()),
            self.guests.accept().await.unwrap().0,
        )
    }

    async fn close(self) {
        self.client.close().await;
        self.node.close().await;
    }
}

async fn read_all(mut stream: impl AsyncRead + Unpin) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    timeout(TIMEOUT, stream.read_to_end(&mut bytes))
        .await
        .unwrap()
        .map(|_| bytes)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tunnel_stays_half_open_for_its_client_and_ends_when_the_client_leaves() {
    let bench = Bench::start().await;
    let (mut tunnel, mut guest) = bench.tunnel().await;
    tunnel.write_all(&[7; 1 << 20]).await.unwrap();
    tunnel.shutdown().await.unwrap();
    assert_eq!(read_all(&mut guest).await.unwrap().len(), 1 << 20);
    guest.write_all(b"!").await.unwrap();
    assert_eq!(tunnel.read_u8().await.unwrap(), b'!');

    drop(tunnel);
    let is_closed = async { while guest.write_all(b"!").await.is_ok() {} };
    timeout(TIMEOUT, is_closed)
        .await
        .expect("the tunnel outlives its client");
    bench.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_of_either_end_reaches_the_other() {
    let bench = Bench::start().await;
    for answer in ["", "half of an answer"] {
        let (tunnel, mut guest) = bench.tunnel().await;
        guest.write_all(answer.as_bytes()).await.unwrap();
        drop(Socket::new(guest.into_std().unwrap().into()).unwrap());
        assert_eq!(
            Cut::of(&read_all(tunnel).await.unwrap_err()),
            Some(Cut::Reset)
        );
    }

    let (mut tunnel, guest) = bench.tunnel().await;
    tunnel.write_all(b"half of an upload").await.unwrap();
    drop(tunnel);
    assert_eq!(
        read_all(guest).await.unwrap_err().kind(),
        io::ErrorKind::ConnectionReset
    );
    bench.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn more_tunnels_than_connections_work_beside_stalled_ones() {
    let bench = Bench::start().await;
    let mut tunnels = Vec::new();
    // A node accepts 128 connections of a client.
    for _ in 0..10 * TUNNEL_CONNECTIONS_MAX {
        tunnels.push(bench.tunnel().await);
    }

    // These tunnels share one connection, and their guests read nothing. Together they exceed a client's usual window.
    for (tunnel, guest) in tunnels.iter_mut().step_by(TUNNEL_CONNECTIONS_MAX).take(3) {
        socket2::SockRef::from(&*guest)
            .set_recv_buffer_size(4096)
            .unwrap();
        while timeout(Duration::from_secs(1), tunnel.write_all(&[0; 64 << 10]))
            .await
            .is_ok()
        {}
    }
    for (tunnel, guest) in &mut tunnels[3 * TUNNEL_CONNECTIONS_MAX..] {
        let passed = async { tunnel.write_all(b"?").await.and(guest.read_u8().await) };
        assert_eq!(timeout(TIMEOUT, passed).await.unwrap().unwrap(), b'?');
    }
    bench.close().await;
}
