//! The network of guests.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use blixard_core::{CardDefinition, LanDefinition, LanName, NodeId, Subnet, VmId, VmName};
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
    /// Domains under which hosts serve it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub domains: Vec<String>,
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
            domains: card.domains.iter().map(ToString::to_string).collect(),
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
    /// LANs that the node cannot give to guests, each with the reason and the next step.
    #[serde(default)]
    pub unusable_lans: BTreeMap<LanName, String>,
}

/// Card of a VM in a LAN.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LanCardView {
    /// The LAN.
    pub network: LanName,
    /// Hardware address of the card.
    pub mac: String,
    /// Its static address; `null` for DHCP.
    pub ip: Option<String>,
}

impl LanCardView {
    /// Describes a card of a VM.
    pub fn new(vm: VmId, network: &LanName, card: &CardDefinition) -> Self {
        Self {
            network: network.clone(),
            mac: card.lan_mac(vm).to_string(),
            ip: card.ip.map(|ip| ip.to_string()),
        }
    }
}

/// A LAN.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LanView {
    /// Its name.
    pub name: LanName,
    /// Name of its bridge.
    pub bridge: String,
    /// Its VLAN.
    pub vlan: Option<u16>,
    /// Nodes that can connect guests to it.
    pub nodes: Vec<NodeId>,
    /// VMs that have a card in it.
    pub vms: Vec<VmName>,
}

impl LanView {
    /// Describes a LAN without nodes and VMs.
    pub fn new(lan: &LanDefinition) -> Self {
        Self {
            name: lan.name.clone(),
            bridge: lan.bridge.clone(),
            vlan: lan.vlan,
            nodes: Vec::new(),
            vms: Vec::new(),
        }
    }

    /// Returns its definition.
    pub fn definition(&self) -> LanDefinition {
        LanDefinition::new(self.name.clone(), self.bridge.clone(), self.vlan)
    }
}

/// Request to create a LAN, or to change one that no VM uses.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct PutLan {
    /// Name of the bridge, on each host that has one.
    #[schemars(regex(pattern = blixard_core::BRIDGE_PATTERN))]
    pub bridge: String,
    /// VLAN of the bridge that guests see without tags.
    #[serde(default)]
    #[schemars(range(min = 1, max = 4094))]
    pub vlan: Option<u16>,
    /// True to check the request, and change nothing.
    #[serde(default)]
    pub dry_run: bool,
}

impl PutLan {
    /// Creates the request for a definition.
    pub fn new(lan: &LanDefinition, dry_run: bool) -> Self {
        Self {
            bridge: lan.bridge.clone(),
            vlan: lan.vlan,
            dry_run,
        }
    }
}

/// Subnet of the private network.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SubnetView {
    /// The subnet; `null` until an admin or the first VM has chosen it.
    pub subnet: Option<String>,
    /// A subnet that no host is known to use, if there is one.
    pub free: Option<String>,
}

impl SubnetView {
    /// Describes the subnet of a cluster.
    pub fn new(subnet: Option<Subnet>, free: Option<Subnet>) -> Self {
        Self {
            subnet: subnet.map(|subnet| subnet.to_string()),
            free: free.map(|free| free.to_string()),
        }
    }
}

/// Request to choose the subnet of the private network.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct PutSubnet {
    /// One of 10.1.0.0/16 to 10.255.0.0/16.
    #[schemars(regex(pattern = blixard_core::SUBNET_PATTERN))]
    pub subnet: String,
}

/// Request of a client to join the private network through the queried node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct JoinNetwork {
    /// Random number of this session. A new session ends the earlier one of the same client.
    pub session: u32,
    /// True to continue a session after a lost connection. That is refused if another one has begun since.
    #[serde(default)]
    pub resume: bool,
}

impl JoinNetwork {
    /// Creates a request.
    pub fn new(session: u32, resume: bool) -> Self {
        Self { session, resume }
    }
}

/// Place of a client in the private network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JoinedNetworkView {
    /// Its address in the /16, which it keeps until its access is revoked.
    pub address: Ipv4Addr,
    /// Address of the DNS server for the names of VMs.
    pub gateway: Ipv4Addr,
    /// Node that carries its packets.
    pub node: NodeId,
}

impl JoinedNetworkView {
    /// Describes a place.
    pub fn new(address: Ipv4Addr, gateway: Ipv4Addr, node: NodeId) -> Self {
        Self {
            address,
            gateway,
            node,
        }
    }
}
