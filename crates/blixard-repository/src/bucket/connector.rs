//! Opens the connections to an S3 server: TCP, the tunnel of a proxy, and TLS.
//!
//! reqwest would do the same, but hides its sockets, and uploads need them to yield to delay (`socket.rs`).

use std::error::Error;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use http::uri::Scheme;
use http::{HeaderValue, Uri};
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsConnector;
use tower::{Service, ServiceExt};

use super::socket::Socket;

/// Time limit for opening a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval of the probes on a silent connection, and their number. They find a server that has vanished.
const KEEPALIVE: Duration = Duration::from_secs(15);
const KEEPALIVE_PROBES: u32 = 3;
/// Time without an acknowledgement after which the kernel ends a connection.
#[cfg(target_os = "linux")]
const SILENCE_MAX: Duration = Duration::from_secs(30);

type Failure = Box<dyn Error + Send + Sync>;

trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

#[derive(Clone)]
pub(super) struct Connector {
    tls: TlsConnector,
    proxies: Arc<Matcher>,
}

/// An open connection.
pub(super) struct Stream {
    transport: Box<dyn Transport>,
    /// True if a proxy reads the requests, which then name the whole URL.
    is_proxied: bool,
}

impl Connector {
    pub(super) fn new(tls: ClientConfig, proxies: Matcher) -> Self {
        Self {
            tls: Arc::new(tls).into(),
            proxies: proxies.into(),
        }
    }

    /// Returns the login that each request to a URL must carry for its proxy. A tunnel needs it only once.
    pub(super) fn proxy_login(&self, url: &Uri) -> Option<HeaderValue> {
        if is_https(url) {
            return None;
        }
        self.proxies.intercept(url)?.basic_auth().cloned()
    }

    async fn connect(&self, server: Uri) -> Result<Stream, Failure> {
        let Some(proxy) = self.proxies.intercept(&server) else {
            let transport = self.open(server).await?;
            return Ok(Stream::direct(transport));
        };
        if !matches!(proxy.uri().scheme_str(), Some("http" | "https")) {
            return Err("the proxy must have a URL with http:// or https://".into());
        }
        if !is_https(&server) {
            return Ok(Stream {
                transport: self.open(proxy.uri().clone()).await?,
                is_proxied: true,
            });
        }

        let connector = self.clone();
        let to_proxy = tower::service_fn(move |proxy| {
            let connector = connector.clone();
            async move { connector.open(proxy).await.map(TokioIo::new) }
        });
        let mut tunnel = Tunnel::new(proxy.uri().clone(), to_proxy);
        if let Some(login) = proxy.basic_auth() {
            tunnel = tunnel.with_auth(login.clone());
        }
        let tunnel = tunnel.call(server.clone()).await?.into_inner();
        Ok(Stream::direct(self.encrypt(&server, tunnel).await?))
    }

    /// Connects to a server or a proxy, with TLS if its URL asks for that.
    async fn open(&self, url: Uri) -> Result<Box<dyn Transport>, Failure> {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        // The addresses of a name share this time, so that a dead one leaves time for the others.
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        tcp.set_keepalive(Some(KEEPALIVE));
        tcp.set_keepalive_interval(Some(KEEPALIVE));
        tcp.set_keepalive_retries(Some(KEEPALIVE_PROBES));
        #[cfg(target_os = "linux")]
        tcp.set_tcp_user_timeout(Some(SILENCE_MAX));

        let stream = tcp.oneshot(url.clone()).await?.into_inner();
        let name = format!("{}:{}", host_of(&url), stream.peer_addr()?.port());
        let socket = Box::new(Socket::new(stream, &name)?);
        if is_https(&url) {
            return self.encrypt(&url, socket).await;
        }
        Ok(socket)
    }

    async fn encrypt(
        &self,
        url: &Uri,
        plain: Box<dyn Transport>,
    ) -> Result<Box<dyn Transport>, Failure> {
        let name = ServerName::try_from(host_of(url).to_owned())?;
        Ok(Box::new(self.tls.connect(name, plain).await?))
    }
}

fn is_https(url: &Uri) -> bool {
    url.scheme() == Some(&Scheme::HTTPS)
}

/// Returns the host of a URL, without the brackets of an IPv6 address.
fn host_of(url: &Uri) -> &str {
    url.host().unwrap_or_default().trim_matches(['[', ']'])
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = Failure;
    type Future = BoxFuture<'static, Result<Self::Response, Failure>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Failure>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, server: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move {
            match tokio::time::timeout(CONNECT_TIMEOUT, connector.connect(server)).await {
                Ok(stream) => stream.map(TokioIo::new),
                Err(_) => Err("the connection timed out".into()),
            }
        })
    }
}

impl Stream {
    fn direct(transport: Box<dyn Transport>) -> Self {
        Self {
            transport,
            is_proxied: false,
        }
    }
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        Connected::new().proxy(self.is_proxied)
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.transport).poll_read(context, buffer)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.transport).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.transport).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.transport.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.transport).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.transport).poll_shutdown(context)
    }
}
