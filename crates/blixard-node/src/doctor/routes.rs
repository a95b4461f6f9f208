//! Finds the routes of this host into possible subnets of guests, and checks them against the chosen one.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;

use blixard_core::Subnet;
use blixard_hypervisor::devices;
use serde::Deserialize;

use super::Finding;

/// A route as `ip` prints it.
#[derive(Deserialize)]
struct Route {
    dst: String,
    dev: Option<String>,
    /// Only routes that lead to other hosts have no type.
    #[serde(rename = "type")]
    kind: Option<String>,
}

/// Returns each subnet into which this host has a route, with a description of one such route. Blocks.
///
/// # Errors
/// When `ip` is missing or fails.
pub(super) fn routed_subnets() -> io::Result<BTreeMap<Subnet, String>> {
    // VPNs such as Tailscale have routing tables of their own.
    let arguments = "-4 -json route show table all root 10.0.0.0/8";
    let arguments = Vec::from_iter(arguments.split(' '));
    let output = devices::run("ip", "iproute2", &arguments, "")?;
    Ok(subnets_of(serde_json::from_str(&output)?))
}

fn subnets_of(routes: Vec<Route>) -> BTreeMap<Subnet, String> {
    let mut subnets = BTreeMap::new();
    for route in routes.into_iter().filter(|route| route.kind.is_none()) {
        let (network, prefix_bits) = route.dst.split_once('/').unwrap_or((&route.dst, "32"));
        // A route to all of 10.0.0.0/8 says nothing about the choice among its parts.
        let (Ok(network), Ok(prefix_bits @ 9..)) =
            (network.parse::<Ipv4Addr>(), prefix_bits.parse::<u8>())
        else {
            continue;
        };
        let description = match &route.dev {
            Some(device) => format!("{} on {device}", route.dst),
            None => route.dst.clone(),
        };
        for subnet in Subnet::overlapping(network, prefix_bits) {
            subnets.insert(subnet, description.clone());
        }
    }
    subnets
}

/// A route of this host that leads into the subnet of the guests.
#[derive(Debug, Clone)]
pub(crate) struct SubnetConflict {
    subnet: Subnet,
    route: String,
    /// Unused subnet that the advice suggests instead.
    free: Option<Subnet>,
}

impl SubnetConflict {
    /// Looks for such a route. Blocks.
    pub(crate) fn find(subnet: Subnet, free: Option<Subnet>) -> Option<Self> {
        let mut routed = routed_subnets().ok()?;
        // The cluster has chosen `free`, but learns of a new route only with the host's next report. So this checks
        // `free` against the present routes.
        let free = free.filter(|free| !routed.contains_key(free));
        Some(Self {
            subnet,
            route: routed.remove(&subnet)?,
            free,
        })
    }

    pub(super) fn finding(&self, check: &str) -> Finding {
        let Self { subnet, route, .. } = self;
        let free = self
            .free
            .map_or("SUBNET".to_owned(), |free| free.to_string());
        Finding::warning(
            check,
            format!(
                "guests cannot reach the addresses in their subnet {subnet} to which this host has the route {route}"
            ),
            format!(
                "if they need these addresses, stop the VMs and run `blixard net subnet {free}`"
            ),
        )
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_routes_to_parts_of_the_range_count() {
        let routes = json!([
            { "dst": "10.0.0.0/8", "dev": "wg0" },
            { "dst": "10.6.0.0/15", "dev": "tun0", "table": "52" },
            { "dst": "10.200.3.4", "gateway": "192.0.2.1" },
            { "dst": "10.30.0.0/16", "type": "blackhole" },
        ]);
        let found = subnets_of(serde_json::from_value(routes).unwrap());
        assert_eq!(
            Vec::from_iter(
                found
                    .iter()
                    .map(|(subnet, route)| format!("{subnet}: {route}"))
            ),
            [
                "10.6.0.0/16: 10.6.0.0/15 on tun0",
                "10.7.0.0/16: 10.6.0.0/15 on tun0",
                "10.200.0.0/16: 10.200.3.4"
            ]
        );
    }
}
