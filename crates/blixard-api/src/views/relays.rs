//! Access list of the cluster's relays.

use blixard_core::{EndpointId, UnixMs};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Keys and passes for which a relay of the cluster forwards packets.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct RelayedView {
    /// Public keys of members and clients.
    pub keys: Vec<EndpointId>,
    /// Passes of nodes that are joining.
    pub passes: Vec<PassView>,
}

/// Pass that the holder of a join ticket shows to a relay. It gives access to relays and to nothing else.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct PassView {
    /// Value of the pass, which is derived from the ticket's secret.
    pub pass: String,
    /// Time at which the pass expires; `null` if it does not expire.
    pub expires_at: Option<UnixMs>,
}
