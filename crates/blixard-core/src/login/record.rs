//! The secret from which nodes derive the keys that sign logins to guests.
//!
//! A rotation replaces the secret at once for VMs that have never started. Each other guest changes over in two steps.
//! At every moment the state names a secret that the guest trusts, so an interrupted rotation locks nobody out.
//!
//! ```text
//!          RotateLogins                   ReportLogin                ReportLogin, exclusive
//! current -------------> trusts earlier -------------> trusts both ------------------------> current
//! ```

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::VmId;

/// Random bytes from which the login keys of all VMs follow.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoginSecret(pub [u8; 32]);

impl fmt::Debug for LoginSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Logs may contain the debug text of a whole state or command.
        f.write_str("LoginSecret(..)")
    }
}

/// A login secret with its position among all that the cluster has had.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LoginGeneration {
    /// Number of rotations up to this secret. Number 0 is the secret of the documents, which release 0.2.0 uses.
    pub number: u64,
    /// The secret.
    pub secret: LoginSecret,
    /// True if `secret` is not the cluster's secret, but the private key derived from it for one VM. Snapshots and
    /// backups store this form, so that they reveal nothing about other VMs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_key_of_vm: bool,
}

impl LoginGeneration {
    pub(crate) fn new(number: u64, secret: LoginSecret) -> Self {
        Self {
            number,
            secret,
            is_key_of_vm: false,
        }
    }

    /// Returns this generation as the private key that follows from it for one VM.
    pub fn with_key_of_vm(self, key: [u8; 32]) -> Self {
        Self {
            secret: LoginSecret(key),
            is_key_of_vm: true,
            ..self
        }
    }
}

/// Login secrets of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Logins {
    /// The newest secret; `None` before the first rotation.
    pub current: Option<LoginGeneration>,
    /// VMs whose guests may still trust an earlier secret, each with the newest one that it certainly trusts.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub unfinished: BTreeMap<VmId, LoginGeneration>,
}
