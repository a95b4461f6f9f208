//! Addresses of VMs and clients in the private network.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{EndpointId, NodeId, VmId};

/// Host numbers (the last two bytes of an address) that guests and clients may get. The gateway has the number 1.
const HOSTS: RangeInclusive<u16> = 2..=0xfffe;

/// The addresses 10.X.0.0/16.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct Subnet(pub(crate) u8);

impl Subnet {
    /// Returns the address with this number.
    pub fn address(self, host: u16) -> Ipv4Addr {
        let [high, low] = host.to_be_bytes();
        Ipv4Addr::new(10, self.0, high, low)
    }

    /// Returns the address of the router, which is the same on all hosts.
    pub fn gateway(self) -> Ipv4Addr {
        self.address(1)
    }

    /// Returns true for its addresses.
    pub fn contains(self, address: Ipv4Addr) -> bool {
        address.octets()[..2] == [10, self.0]
    }

    /// Returns the subnets that have addresses of a network.
    pub fn overlapping(network: Ipv4Addr, prefix_bits: u8) -> impl Iterator<Item = Self> {
        let free_bits = 32 - u32::from(prefix_bits.min(16));
        // The wider type allows a shift by all 32 bits.
        let prefix = u64::from(network.to_bits()) >> free_bits;
        let all = (0..=u8::MAX).map(Self);
        all.filter(move |subnet| u64::from(subnet.address(0).to_bits()) >> free_bits == prefix)
    }
}

/// Regular expression for the subnets that an admin may choose.
pub const SUBNET_PATTERN: &str = r"^10\.([1-9][0-9]?|1[0-9]{2}|2[0-4][0-9]|25[0-5])\.0\.0/16$";

impl FromStr for Subnet {
    type Err = String;

    /// Reads a subnet that an admin may choose. 10.0.0.0/16 is excluded: it contains 10.0.2.2, which guests see as the
    /// address of their host.
    fn from_str(text: &str) -> Result<Self, String> {
        let address = text
            .strip_suffix("/16")
            .and_then(|address| address.parse().ok());
        match address.map(|address: Ipv4Addr| address.octets()) {
            Some([10, number @ 1..=255, 0, 0]) => Ok(Self(number)),
            _ => Err("the subnet of guests is one of 10.1.0.0/16 to 10.255.0.0/16".to_owned()),
        }
    }
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/16", self.address(0))
    }
}

/// Addresses of the private network.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PrivateNetwork {
    /// It is chosen for the first VM, unless an admin has chosen it before.
    subnet: Option<Subnet>,
    /// Number of each VM that has ever been in the network.
    hosts: Hosts,
    /// Last number that was assigned. The search continues after it, so that freed addresses are reused last.
    last: u16,
    /// Clients that have ever connected, until their access is revoked.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    clients: BTreeMap<EndpointId, ConnectedClient>,
}

/// Numbers of VMs. Only the map is stored.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(from = "BTreeMap<VmId, u16>", into = "BTreeMap<VmId, u16>")]
struct Hosts {
    by_vm: BTreeMap<VmId, u16>,
    taken: BTreeSet<u16>,
}

impl From<BTreeMap<VmId, u16>> for Hosts {
    fn from(by_vm: BTreeMap<VmId, u16>) -> Self {
        Self {
            taken: by_vm.values().copied().collect(),
            by_vm,
        }
    }
}

impl From<Hosts> for BTreeMap<VmId, u16> {
    fn from(hosts: Hosts) -> Self {
        hosts.by_vm
    }
}

/// Place of a client, such as a laptop, in the private network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ConnectedClient {
    /// Its address.
    pub address: Ipv4Addr,
    /// Node that carries its packets.
    pub node: NodeId,
    /// Number of its last connection, which has ended all earlier ones.
    pub session: u32,
}

impl PrivateNetwork {
    /// Returns the subnet, once it is chosen.
    pub fn subnet(&self) -> Option<Subnet> {
        self.subnet
    }

    /// Returns the address of a VM. A VM keeps its address until it is deleted, even if it leaves the private network.
    pub fn address(&self, vm: VmId) -> Option<Ipv4Addr> {
        Some(self.subnet?.address(*self.hosts.by_vm.get(&vm)?))
    }

    /// Returns the clients that have an address.
    pub fn clients(&self) -> &BTreeMap<EndpointId, ConnectedClient> {
        &self.clients
    }

    /// Records the node that a client is connected to. A known client keeps its address. Returns `None` if no address
    /// is free. `subnet` is used only if the network has no subnet yet.
    pub(crate) fn connect(
        &mut self,
        key: EndpointId,
        node: NodeId,
        session: u32,
        subnet: Subnet,
    ) -> Option<()> {
        let address = match self.clients.get(&key) {
            Some(known) => known.address,
            None => {
                self.last = self.next_free()?;
                self.subnet.get_or_insert(subnet).address(self.last)
            }
        };
        self.clients.insert(
            key,
            ConnectedClient {
                address,
                node,
                session,
            },
        );
        Some(())
    }

    /// Moves each VM to the same number in another subnet. Clients get a new address when they connect again.
    pub(crate) fn set_subnet(&mut self, subnet: Subnet) {
        self.subnet = Some(subnet);
        self.clients.clear();
    }

    pub(crate) fn disconnect(&mut self, key: EndpointId) {
        self.clients.remove(&key);
    }

    pub(crate) fn release(&mut self, vm: VmId) {
        if let Some(host) = self.hosts.by_vm.remove(&vm) {
            self.hosts.taken.remove(&host);
        }
    }

    /// Gives the address of a VM to another one, which has none.
    pub(crate) fn hand_over(&mut self, from: VmId, to: VmId) {
        if let Some(host) = self.hosts.by_vm.remove(&from) {
            self.hosts.by_vm.insert(to, host);
        }
    }

    /// Gives a VM the next free address. `subnet` is used only if the network has no subnet yet.
    pub(crate) fn assign(&mut self, vm: VmId, subnet: Subnet) {
        let host = self
            .next_free()
            .expect("the check of the card has found a free address");
        self.subnet = self.subnet.or(Some(subnet));
        self.last = host;
        self.hosts.by_vm.insert(vm, host);
        self.hosts.taken.insert(host);
    }

    /// Returns the VMs that have an address.
    pub(crate) fn vms(&self) -> impl Iterator<Item = &VmId> {
        self.hosts.by_vm.keys()
    }

    pub(crate) fn next_free(&self) -> Option<u16> {
        let of_clients = self
            .clients
            .values()
            .map(|client| client.address.to_bits() as u16);
        let of_clients: BTreeSet<u16> = of_clients.collect();
        let later = self.last.saturating_add(1).max(*HOSTS.start())..=*HOSTS.end();
        // Some programs take an address that ends in 0 or 255 for that of a network.
        later
            .chain(HOSTS)
            .filter(|host| !matches!(host & 0xff, 0 | 0xff))
            .find(|host| !self.hosts.taken.contains(host) && !of_clients.contains(host))
    }
}
