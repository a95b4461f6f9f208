//! Tests of TLS: the choice of the certificate, fragmented handshakes, and passthrough.

use std::net::Ipv4Addr;
use std::sync::Arc;

use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ClientConnection, HandshakeKind};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::fixture::*;
use super::wire::{Wire, soon};
use crate::{BackendProtocol, Domain};

/// Returns a client that splits its messages into records of a few bytes.
fn fragmenting_client() -> Arc<ClientConfig> {
    let mut config = Arc::unwrap_or_clone(client_config(&TLS13, "http/1.1"));
    config.max_fragment_size = Some(32);
    Arc::new(config)
}

#[tokio::test]
async fn clients_with_tls_12_and_with_fragments_are_served() {
    let (fixture, backend) = Fixture::with_backend(long_limits());
    backend.serve("page");
    for config in [client_config(&TLS12, "http/1.1"), fragmenting_client()] {
        let mut client = fixture
            .handshake(Ipv4Addr::LOCALHOST, WIKI, config)
            .await
            .unwrap();
        assert_eq!(client.get(WIKI).await.0, 200);
    }
}

#[tokio::test]
async fn the_first_key_of_a_browser_is_accepted_without_a_further_round_trip() {
    let (fixture, _backend) = Fixture::with_backend(long_limits());
    let client = fixture.http1(WIKI).await;
    let kind = client.get_ref().1.handshake_kind();
    assert_eq!(kind, Some(HandshakeKind::Full));
}

#[tokio::test]
async fn a_bad_or_missing_certificate_fails_the_handshake_of_its_name_alone() {
    let fixture = Fixture::start(long_limits(), Vec::new());
    let mut mismatched = domain(SHOP, &[]);
    mismatched.certificate.as_mut().unwrap().key_pem =
        rcgen::KeyPair::generate().unwrap().serialize_pem();
    let without = Domain {
        certificate: None,
        ..domain("new.example.org", &[])
    };
    let domains = vec![mismatched, without, domain(WIKI, &[])];

    // The second round finds the routes unchanged.
    for _ in 0..2 {
        let reason = crate::CertificateError::KeyMismatch.to_string();
        assert_eq!(
            fixture.configure(domains.clone()),
            [(SHOP.to_owned(), reason)]
        );
    }
    // A client sends no name for an address.
    for name in [SHOP, "new.example.org", "unknown.example.org", "127.0.0.1"] {
        let error = fixture
            .try_http1(Ipv4Addr::LOCALHOST, name)
            .await
            .unwrap_err();
        assert!(
            error.to_string().contains("UnrecognisedName"),
            "{name}: {error}"
        );
    }
    fixture.http1(WIKI).await;

    assert_eq!(fixture.configure(vec![domain(SHOP, &[])]), []);
    fixture.http1(SHOP).await;
}

#[tokio::test]
async fn passthrough_relays_a_fragmented_hello_unchanged_with_the_address_of_the_client() {
    let backend = TestBackend::listen();
    let passthrough = Domain {
        protocol: BackendProtocol::Tls,
        certificate: None,
        ..domain(WIKI, &[backend.address])
    };
    let fixture = Fixture::start(long_limits(), vec![passthrough]);
    let mut tls = ClientConnection::new(fragmenting_client(), WIKI.try_into().unwrap()).unwrap();
    let mut hello = Vec::new();
    while tls.wants_write() {
        tls.write_tls(&mut hello).unwrap();
    }

    let mut client = fixture.tcp_from(OTHER_CLIENT).await;
    for segment in hello.chunks(3) {
        client.write_all(segment).await.unwrap();
        tokio::task::yield_now().await;
    }
    let mut guest = backend.accept().await;
    let mut received = vec![0; hello.len()];
    soon(guest.read_exact(&mut received)).await.unwrap();
    assert_eq!(received, hello);
    assert_eq!(
        fixture.router_requests.lock()[0].client,
        Some(OTHER_CLIENT.into())
    );

    // The backend can still answer after the client has closed its direction.
    client.put("last").await;
    client.shutdown().await.unwrap();
    assert_eq!(guest.closed().await, b"last");
    guest.put("answer").await;
    drop(guest);
    assert_eq!(client.closed().await, b"answer");
}
