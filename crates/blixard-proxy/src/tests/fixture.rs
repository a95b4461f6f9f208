//! A proxy with a mock router, and the clients and backends around it.

use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, LazyLock};

use blixard_hypervisor::router::BackendRequest;
use bytes::Bytes;
use futures::channel::mpsc;
use http::Request;
use http_body_util::StreamBody;
use hyper::body::Frame;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use rustls::{ClientConfig, NamedGroup, RootCertStore, SupportedProtocolVersion};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::mock_router;
use super::wire::{Wire, soon};
use crate::limits::Limits;
use crate::listeners::Listeners;
use crate::proxy::Proxy;
use crate::{Certificate, Domain, DomainStatistics, Setup, connection};

pub(crate) const WIKI: &str = "wiki.example.org";
pub(crate) const SHOP: &str = "shop.example.org";
pub(crate) const OTHER_CLIENT: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

pub(crate) static WILDCARD: LazyLock<rcgen::CertifiedKey<rcgen::KeyPair>> =
    LazyLock::new(|| rcgen::generate_simple_self_signed(["*.example.org".to_owned()]).unwrap());

pub(crate) type Frames = mpsc::UnboundedSender<Result<Frame<Bytes>, Infallible>>;
pub(crate) type TestBody = StreamBody<mpsc::UnboundedReceiver<Result<Frame<Bytes>, Infallible>>>;

/// Returns a body that ends when its sender is dropped.
pub(crate) fn open_body() -> (Frames, TestBody) {
    let (frames, receiver) = mpsc::unbounded();
    (frames, StreamBody::new(receiver))
}

pub(crate) fn http2_get(name: &str) -> Request<TestBody> {
    Request::get(format!("https://{name}/"))
        .body(open_body().1)
        .unwrap()
}

pub(crate) fn domain(name: &str, backends: &[SocketAddrV4]) -> Domain {
    Domain {
        name: name.to_owned(),
        certificate: Some(Certificate {
            chain_pem: WILDCARD.cert.pem(),
            key_pem: WILDCARD.signing_key.serialize_pem(),
        }),
        backends: backends.to_vec(),
        ..Domain::default()
    }
}

/// Returns limits whose times are so long that only those which a test shortens can pass.
pub(crate) fn long_limits() -> Limits {
    let hour = std::time::Duration::from_secs(3600);
    Limits {
        handshake: hour,
        headers: hour,
        idle: hour,
        response: hour,
        connect: hour,
        slow_connect: hour,
        probe_interval: hour,
        ..Limits::for_open_files(1 << 20)
    }
}

pub(crate) fn client_config(
    version: &'static SupportedProtocolVersion,
    alpn: &str,
) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add(WILDCARD.cert.der().clone()).unwrap();
    #[expect(deprecated, reason = "the proxy uses ring too")]
    let mut provider = rustls::crypto::ring::default_provider();
    // Like a browser, the client sends a key on X25519, and offers the other groups too.
    provider
        .kx_groups
        .sort_by_key(|group| group.name() != NamedGroup::X25519);
    let mut config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[version])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![alpn.into()];
    Arc::new(config)
}

pub(crate) struct Fixture {
    pub(crate) proxy: Arc<Proxy>,
    pub(crate) http: SocketAddr,
    pub(crate) https: SocketAddr,
    pub(crate) router_requests: Arc<Mutex<Vec<BackendRequest>>>,
}

impl Fixture {
    pub(crate) fn start(limits: Limits, domains: Vec<Domain>) -> Self {
        let proxy = Proxy::new(limits).unwrap();
        let (ours, theirs) = UnixStream::pair().unwrap();
        let router_requests = Arc::<Mutex<Vec<_>>>::default();
        let seen = router_requests.clone();
        std::thread::spawn(move || mock_router::serve(&ours, |request| seen.lock().push(request)));
        proxy.router.replace(theirs);
        proxy.routes.configure(Setup { domains });

        let listeners = Listeners {
            http: std::net::TcpListener::bind("127.0.0.1:0").unwrap(),
            https: std::net::TcpListener::bind("127.0.0.1:0").unwrap(),
        };
        connection::accept_on(&proxy, &listeners).unwrap();
        Self {
            proxy,
            http: listeners.http.local_addr().unwrap(),
            https: listeners.https.local_addr().unwrap(),
            router_requests,
        }
    }

