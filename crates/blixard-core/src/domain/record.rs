//! Settings of a domain, and the commands that change them.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::issuance::{Issuance, IssuanceStep, Renewal};
use crate::UnixMs;
use crate::vm::DomainName;

/// Settings that all VMs of one name share.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct DomainSettings {
    /// Without a certificate, the proxy fails each handshake for the name.
    pub certificate: Option<DomainCertificate>,
    /// Path that the proxy requests to check a VM. Without a value, it only connects.
    pub health_path: Option<String>,
    /// Progress towards the next certificate.
    pub issuance: Issuance,
}

/// Private key as text. Its `Debug` shows nothing of it, because logs may have commands.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PrivateKey(pub String);

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PrivateKey")
    }
}

/// Certificate with its private key. The node that has proposed it has checked both.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DomainCertificate {
    /// The certificate and those of its intermediate CAs.
    pub chain_pem: String,
    /// The private key, in PEM.
    pub key: PrivateKey,
    /// Name of the CA.
    pub issuer: String,
    /// End of its validity.
    pub expires_at: UnixMs,
    /// `None` for an uploaded certificate, which the cluster does not renew.
    pub renewal: Option<Renewal>,
}

/// Change of the settings of a domain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DomainChange {
    /// Replaces the settings that have a value here.
    Set {
        /// An uploaded certificate.
        certificate: Option<Box<DomainCertificate>>,
        /// Path of the health check. An empty text removes it.
        health_path: Option<String>,
    },
    /// Deletes the settings of a name that no VM has.
    Delete,
    /// Has the leader order a certificate now.
    Renew,
    /// Records a step of the leader, if the issuance still has this version.
    Step(u64, Box<IssuanceStep>),
}

impl DomainChange {
    /// Describes a user's change for the audit trail, without the key.
    pub(crate) fn audit_object(&self, name: &DomainName) -> Option<String> {
        match self {
            Self::Set {
                certificate,
                health_path,
            } => {
                let mut object = format!("domain {name}");
                if certificate.is_some() {
                    object += " certificate";
                }
                if let Some(path) = health_path {
                    object += &format!(" health={path}");
                }
                Some(object)
            }
            Self::Delete => Some(format!("delete domain {name}")),
            Self::Renew => Some(format!("renew domain {name}")),
            Self::Step(..) => None,
        }
    }
}
