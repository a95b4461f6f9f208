//! Codes of errors. Programs branch on a code, and never on a message.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Cause of an error. Later releases add codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ErrorCode {
    /// The request is malformed, or exceeds a limit.
    InvalidRequest,
    /// One field or parameter of the request is wrong.
    InvalidField,
    /// The role of the caller does not allow the request.
    NotPermitted,
    /// The node's release does not have the route, or the feature level does not allow the request yet.
    NeedsUpgrade,
    /// An object does not exist.
    NotFound,
    /// The VM does not exist.
    VmNotFound,
    /// The image does not exist.
    ImageNotFound,
    /// The state of the cluster does not allow the request.
    Conflict,
    /// Another object has the name.
    NameTaken,
    /// Another request had the same id.
    RequestIdTaken,
    /// The object was changed since the caller has read it.
    StaleRevision,
    /// The cluster has as many objects of a kind as it may.
    LimitReached,
    /// No node has the resources, labels or hardware that the VM needs.
    DoesNotFit,
    /// A port of the host is in use.
    PortTaken,
    /// VMs need the object.
    InUse,
    /// VMs are placed on the node.
    NodeHasVms,
    /// The VM is protected against deletion.
    Protected,
    /// The guest does not run.
    NotRunning,
    /// The guest can do this only after a restart.
    NeedsRestart,
    /// An existing VM cannot get this property.
    NeedsNewVm,
    /// A node does not answer.
    Unavailable,
    /// The node stopped while it worked on the request. Another node can answer.
    NodeStopping,
    /// The cluster has no leader.
    NoLeader,
    /// The request may or may not have taken effect.
    OutcomeUnknown,
    /// The request was accepted, and has failed later.
    Failed,
    /// A time limit has passed.
    TimedOut,
    /// A user has cancelled the work, or has interrupted the command.
    Cancelled,
    /// Stored data is damaged or missing.
    Damaged,
    /// Blixard itself has failed.
    Internal,
    /// A node may not download from this address.
    AddressNotAllowed,
    /// The server, the network or the disk of the downloading host has failed.
    DownloadFailed,
    /// The project would exceed one of its limits.
    OverQuota,
    /// A code that only a newer release knows.
    #[default]
    #[serde(other)]
    Unknown,
}
