//! Describes the domains of the cluster for clients and for the doctor.

use std::collections::BTreeMap;
use std::net::IpAddr;

use blixard_api::{CertificateView, DomainView};
use blixard_core::{DomainName, DomainProtocol, State, UnixMs};
use blixard_runtime::clock;

/// Returns all domains, in the order of their names.
pub(crate) fn domain_views(state: &State) -> Vec<DomainView> {
    let mut views: BTreeMap<DomainName, DomainView> = BTreeMap::new();
    for name in state.domain_names() {
        let project = state.project_of_domain(&name).to_owned();
        views.insert(name.clone(), DomainView::new(name, project));
    }

    for (vm, route) in state.domain_routes() {
        let Some(view) = views.get_mut(&route.name) else {
            continue;
        };
        view.vms.push(vm.name.clone());
        view.protocol = Some(route.protocol);
        for node in state.nodes.values().filter(|node| route.at.include(node)) {
            view.nodes.push(node.id);
            let addresses = node.addresses.iter().map(|address| address.ip());
            view.addresses.extend(addresses.filter(is_public));
        }
    }

    let now = clock::now();
    for view in views.values_mut() {
        view.vms.sort();
        view.nodes.sort();
        view.nodes.dedup();
        view.addresses.sort();
        view.addresses.dedup();
        add_certificate(state, view, now);
    }
    views.into_values().collect()
}

fn is_public(address: &IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => {
            let is_shared = matches!(ip.octets(), [100, 64..128, ..]);
            !(ip.is_private() || ip.is_loopback() || ip.is_link_local() || is_shared)
        }
        // Only 2000::/3 is global.
        IpAddr::V6(ip) => ip.segments()[0] >> 13 == 1,
    }
}

fn add_certificate(state: &State, view: &mut DomainView, now: UnixMs) {
    let settings = state.domains.get(&view.name).cloned().unwrap_or_default();
    view.health_path.clone_from(&settings.health_path);
    if let Some(certificate) = &settings.certificate {
        let mut shown = CertificateView::default();
        shown.issuer.clone_from(&certificate.issuer);
        shown.expires_at = certificate.expires_at;
        shown.renews_at = certificate.renewal.as_ref().map(|renewal| renewal.at);
        view.certificate = Some(shown);
    }

    let Some(protocol) = view.protocol else {
        return;
    };
    if view.nodes.is_empty() {
        let problem = "no host serves the domain: label a host, or name another one after the @";
        view.problem = Some(problem.to_owned());
        return;
    }
    if protocol == DomainProtocol::Tls {
        return;
    }

    let authority = state.authority_for(&view.name);
    view.is_ordering = authority.is_ok() && settings.wants_certificate(now);
    let issuance = &settings.issuance;
    view.problem = match authority {
        Ok(authority) if authority.is_exposed => Some(
            "a host was removed, and the CA has given the cluster no new account yet: `blixard logs` shows why".to_owned(),
        ),
        Ok(_) if view.is_ordering && issuance.last_error.is_some() => {
            view.next_attempt_at = Some(issuance.next_attempt_at());
            issuance.last_error.clone()
        }
        Err(rejection) if settings.certificate.is_none() => Some(rejection.to_string()),
        Ok(_) if view.is_ordering && issuance.next_attempt_at() > now => {
            view.next_attempt_at = Some(issuance.next_attempt_at());
            None
        }
        _ => settings.problem(authority.is_ok(), now),
    };
}
