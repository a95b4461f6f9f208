//! Domains of VMs, and the CAs that issue their certificates.

use std::net::IpAddr;

use blixard_core::{DomainName, DomainProtocol, NodeId, UnixMs, VmName};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Domain under which hosts serve VMs.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DomainView {
    /// The name.
    pub name: DomainName,
    /// Project that may use the name.
    pub project: String,
    /// VMs that share its requests.
    pub vms: Vec<VmName>,
    /// Protocol of these VMs. `null` without VMs.
    pub protocol: Option<DomainProtocol>,
    /// Nodes that run a proxy for the name.
    pub nodes: Vec<NodeId>,
    /// Public addresses of these nodes, as far as the cluster knows them.
    pub addresses: Vec<IpAddr>,
    /// Path that each proxy requests to check a VM.
    pub health_path: Option<String>,
    /// Certificate that the proxies present.
    pub certificate: Option<CertificateView>,
    /// True while the cluster tries to get a new certificate.
    pub is_ordering: bool,
    /// Reason why the name lacks a certificate or will lose it, with the next step.
    pub problem: Option<String>,
    /// Time of the next attempt after a failure.
    pub next_attempt_at: Option<UnixMs>,
}

impl DomainView {
    /// Describes a name that has nothing yet.
    pub fn new(name: DomainName, project: String) -> Self {
        Self {
            name,
            project,
            vms: Vec::new(),
            protocol: None,
            nodes: Vec::new(),
            addresses: Vec::new(),
            health_path: None,
            certificate: None,
            is_ordering: false,
            problem: None,
            next_attempt_at: None,
        }
    }
}

/// Certificate of a domain. No answer has its key.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CertificateView {
    /// Name of the CA.
    pub issuer: String,
    /// End of its validity.
    pub expires_at: UnixMs,
    /// Time at which the cluster renews it. `null` for an uploaded certificate.
    pub renews_at: Option<UnixMs>,
}

/// Change of a domain. A field without a value stays as it is.
#[derive(Clone, Default, JsonSchema, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct SetDomain {
    /// Certificate and the certificates of its intermediate CAs, in PEM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<String>,
    /// Private key in PEM. Without a value, `certificate` has it too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// Path of the health check, such as `/up`. An empty text removes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health_path: Option<String>,
}

impl std::fmt::Debug for SetDomain {
    /// Leaves out the fields that may have the key.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SetDomain")
            .field("health_path", &self.health_path)
            .finish_non_exhaustive()
    }
}

/// CA that issues certificates by ACME.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AuthorityView {
    /// Suffix of its names, or `default` for the names that no other CA has.
    pub suffix: String,
    /// URL of its ACME directory.
    pub directory: String,
    /// URL of the cluster's account, as a CAA record may name it.
    pub account: String,
    /// True while the account waits for its replacement, because a host has been removed.
    pub awaits_new_account: bool,
}

/// Request to use a CA.
#[derive(Debug, Clone, Default, JsonSchema, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct PutAuthority {
    /// URL of its ACME directory. Without a value, that of Let's Encrypt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
    /// Certificates in PEM that replace the hosts' roots for connections to the CA.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub roots: Option<String>,
    /// Address at which the CA can reach an admin.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub email: Option<String>,
    /// Agreement to the CA's terms of service. It has to be true.
    pub agrees_to_terms: bool,
}
