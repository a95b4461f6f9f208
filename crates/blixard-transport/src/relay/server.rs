//! The relay server. It forwards packets only between keys that the access list admits.
//!
//! Each peer proves its key before the relay takes a packet from it. A peer that loses access is disconnected.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use blixard_core::EndpointId;
use blixard_runtime::tasks;
use http_body_util::Empty;
use iroh_relay::KeyCache;
use iroh_relay::defaults::DEFAULT_RELAY_QUIC_PORT;
use iroh_relay::server::http_server::{BytesBody, Handlers, RelayService, TlsConfig};
use iroh_relay::server::{
    Access, AccessControl, ClientRequest, ConnectionId, DEFAULT_CERT_RELOAD_INTERVAL, QuicConfig,
    Server, ServerConfig, reloading_resolver,
};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use super::super::AccessList;

/// Time limit for a peer to prove its key.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of connections that have not proven their key. Further ones wait in the kernel's queue.
const HANDSHAKES_MAX: usize = 256;
/// Size of the cache of valid keys, which saves checking the key of each packet.
const KEYS_MAX: usize = 4096;
/// Interval of checks for expired passes of connected peers.
const CHECK_EVERY: Duration = Duration::from_secs(60);

/// Access control of the relay.
#[derive(Debug)]
struct RelayAccess {
    access: AccessList,
    /// Connected peers, with the pass that each has shown.
    peers: Mutex<HashMap<ConnectionId, RelayPeer>>,
}

#[derive(Debug, Clone)]
struct RelayPeer {
    key: iroh::EndpointId,
    pass: Option<String>,
}

impl RelayAccess {
    fn refuse(&self, relay_peer: &RelayPeer) -> Option<&'static str> {
        self.access.refuse_relaying(
            &EndpointId(*relay_peer.key.as_bytes()),
            relay_peer.pass.as_deref(),
        )
    }

    /// Disconnects peers that have lost access, until the future is dropped.
    async fn disconnect_revoked(&self, service: &RelayService) {
        let mut changes = self.access.changes();
        loop {
            let peers = self.peers.lock().clone();
            for (connection, relay_peer) in peers {
                if let Some(reason) = self.refuse(&relay_peer) {
                    tracing::info!(peer = %relay_peer.key.fmt_short(), reason, "disconnected a peer that may no longer use this relay");
                    service
                        .clients()
                        .disconnect(relay_peer.key, Some(connection));
                }
            }
            let _ = tokio::time::timeout(CHECK_EVERY, changes.changed()).await;
        }
    }
}

impl AccessControl for RelayAccess {
    async fn on_connect(&self, request: &ClientRequest) -> Access {
        let relay_peer = RelayPeer {
            key: request.endpoint_id(),
            pass: request.auth_token(),
        };
        if let Some(reason) = self.refuse(&relay_peer) {
            tracing::debug!(peer = %relay_peer.key.fmt_short(), reason, "refused a peer that may not use this relay");
            return Access::Deny {
                reason: Some(reason.to_owned()),
            };
        }
        self.peers
            .lock()
            .insert(request.connection_id(), relay_peer);
        Access::Allow
    }

    fn on_disconnect(&self, _: iroh::EndpointId, connection: ConnectionId) {
        self.peers.lock().remove(&connection);
    }
}

/// Shuts down the relay service when the relay is dropped. Its connections would continue otherwise.
struct ShutdownOnDrop(RelayService);

impl Drop for ShutdownOnDrop {
    fn drop(&mut self) {
        let service = self.0.clone();
        // Without a runtime there are no connections left.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move { service.shutdown().await });
        }
    }
}

/// The certificate of a server. It is read again every day.
#[derive(Debug, Clone)]
pub struct Certificate(Arc<rustls::ServerConfig>);

impl Certificate {
    /// Reads a certificate chain and its key, both as PEM files.
    ///
    /// # Errors
    /// When one of them cannot be read, or is not valid.
    pub async fn read(chain: PathBuf, key: PathBuf) -> anyhow::Result<Self> {
        let what = format!(
            "read the certificate {} with its key {}",
            chain.display(),
            key.display()
        );
        let provider = crate::key_exchange::provider();
        let resolver =
            reloading_resolver(&provider, chain, key, DEFAULT_CERT_RELOAD_INTERVAL).await;
        let resolver = resolver
            .map_err(|error| anyhow::anyhow!("{error:#}"))
            .context(what)?;
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions();
        let config = config
            .context("choose versions of TLS")?
            .with_no_client_auth()
            .with_cert_resolver(resolver);
        Ok(Self(Arc::new(config)))
    }

    /// Returns the settings of a TLS server with this certificate.
    pub fn server_config(&self) -> Arc<rustls::ServerConfig> {
        self.0.clone()
    }

    /// Starts a server that tells endpoints their public address over QUIC. It runs until it is dropped.
    async fn serve_public_addresses(&self, ip: IpAddr) -> anyhow::Result<Server> {
        let mut quic = QuicConfig::new(SocketAddr::new(ip, DEFAULT_RELAY_QUIC_PORT));
        quic.server_config = Some((*self.0).clone());
        let mut config = ServerConfig::default();
        config.quic = Some(quic);
        Ok(Server::spawn(config).await?)
    }
}

