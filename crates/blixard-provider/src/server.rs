//! The handshake with OpenTofu, and gRPC on a Unix socket.
//!
//! The socket is in a folder that only its user may enter. OpenTofu insists on TLS there, and pins the certificate that
//! the handshake names.

use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;

use anyhow::{Context, ensure};
use bytes::Bytes;
use data_encoding::BASE64_NOPAD;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{HeaderMap, Request, Response};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixListener;
use tokio::sync::{mpsc, oneshot};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use crate::calls::{Calls, respond};
use crate::{Call, Reply, Schemas};

/// Variable that OpenTofu and Terraform set for their plugins.
const PLUGIN_VARIABLE: &str = "TF_PLUGIN_MAGIC_COOKIE";
/// Variable with their own certificate, if they want TLS.
const CERTIFICATE_VARIABLE: &str = "PLUGIN_CLIENT_CERT";
const PROVIDER_SERVICE: &str = "/tfplugin6.Provider/";
const SHUTDOWN: &str = "/plugin.GRPCController/Shutdown";
/// Longest request. One has up to three copies of a resource, and a VM has at most 64 KiB of user data.
const REQUEST_BYTES_MAX: usize = 4 << 20;
/// Requests that are served at once. OpenTofu sends ten unless its user asks for more.
const STREAMS_MAX: u32 = 256;
/// Bytes before a message of gRPC: a flag for compression, and the length.
const PREFIX_BYTES: usize = 5;
/// Status codes of gRPC.
const OK: u16 = 0;
const INVALID_ARGUMENT: u16 = 3;
const UNIMPLEMENTED: u16 = 12;

/// Returns true if OpenTofu or Terraform has started this process.
pub fn is_started_as_plugin() -> bool {
    std::env::var_os(PLUGIN_VARIABLE).is_some()
}

struct Server {
    schemas: Schemas,
    calls: Calls,
    shutdown: CancellationToken,
}

/// Serves OpenTofu until it ends the provider, or closes its connection.
///
/// `announce` gets the line of the handshake, which OpenTofu expects on the standard output.
///
/// # Errors
/// When the socket cannot be opened.
pub async fn serve(
    schemas: Schemas,
    calls: mpsc::Sender<(Call, oneshot::Sender<Reply>)>,
    announce: impl FnOnce(&str),
) -> anyhow::Result<()> {
    let private = std::fs::Permissions::from_mode(0o700);
    let folder = tempfile::Builder::new().permissions(private).tempdir();
    let folder = folder.context("create a folder for the socket")?;
    let path = folder.path().join("socket");
    let listener =
        UnixListener::bind(&path).with_context(|| format!("listen on {}", path.display()))?;
    let tls = std::env::var_os(CERTIFICATE_VARIABLE).map(|_| own_certificate());
    let (acceptor, certificate) = tls.transpose()?.unzip();

    let certificate = certificate.unwrap_or_default();
    // Fields: version of the handshake, version of the plugin protocol, kind of socket, address, transport,
    // certificate.
    announce(&format!("1|6|unix|{}|grpc|{certificate}", path.display()));

    let server = Arc::new(Server {
        schemas,
        calls,
        shutdown: CancellationToken::new(),
    });
    // OpenTofu opens only one connection. The provider ends when that closes, so it does not outlive an OpenTofu that
    // was killed.
    let (stream, _) = listener.accept().await.context("wait for OpenTofu")?;
    let served = async {
        match acceptor {
            Some(acceptor) => {
                server
                    .serve_connection(acceptor.accept(stream).await?)
                    .await
            }
            None => server.serve_connection(stream).await,
        }
    };
    served.await.context("serve OpenTofu")
}

/// Returns the settings of TLS with a new certificate, and that certificate as the handshake has it.
fn own_certificate() -> anyhow::Result<(TlsAcceptor, String)> {
    let key = rcgen::KeyPair::generate().context("generate a key")?;
    let certificate = rcgen::CertificateParams::new(["localhost".to_owned()])?.self_signed(&key)?;
    let text = BASE64_NOPAD.encode(certificate.der());

    let secret = rustls::pki_types::PrivatePkcs8KeyDer::from(key.serialize_der());
    #[expect(deprecated, reason = "the successor of ring would be a second library")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], secret.into())?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok((Arc::new(config).into(), text))
}

impl Server {
    async fn serve_connection(
        self: &Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin,
    ) -> anyhow::Result<()> {
        let mut builder = h2::server::Builder::new();
        builder.max_concurrent_streams(STREAMS_MAX);
        let mut connection = builder.handshake::<_, Bytes>(stream).await?;
        loop {
            let accepted = tokio::select! {
                // The connection sends the last response before the provider ends.
                biased;
                accepted = connection.accept() => accepted,
                () = self.shutdown.cancelled() => None,
            };
            let Some(Ok((request, response))) = accepted else {
                return Ok(());
            };
            tokio::spawn(self.clone().serve_request(request, response));
        }
    }

    async fn serve_request(
        self: Arc<Self>,
        request: Request<RecvStream>,
        response: SendResponse<Bytes>,
    ) {
        let (head, body) = request.into_parts();
        let path = head.uri.path();
        let answer = match path.strip_prefix(PROVIDER_SERVICE) {
            Some(method) => self.answer(method, body).await,
            None => Ok((path == SHUTDOWN).then(Vec::new)),
        };
        // OpenTofu may have cancelled the request.
        let _ = send(response, answer);
        if path == SHUTDOWN {
            self.shutdown.cancel();
        }
    }

    async fn answer(&self, method: &str, mut body: RecvStream) -> anyhow::Result<Option<Vec<u8>>> {
        let mut bytes = Vec::new();
        while let Some(chunk) = body.data().await.transpose()? {
            ensure!(
                bytes.len() + chunk.len() <= REQUEST_BYTES_MAX,
                "the request has more than {REQUEST_BYTES_MAX} bytes"
            );
            body.flow_control().release_capacity(chunk.len())?;
            bytes.extend_from_slice(&chunk);
        }
        let message = bytes.get(PREFIX_BYTES..).filter(|_| bytes[0] == 0);
        let message = message.context("the request is incomplete or compressed")?;
        respond(&self.schemas, &self.calls, method, message).await
    }
}

fn send(
    mut response: SendResponse<Bytes>,
    answer: anyhow::Result<Option<Vec<u8>>>,
) -> anyhow::Result<()> {
    let head = Response::builder().header("content-type", "application/grpc");
    let mut stream = response.send_response(head.body(())?, false)?;
    let mut trailers = HeaderMap::new();
    let status = match answer {
        Ok(Some(message)) => {
            let length = u32::try_from(message.len())?.to_be_bytes();
            stream.send_data([&[0][..], &length, &message].concat().into(), false)?;
            OK
        }
        Ok(None) => UNIMPLEMENTED,
        Err(error) => {
            // A header has only printable characters of ASCII, and gRPC escapes with the percent sign.
            let is_plain = |c: char| c == ' ' || c.is_ascii_graphic() && c != '%';
            let text = format!("{error:#}").replace(|c| !is_plain(c), "?");
            trailers.insert("grpc-message", text.parse()?);
            INVALID_ARGUMENT
        }
    };
    trailers.insert("grpc-status", status.into());
    Ok(stream.send_trailers(trailers)?)
}
