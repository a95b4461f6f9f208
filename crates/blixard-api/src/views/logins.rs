//! Rotation of the secret for logins to guests.

use blixard_core::{VmId, VmName};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Progress of the rotation of the login secret.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RotationView {
    /// Number of the current secret. Each rotation raises it.
    pub generation: u64,
    /// VMs whose guests may still trust an earlier secret.
    pub unfinished: Vec<UnfinishedLoginView>,
}

/// A guest that may still trust an earlier login secret.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct UnfinishedLoginView {
    /// Id of the VM.
    pub id: VmId,
    /// Name of the VM.
    pub name: VmName,
    /// Public key of the authority that signs logins to the guest for now.
    pub trusted: String,
    /// Public key of the authority of the current secret, with its number as a comment.
    pub current: String,
    /// Public key of the authority that release 0.2.0 gives the guest. It has no comment.
    pub first: Option<String>,
}

impl UnfinishedLoginView {
    /// Creates the view of a guest without an authority of release 0.2.0.
    pub fn new(id: VmId, name: VmName, trusted: String, current: String) -> Self {
        Self {
            id,
            name,
            trusted,
            current,
            first: None,
        }
    }
}

/// Report that a guest trusts the current login secret.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ReportLogin {
    /// Id of the VM.
    pub id: VmId,
    /// Number of the secret. The report is refused unless it is the current one.
    pub generation: u64,
    /// True if the guest trusts no earlier secret.
    pub is_exclusive: bool,
}

impl ReportLogin {
    /// Creates a report.
    pub fn new(id: VmId, generation: u64, is_exclusive: bool) -> Self {
        Self {
            id,
            generation,
            is_exclusive,
        }
    }
}
