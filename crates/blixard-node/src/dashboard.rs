//! Serves the web dashboard on the network, with TLS. A browser logs in with a link that a client has asked for, and then
//! has the rights of that client.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use blixard_api::{DashboardLinkView, LocalApi};
use blixard_core::{EndpointId, NodeId};
use blixard_transport::relay::Certificate;
use blixard_transport::write_private;
use blixard_ui::{ImageTools, Logins, SignOnPages};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use sha2::{Digest, Sha256};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use crate::config::UiConfig;
use crate::listener;

/// Time in which a link has to be opened.
const LINK_VALID_FOR: Duration = Duration::from_secs(600);
/// Time limit for the handshake of TLS.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Open port of the dashboard. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Dashboard {
    listener: Arc<TcpListener>,
    address: SocketAddr,
    url: Option<String>,
    tls: TlsAcceptor,
    /// SHA-256 fingerprint of the node's self-signed certificate. `None` if `ui.certificate` is set.
    fingerprint: Option<String>,
    logins: Logins,
    tools: Option<ImageTools>,
}

/// Ends all sessions when it is dropped. Their streams would hold the files of a node that stops.
struct Serving(Logins);

impl Drop for Serving {
    fn drop(&mut self) {
        self.0.end_sessions();
    }
}

/// Creates the node's own certificate and key in one file, unless it exists. Returns the certificate's fingerprint.
fn own_certificate(path: &Path, node: NodeId) -> anyhow::Result<String> {
    if !path.exists() {
        // Browsers do not support the algorithm of the node's key, so this one is separate.
        let key = rcgen::KeyPair::generate().context("generate a key")?;
        let mut parameters = rcgen::CertificateParams::new([format!("blixard-node-{node}")])?;
        parameters
            .distinguished_name
            .push(rcgen::DnType::CommonName, format!("Blixard node {node}"));
        let certificate = parameters
            .self_signed(&key)
            .context("sign the certificate")?;
        write_private(path, (certificate.pem() + &key.serialize_pem()).as_bytes())?;
    }
    let certificate =
        CertificateDer::from_pem_file(path).with_context(|| format!("read {}", path.display()))?;
    Ok(Sha256::digest(&certificate)
        .iter()
        .map(|byte| format!("{byte:02X}"))
        .collect::<Vec<_>>()
        .join(":"))
}

impl Dashboard {
    /// Binds the port and reads the certificate, if the settings have a dashboard. `own` is the file for the node's own
    /// certificate.
    pub(crate) async fn open(
        config: &UiConfig,
        own: &Path,
        node: NodeId,
        tools: Option<ImageTools>,
    ) -> anyhow::Result<Option<Self>> {
        let Some(address) = config.address()? else {
            return Ok(None);
        };
        let (certificate, fingerprint) = match (config.certificate.clone(), config.key.clone()) {
            (Some(chain), Some(key)) => (
                Certificate::read(chain, key)
                    .await
                    .context("use ui.certificate")?,
                None,
            ),
            _ => {
                let read = async {
                    let fingerprint = own_certificate(own, node)?;
                    anyhow::Ok((
                        Certificate::read(own.to_owned(), own.to_owned()).await?,
                        Some(fingerprint),
                    ))
                };
                read.await
                    .context("use the certificate of the dashboard; without its file, the node makes a new one")?
            }
        };
        let listener = listener::bind(address)
            .await
            .with_context(|| format!("bind TCP {address} for ui.listen"))?;
        let address = SocketAddr::new(
            address.ip(),
            listener.local_addr().context("read the port")?.port(),
        );
        let listener = Arc::new(listener);
        let tls = certificate.server_config().into();
        Ok(Some(Self {
            listener,
            address,
            url: config.url.clone(),
            tls,
            fingerprint,
            logins: Logins::default(),
            tools,
        }))
    }

    /// Returns the URL of the dashboard, without a slash at its end. `own` has the addresses of this node.
    pub(crate) fn url(&self, own: &[SocketAddr]) -> String {
        let mut host = self.address.ip();
        // A browser cannot use an unspecified address, so the URL gets one of the node's addresses: preferably not a
        // loopback address, and then preferably IPv4.
        if host.is_unspecified()
            && let Some(best) = own
                .iter()
                .min_by_key(|address| (address.ip().is_loopback(), address.is_ipv6()))
        {
            host = best.ip();
        }
        match &self.url {
            Some(url) => url.trim_end_matches('/').to_owned(),
            None => format!("https://{}", SocketAddr::new(host, self.address.port())),
        }
    }

    /// Returns a link that logs in as `client`.
    pub(crate) fn link(
        &self,
        client: EndpointId,
        own: &[SocketAddr],
    ) -> anyhow::Result<DashboardLinkView> {
        let link = self.logins.link(&self.url(own), client, LINK_VALID_FOR)?;
        Ok(DashboardLinkView {
            link,
            valid_s: LINK_VALID_FOR.as_secs(),
            fingerprint: self.fingerprint.clone(),
        })
    }

    /// Serves browsers until this future is dropped.
    pub(crate) async fn run(self, api: LocalApi, sign_on: SignOnPages, node: NodeId) {
        let _serving = Serving(self.logins.clone());
        let pages =
            blixard_ui::Dashboard::of_node(api, self.logins.clone(), self.address.port(), node)
                .with_tools(self.tools)
                .with_sign_on(sign_on);
        tracing::info!(address = %self.address, "serving the dashboard; `blixard ui --host {node}` prints a link to it");
        let serve = |stream: TcpStream, from| {
            // Without the option, keystrokes of a console are only slower.
            let _ = stream.set_nodelay(true);
            let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, self.tls.accept(stream));
            let pages = pages.clone();
            async move {
                // A handshake fails when a browser distrusts the certificate, which it tells its user.
                if let Ok(Ok(stream)) = handshake.await {
                    pages.serve(stream, from).await;
                }
            }
        };
        listener::accept(&self.listener, serve).await;
    }
}
