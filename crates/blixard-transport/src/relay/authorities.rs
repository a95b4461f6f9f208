//! Certificate authorities for relays: those that browsers trust, and those that this host trusts.
//!
//! Reading those of the host takes several milliseconds. Most commands never connect to a relay, so the files are read
//! when the first certificate arrives.

use std::sync::{Arc, OnceLock};

use iroh_relay::tls::CaTlsConfig;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, Error, SignatureScheme};

pub(crate) fn authorities() -> CaTlsConfig {
    CaTlsConfig::custom_server_cert_verifier(Arc::new(|provider| {
        let verifier = OnceLock::new();
        Ok(Arc::new(LateVerifier { provider, verifier }))
    }))
}

/// Passes each check to iroh's verifier, which is created only at the first check.
#[derive(Debug)]
struct LateVerifier {
    provider: Arc<CryptoProvider>,
    verifier: OnceLock<Result<Arc<dyn ServerCertVerifier>, Error>>,
}

impl LateVerifier {
    fn verifier(&self) -> Result<Arc<dyn ServerCertVerifier>, Error> {
        self.verifier.get_or_init(|| self.load_verifier()).clone()
    }

    /// Creates a verifier that trusts the built-in authorities, and those of this host.
    fn load_verifier(&self) -> Result<Arc<dyn ServerCertVerifier>, Error> {
        let found = rustls_native_certs::load_native_certs();
        for error in found.errors {
            tracing::debug!(%error, "failed to read a certificate authority of this host");
        }
        CaTlsConfig::embedded()
            .with_extra_roots(found.certs)
            .server_cert_verifier(self.provider.clone())
            .map_err(|error| Error::General(error.to_string()))
    }
}

impl ServerCertVerifier for LateVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verifier()?
            .verify_server_cert(certificate, intermediates, name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier()?
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier()?
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let algorithms = &self.provider.signature_verification_algorithms;
        algorithms.supported_schemes()
    }
}