    /// Starts a proxy that serves [`WIKI`] from one backend.
    pub(crate) fn with_backend(limits: Limits) -> (Self, TestBackend) {
        let backend = TestBackend::listen();
        (
            Self::start(limits, vec![domain(WIKI, &[backend.address])]),
            backend,
        )
    }

    pub(crate) fn configure(&self, domains: Vec<Domain>) -> Vec<(String, String)> {
        self.proxy.routes.configure(Setup { domains })
    }

    pub(crate) fn statistics(&self) -> DomainStatistics {
        self.proxy.routes.statistics().remove(WIKI).unwrap()
    }

    pub(crate) fn health(&self) -> Vec<bool> {
        self.statistics()
            .backends
            .iter()
            .map(|(_, is_healthy)| *is_healthy)
            .collect()
    }

    pub(crate) async fn tcp_from(&self, source: Ipv4Addr) -> TcpStream {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((source, 0).into()).unwrap();
        socket.set_nodelay(true).unwrap();
        socket.connect(self.https).await.unwrap()
    }

    pub(crate) async fn handshake(
        &self,
        source: Ipv4Addr,
        name: &str,
        config: Arc<ClientConfig>,
    ) -> io::Result<TlsStream<TcpStream>> {
        let name = name.to_owned().try_into().unwrap();
        soon(TlsConnector::from(config).connect(name, self.tcp_from(source).await)).await
    }

    pub(crate) async fn try_http1(
        &self,
        source: Ipv4Addr,
        name: &str,
    ) -> io::Result<TlsStream<TcpStream>> {
        self.handshake(
            source,
            name,
            client_config(&rustls::version::TLS13, "http/1.1"),
        )
        .await
    }

    pub(crate) async fn http1(&self, name: &str) -> TlsStream<TcpStream> {
        self.try_http1(Ipv4Addr::LOCALHOST, name).await.unwrap()
    }

    pub(crate) async fn http2(&self, name: &str) -> http2::SendRequest<TestBody> {
        let config = client_config(&rustls::version::TLS13, "h2");
        let stream = self
            .handshake(Ipv4Addr::LOCALHOST, name, config)
            .await
            .unwrap();
        let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
        let (sender, connection) = soon(handshake).await.unwrap();
        tokio::spawn(connection);
        sender
    }
}

/// Returns a socket that has a port. It refuses connections until it listens.
pub(crate) fn bound_socket() -> (TcpSocket, SocketAddrV4) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let port = socket.local_addr().unwrap().port();
    (socket, SocketAddrV4::new(Ipv4Addr::LOCALHOST, port))
}

pub(crate) struct TestBackend {
    pub(crate) address: SocketAddrV4,
    listener: TcpListener,
}

impl TestBackend {
    pub(crate) fn listen() -> Self {
        let (socket, address) = bound_socket();
        Self {
            address,
            listener: socket.listen(128).unwrap(),
        }
    }

    /// Returns a backend that never completes a connection, and the connection that fills its backlog.
    pub(crate) async fn unreachable() -> (Self, TcpStream) {
        let (socket, address) = bound_socket();
        let listener = socket.listen(0).unwrap();
        (
            Self { address, listener },
            TcpStream::connect(address).await.unwrap(),
        )
    }

    pub(crate) async fn accept(&self) -> TcpStream {
        let (socket, _) = soon(self.listener.accept()).await.unwrap();
        socket.set_nodelay(true).unwrap();
        socket
    }

    /// Returns the next new connection that has a request, with its head. It skips those of TCP probes.
    pub(crate) async fn request(&self) -> (TcpStream, String) {
        loop {
            let mut socket = self.accept().await;
            if let Some(head) = socket.try_until("\r\n\r\n").await {
                return (socket, head.to_lowercase());
            }
        }
    }

    /// Answers each request with `body`. Returns the status of the path `/up`, which the test may change.
    pub(crate) fn serve(self, body: &'static str) -> Arc<AtomicU16> {
        let health = Arc::new(AtomicU16::new(200));
        let shared = health.clone();
        tokio::spawn(async move {
            loop {
                tokio::spawn(answer_all(self.accept().await, body, shared.clone()));
            }
        });
        health
    }
}

async fn answer_all(mut socket: TcpStream, body: &str, health: Arc<AtomicU16>) {
    while let Some(head) = socket.try_until("\r\n\r\n").await {
        if head.starts_with("GET /up ") && head.contains(WIKI) {
            socket.reply(health.load(Ordering::SeqCst), "").await;
        } else {
            socket.reply(200, body).await;
        }
    }
}
