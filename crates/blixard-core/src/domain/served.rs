//! Turns the state into the domains that the proxy of one node serves.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;

use super::record::DomainSettings;
use crate::vm::{DomainName, DomainProtocol};
use crate::{NodeId, State};

/// Domain as the proxy of one node sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServedDomain {
    /// Protocol of its VMs.
    pub protocol: DomainProtocol,
    /// Its certificate and its health check.
    pub settings: DomainSettings,
    /// Thumbprint of the account for whose challenges the proxy answers.
    pub thumbprint: Option<String>,
    /// Ports of the VMs that get new requests.
    pub backends: Vec<SocketAddrV4>,
}

impl State {
    /// Returns the domains for which a node runs a proxy. A domain stays while all of its VMs are stopped, so that
    /// visitors get an answer.
    pub fn domains_served_by(&self, node: NodeId) -> BTreeMap<DomainName, ServedDomain> {
        let mut served = BTreeMap::new();
        let Some(node) = self.nodes.get(&node) else {
            return served;
        };
        for (vm, route) in self.domain_routes() {
            if !route.at.include(node) {
                continue;
            }
            let domain = served
                .entry(route.name)
                .or_insert_with_key(|name| ServedDomain {
                    protocol: route.protocol,
                    settings: self.domains.get(name).cloned().unwrap_or_default(),
                    thumbprint: self.thumbprint_for(name, route.protocol),
                    backends: Vec::new(),
                });
            // A guest that shuts down finishes its open requests, and gets no new ones.
            if vm.should_run()
                && vm.placement.is_some()
                && let Some(address) = self.network.address(vm.id)
            {
                domain.backends.push(SocketAddrV4::new(address, route.port));
            }
        }
        served
    }

    fn thumbprint_for(&self, name: &DomainName, protocol: DomainProtocol) -> Option<String> {
        let authority = self.authority_for(name).ok()?;
        if authority.is_exposed || protocol == DomainProtocol::Tls {
            return None;
        }
        Some(authority.account.thumbprint.clone())
    }
}
