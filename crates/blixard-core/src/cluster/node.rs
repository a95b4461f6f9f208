//! Nodes, their capacity, and the settings of the cluster.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{EndpointId, NodeId, UnixMs};

/// Label that names the location of a node. Nodes prefer to fetch images from nodes of the same site.
pub const SITE_LABEL: &str = "site";
/// Label that names the failure domain of a node: a rack, a building, a provider. Voters are spread over zones.
pub const ZONE_LABEL: &str = "zone";

/// Amounts of the resources that vms use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
pub struct Resources {
    /// Virtual processors.
    pub vcpus: u64,
    /// Memory in MiB.
    pub memory_mib: u64,
    /// Disk in MiB.
    pub disk_mib: u64,
}

impl Resources {
    /// Adds two amounts, capped at the largest numbers.
    pub fn plus(self, other: Self) -> Self {
        Self {
            vcpus: self.vcpus.saturating_add(other.vcpus),
            memory_mib: self.memory_mib.saturating_add(other.memory_mib),
            disk_mib: self.disk_mib.saturating_add(other.disk_mib),
        }
    }

    /// Subtracts `other`; no amount goes below 0.
    pub fn minus(self, other: Self) -> Self {
        Self {
            vcpus: self.vcpus.saturating_sub(other.vcpus),
            memory_mib: self.memory_mib.saturating_sub(other.memory_mib),
            disk_mib: self.disk_mib.saturating_sub(other.disk_mib),
        }
    }

    /// Returns true if no amount exceeds that of `limit`.
    pub fn fits_in(self, limit: Self) -> bool {
        self.vcpus <= limit.vcpus
            && self.memory_mib <= limit.memory_mib
            && self.disk_mib <= limit.disk_mib
    }
}

/// Capacity that a node offers to VMs, from its own configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capacity {
    /// Resources that the host really has for VMs.
    pub physical: Resources,
    /// Share of the processors that VMs may reserve, in percent of the physical ones; 400 allows four times as many.
    pub overcommit_vcpus_percent: u32,
    /// Share of the memory that VMs may reserve, in percent of the physical memory.
    pub overcommit_memory_percent: u32,
    /// Share of the disk that VMs may reserve, in percent of the physical disk.
    pub overcommit_disk_percent: u32,
}

impl Capacity {
    /// Returns the resources that VMs may reserve: the physical amounts times their overcommit.
    pub fn allocatable(&self) -> Resources {
        Resources {
            vcpus: percent_of(self.physical.vcpus, self.overcommit_vcpus_percent),
            memory_mib: percent_of(self.physical.memory_mib, self.overcommit_memory_percent),
            disk_mib: percent_of(self.physical.disk_mib, self.overcommit_disk_percent),
        }
    }
}

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Number that its operator gave it.
    pub id: NodeId,
    /// Its public key, which alone identifies it.
    pub endpoint: EndpointId,
    /// Addresses at which other nodes may reach it directly, best first.
    pub addresses: Vec<SocketAddr>,
    /// Relay through which other nodes can reach it, if any.
    pub relay_url: Option<String>,
    /// Capacity that it offers to VMs.
    pub capacity: Capacity,
    /// Labels given by its operator, matched by `--require key=value`.
    pub labels: BTreeMap<String, String>,
    /// True if it fetches images from other nodes and serves images to them.
    pub shares_images: bool,
    /// Version of Blixard that it runs.
    pub version: String,
    /// Time when it was admitted.
    pub joined_at: UnixMs,
}

impl Node {
    /// Returns true if the node is a witness: it votes, but offers nothing to VMs.
    pub fn is_witness(&self) -> bool {
        self.capacity.physical == Resources::default()
    }
}

/// Allowed numbers of voters. Each tolerates more losses than the number before it. Above 7, each write waits for too
/// many disks.
pub(crate) const VOTERS_ALLOWED: [u8; 4] = [1, 3, 5, 7];
/// Copies of an image. More than 16 give no further protection.
pub(crate) const COPIES_MAX: u8 = 16;

/// Settings that hold for the whole cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct Settings {
    /// Number of nodes that should vote: 1, 3, 5 or 7.
    #[schemars(extend("enum" = VOTERS_ALLOWED))]
    pub voters: u8,
    /// Number of nodes that should hold each image, if the cluster has as many.
    #[schemars(range(min = 1, max = COPIES_MAX))]
    pub copies: u8,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            voters: 3,
            copies: 2,
        }
    }
}

fn percent_of(amount: u64, percent: u32) -> u64 {
    let product = u128::from(amount) * u128::from(percent) / 100;
    u64::try_from(product).unwrap_or(u64::MAX)
}
