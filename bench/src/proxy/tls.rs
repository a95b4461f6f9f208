//! The benchmark's own client of TLS, for the loads that neither wrk nor h2load can make.

use std::io::Read;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use socket2::{Domain, Socket, Type};

use super::servers::CERTIFICATE;
use crate::site::Site;

pub(super) const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) type TlsStream = StreamOwned<ClientConnection, TcpStream>;

/// Opens connections to one domain of a proxy.
pub(super) struct Connector {
    config: Arc<ClientConfig>,
    name: &'static str,
    proxy: SocketAddr,
}

impl Connector {
    pub(super) fn new(site: &Site, name: &'static str, port: u16) -> Result<Self> {
        let certificate = CertificateDer::from_pem_file(site.cluster.dir().join(CERTIFICATE))?;
        let mut roots = RootCertStore::empty();
        roots.add(certificate)?;
        #[expect(deprecated, reason = "the product uses ring too")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Self {
            config: Arc::new(config),
            name,
            proxy: SocketAddr::from((site.host(0)?.address, port)),
        })
    }

    /// Connects from an address of the calling thread's host. The first read or write makes the handshake.
    pub(super) fn connect(&self, source: Ipv4Addr) -> Result<TlsStream> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.bind(&SocketAddr::from((source, 0)).into())?;
        socket.connect_timeout(&self.proxy.into(), TIMEOUT)?;
        socket.set_tcp_nodelay(true)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let session = ClientConnection::new(self.config.clone(), self.name.try_into()?)?;
        Ok(StreamOwned::new(session, socket.into()))
    }
}

pub(super) fn read_until(stream: &mut impl Read, end: &[u8]) -> Result<()> {
    let mut received = Vec::new();
    while !received.ends_with(end) {
        let mut chunk = [0; 2048];
        let length = stream.read(&mut chunk)?;
        ensure!(length > 0, "the proxy has closed the connection");
        received.extend(&chunk[..length]);
    }
    Ok(())
}
