//! Trust in the certificates that an admin has given for a server.

use std::io;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};

/// Accepts each given certificate as an authority, and as that of the server itself.
///
/// A self-signed certificate usually calls itself an authority, and the usual check refuses that for a server.
#[derive(Debug)]
struct Verifier {
    given: Vec<CertificateDer<'static>>,
    by_authority: Arc<WebPkiServerVerifier>,
}

/// Returns the algorithms for TLS. It also makes them the default of the process, which reqwest needs.
pub fn crypto() -> Arc<CryptoProvider> {
    #[expect(deprecated, reason = "the successor of ring would be a second library")]
    let provider = rustls::crypto::ring::default_provider();
    // This fails only if the process has a default already, which is fine.
    let _ = provider.clone().install_default();
    Arc::new(provider)
}

/// Returns settings that trust only the certificates in a PEM text.
///
/// # Errors
/// When the text has no certificate.
pub fn trusting(pem: &str) -> io::Result<ClientConfig> {
    let text = "--ca-file has no certificate in the format PEM";
    let unreadable = || io::Error::new(io::ErrorKind::InvalidInput, text);
    let given: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|_| unreadable())?;
    let mut authorities = RootCertStore::empty();
    authorities.add_parsable_certificates(given.iter().cloned());
    let by_authority = WebPkiServerVerifier::builder_with_provider(authorities.into(), crypto())
        .build()
        .map_err(|_| unreadable())?;

    let verifier = Verifier {
        given,
        by_authority,
    };
    Ok(ClientConfig::builder_with_provider(crypto())
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth())
}

/// Returns true if an error says that a certificate was refused.
pub fn is_about_certificate(error: &(dyn std::error::Error + 'static)) -> bool {
    // An I/O error does not list the error inside it as its source.
    if let Some(inner) = error.downcast_ref().and_then(io::Error::get_ref) {
        return is_about_certificate(inner);
    }
    matches!(
        error.downcast_ref(),
        Some(rustls::Error::InvalidCertificate(_))
    )
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        // The handshake still proves that the server has the key of this certificate.
        if self.given.iter().any(|given| given == certificate) {
            return Ok(ServerCertVerified::assertion());
        }
        self.by_authority
            .verify_server_cert(certificate, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.by_authority
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.by_authority
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.by_authority.supported_verify_schemes()
    }
}
