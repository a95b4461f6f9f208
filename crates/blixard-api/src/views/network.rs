//! The network of guests.

use std::net::Ipv4Addr;

use blixard_core::{CardDefinition, VmName};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Place of a VM in the private network.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PrivateCardView {
    /// Its address, which it keeps until its deletion.
    pub address: Ipv4Addr,
    /// All its published ports, also those on other nodes.
    pub publish: Vec<String>,
    /// True if only the VMs in `allow` may connect to it.
    pub isolate: bool,
    /// Its rules.
    pub allow: Vec<String>,
    /// Destinations outside that it may reach: `all`, `internet` or `none`.
    pub outbound: String,
}

impl PrivateCardView {
    /// Describes a card with its address.
    pub fn new(address: Ipv4Addr, card: &CardDefinition) -> Self {
        Self {
            address,
            publish: card.publish.iter().map(ToString::to_string).collect(),
            isolate: card.isolate,
            allow: card.allow.iter().map(ToString::to_string).collect(),
            outbound: card.outbound.to_string(),
        }
    }
}

/// Router of the guests on one node.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RouterView {
    /// Number of the node's VMs in the private network.
    pub guests: usize,
    /// Reason why the node has no router, although it needs one.
    pub failure: Option<String>,
    /// Those of the VMs that were started without a router, and therefore have the user-mode network.
    pub fallbacks: Vec<VmName>,
}
