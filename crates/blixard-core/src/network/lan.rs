//! LANs that guests join through a bridge of their host, and the networks that each node can give to guests.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::vm::{Network, VmDefinition};
use crate::{LanName, NodeId};

/// Pattern of the name of a bridge. It is narrower than Linux allows, so that a name is never an option of `ip`.
pub const BRIDGE_PATTERN: &str = "^[A-Za-z0-9][A-Za-z0-9._-]{0,14}$";

/// Definition of a LAN: a bridge that hosts have already. Blixard never changes a bridge.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct LanDefinition {
    /// Name by which VMs join it.
    pub name: LanName,
    /// Name of the bridge, on each host that has one.
    #[schemars(regex(pattern = BRIDGE_PATTERN))]
    pub bridge: String,
    /// VLAN of the bridge that guests see without tags.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 4094))]
    pub vlan: Option<u16>,
}

/// LANs of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Lans {
    /// The LANs.
    pub defined: BTreeMap<LanName, LanDefinition>,
    /// Networks that each node has reported: LANs whose bridge it can use, and the private one if it can run a router.
    pub offered: BTreeMap<NodeId, BTreeSet<Network>>,
}

impl LanDefinition {
    /// Creates a definition.
    pub fn new(name: LanName, bridge: String, vlan: Option<u16>) -> Self {
        Self { name, bridge, vlan }
    }
}

impl fmt::Display for LanDefinition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "bridge {}", self.bridge)?;
        self.vlan.map_or(Ok(()), |vlan| write!(f, ", VLAN {vlan}"))
    }
}

impl Lans {
    /// Returns true if a node has reported that it can give a network to guests.
    pub fn is_offered(&self, node: NodeId, network: &Network) -> bool {
        self.offered
            .get(&node)
            .is_some_and(|networks| networks.contains(network))
    }

    /// Returns the first network without which a VM cannot run, and that a node lacks.
    pub(crate) fn missing<'a>(&self, node: NodeId, vm: &'a VmDefinition) -> Option<&'a Network> {
        let needed = vm
            .network_cards
            .iter()
            .filter(|card| card.lan().is_some() || card.needs_router());
        needed
            .filter_map(|card| card.network.as_ref())
            .find(|network| !self.is_offered(node, network))
    }
}
