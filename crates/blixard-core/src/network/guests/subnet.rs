//! Chooses the subnet of the private network. Guests cannot reach outside addresses in it.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;

use crate::State;
use crate::cluster::FeatureLevel;
use crate::network::addresses::Subnet;

/// Second bytes of the subnets that a cluster prefers. Most clouds, Kubernetes and home routers have their defaults in
/// other parts of 10.0.0.0/8.
const PREFERRED: RangeInclusive<u8> = 160..=239;
/// Second bytes of the subnets for when all preferred ones are in use. k3s has its defaults below this range, and
/// Podman and Kubernetes above.
const RESERVE: RangeInclusive<u8> = 48..=87;
/// The default network of Google Cloud, with the length of its prefix. Hosts there have no route that reveals it, so
/// the whole network counts as used if a member has an address in it.
const GOOGLE_CLOUD: (Ipv4Addr, u8) = (Ipv4Addr::new(10, 128, 0, 0), 9);

impl State {
    /// Returns a subnet that no member is known to use. The choice differs between clusters.
    pub fn free_subnet(&self) -> Option<Subnet> {
        let offset = self.cluster.map_or(0, |cluster| usize::from(cluster.0[0]));
        let mut used = subnets_with_members(self);
        if self.level < FeatureLevel::FOURTH {
            return rotated(PREFERRED, offset).find(|subnet| !used.contains(subnet));
        }

        let of_cloud = BTreeSet::from_iter(Subnet::overlapping(GOOGLE_CLOUD.0, GOOGLE_CLOUD.1));
        if !used.is_disjoint(&of_cloud) {
            used.extend(of_cloud);
        }
        let hosts = self.moves.hypervisors.values();
        for abilities in hosts.filter_map(|host| host.abilities.as_ref()) {
            used.extend(&abilities.routed_subnets);
        }
        let mut candidates = rotated(PREFERRED, offset).chain(rotated(RESERVE, offset));
        candidates.find(|subnet| !used.contains(subnet))
    }
}

/// Returns the subnet, or chooses one.
pub(crate) fn choose_subnet(state: &State) -> Subnet {
    let chosen = state.network.subnet().or_else(|| state.free_subnet());
    chosen.unwrap_or(Subnet(*PREFERRED.start()))
}

fn subnets_with_members(state: &State) -> BTreeSet<Subnet> {
    let mut subnets = BTreeSet::new();
    for address in state.nodes.values().flat_map(|node| &node.addresses) {
        if let IpAddr::V4(ip) = address.ip()
            && let [10, number, ..] = ip.octets()
        {
            subnets.insert(Subnet(number));
        }
    }
    subnets
}

/// Returns all subnets of a range, beginning at an offset and wrapping around.
fn rotated(range: RangeInclusive<u8>, offset: usize) -> impl Iterator<Item = Subnet> {
    let count = range.len();
    range.cycle().skip(offset % count).take(count).map(Subnet)
}
