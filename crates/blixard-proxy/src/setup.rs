//! The configuration that a node gives its proxy.

use std::fmt;
use std::net::SocketAddrV4;

use serde::{Deserialize, Serialize};

/// All domains that a host serves.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Setup {
    /// The domains, each name once.
    pub domains: Vec<Domain>,
}

/// One name, and the VMs that serve it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Domain {
    /// The name in lower-case ASCII, without a wildcard.
    pub name: String,
    /// Protocol between the proxy and the backends.
    pub protocol: BackendProtocol,
    /// Without a certificate, handshakes fail. Passthrough needs none.
    pub certificate: Option<Certificate>,
    /// Path that health checks request. Without a path, a health check only connects.
    pub health_path: Option<String>,
    /// Thumbprint of the ACME account for whose challenges port 80 answers.
    pub thumbprint: Option<String>,
    /// The VMs that should be running. Without any, requests get the status 503.
    pub backends: Vec<SocketAddrV4>,
}

/// Protocol between the proxy and a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackendProtocol {
    /// HTTP/1.1 without TLS.
    #[default]
    Http,
    /// HTTP/2 without TLS, as gRPC servers speak it.
    H2c,
    /// Passthrough: the backend terminates the client's TLS.
    Tls,
}

/// A certificate chain with its private key.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Certificate {
    /// The chain, which begins with the leaf.
    pub chain_pem: String,
    /// The private key, not encrypted.
    pub key_pem: String,
}

impl fmt::Debug for Certificate {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The chain is hidden too: before its check, it may come from a file that also has the key.
        formatter
            .debug_struct("Certificate")
            .finish_non_exhaustive()
    }
}