/// Binds the port of a relay.
///
/// # Errors
/// When it cannot be bound.
pub async fn listen(address: IpAddr, port: u16) -> anyhow::Result<TcpListener> {
    if address.is_unspecified() {
        // This also accepts IPv4. Hosts without IPv6 bind the given address below.
        if let Ok(listener) = TcpListener::bind(SocketAddr::from(([0; 16], port))).await {
            return Ok(listener);
        }
    }
    let address = SocketAddr::new(address, port);
    TcpListener::bind(address)
        .await
        .with_context(|| format!("bind TCP {address}, the port of the relay"))
}

/// A port of a relay, for HTTPS with a certificate and otherwise for HTTP.
#[derive(Debug, Clone)]
pub struct RelayPort {
    /// Listener of the port.
    pub listener: Arc<TcpListener>,
    /// Certificate of the relay.
    pub certificate: Option<Certificate>,
}

impl RelayPort {
    /// Accepts connections until the future is dropped.
    async fn accept_connections(self, service: &RelayService, permits: &Arc<Semaphore>) {
        let mut address_server = None;
        if let (Some(certificate), Ok(address)) = (&self.certificate, self.listener.local_addr()) {
            match certificate.serve_public_addresses(address.ip()).await {
                Ok(server) => address_server = Some(server),
                Err(error) => {
                    tracing::warn!(
                        error = format!("{error:#}"),
                        "failed to start the QUIC service of the relay: nodes behind a NAT cannot learn their public address from it"
                    )
                }
            }
        }
        let tls = self
            .certificate
            .map(|certificate| TlsConfig::new(certificate.0));
        while let Ok(permit) = permits.clone().acquire_owned().await {
            match self.listener.accept().await {
                Ok((stream, _)) => {
                    let service = service.clone();
                    let tls = tls.clone();
                    tasks::spawn(async move {
                        service
                            .handle_connection(stream, tls, HANDSHAKE_TIMEOUT)
                            .await;
                        drop(permit);
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection to the relay");
                    // Most likely there are no free file descriptors. Wait until some are closed.
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
        drop(address_server);
    }
}

/// Runs a relay for the keys that the access list admits, until the future is dropped.
pub async fn serve(ports: Vec<RelayPort>, access: AccessList) {
    let mut handlers = Handlers::default();
    let answer = |_, response: http::response::Builder| {
        let nothing: BytesBody = Box::<Empty<_>>::default();
        response.body(nothing).map_err(Into::into)
    };
    // Endpoints use this request to measure how fast relays answer.
    handlers.insert((http::Method::GET, "/ping"), Box::new(answer));
    let relay_access = Arc::new(RelayAccess {
        access,
        peers: Mutex::default(),
    });
    let keys = KeyCache::new(KEYS_MAX);
    let service = RelayService::new(
        handlers,
        http::HeaderMap::new(),
        None,
        keys,
        relay_access.clone(),
        Arc::default(),
    );
    let _shutdown = ShutdownOnDrop(service.clone());
    let permits = Arc::new(Semaphore::new(HANDSHAKES_MAX));
    let accepting = ports
        .into_iter()
        .map(|port| port.accept_connections(&service, &permits));
    tokio::select! {
        _ = futures::future::join_all(accepting) => {}
        () = relay_access.disconnect_revoked(&service) => {}
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use blixard_core::SecretHash;

    use super::super::pass;
    use super::*;
    use crate::{PeerAddress, Protocol, SecretKey, Transport, TransportConfig, handler};

    const TIMEOUT: Duration = Duration::from_secs(60);

    async fn endpoint() -> Transport {
        let bind = vec![([127, 0, 0, 1], 0).into()];
        Transport::open(TransportConfig {
            key: SecretKey::generate(),
            bind,
            uses_relays: true,
        })
        .await
        .unwrap()
    }

    #[tokio::test]
    async fn unknown_keys_are_refused_and_peers_without_access_are_disconnected() {
        let listener = Arc::new(listen([127, 0, 0, 1].into(), 0).await.unwrap());
        let relay = format!("http://{}/", listener.local_addr().unwrap());
        let access = AccessList::default();
        let relaying = tokio::spawn(serve(
            vec![RelayPort {
                listener,
                certificate: None,
            }],
            access.clone(),
        ));
        let member = endpoint().await;
        let unknown_peer = endpoint().await;
        let joiner = endpoint().await;
        access.set_members([member.id()]);
        member.serve(vec![(
            Protocol::Join,
            handler(async |connection| drop(connection.closed().await)),
        )]);
        let found = async {
            while member.address().relay_url.is_none() {
                member.tend_relays([relay.clone()]).await;
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, found)
            .await
            .expect("the member has no relay");
        // Without direct addresses, so that only the relay is left.
        let there = PeerAddress {
            addresses: vec![],
            ..member.address()
        };
        assert!(
            unknown_peer.dial(&there, Protocol::Join).await.is_err(),
            "the relay admitted an unknown key"
        );
        let secret = SecretHash([7; 32]);
        access.set_passes([(pass(&secret), None)]);
        joiner.show_pass(&relay, &secret).await;
        let connection = joiner.dial(&there, Protocol::Join).await.unwrap();
        access.set_passes([]);
        tokio::time::timeout(TIMEOUT, connection.closed())
            .await
            .expect("a peer without access stayed connected");
        for endpoint in [member, unknown_peer, joiner] {
            endpoint.close().await;
        }
        relaying.abort();
    }
}
