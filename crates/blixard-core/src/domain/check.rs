//! Checks the domains of VMs, and the grants of projects, against all others.
//!
//! A name belongs to the project whose grant covers it, and otherwise to the project `default`.

use std::collections::BTreeSet;

use super::refusal::DomainRefusal;
use crate::limits::{self, Checked, DOMAINS_MAX, DOMAINS_PER_VM_MAX, check_limit};
use crate::state::VmSet;
use crate::vm::{
    CardDefinition, DomainGrant, DomainName, DomainRoute, Listeners, Vm, VmDefinition,
};
use crate::{ProjectName, Rejection, State, VmId};

impl State {
    /// Returns the project that may use a name.
    pub fn project_of_domain(&self, name: &DomainName) -> &str {
        for project in self.teams.projects.values() {
            if project.domains.iter().any(|grant| grant.name.covers(name)) {
                return project.name.as_str();
            }
        }
        ProjectName::DEFAULT
    }

    /// Returns the domains of all VMs.
    pub fn domain_routes(&self) -> Vec<(&Vm, DomainRoute)> {
        let mut routes = Vec::new();
        for vm in self.vms_in(VmSet::WithDomains) {
            for route in &self.definition(vm).card().domains {
                routes.push((vm, route.clone()));
            }
        }
        routes
    }

    /// Returns the names that have a VM, a certificate or a health check.
    pub fn domain_names(&self) -> BTreeSet<DomainName> {
        let routed = self.domain_routes().into_iter();
        let routed = routed.map(|(_, route)| route.name);
        let mut names = BTreeSet::from_iter(routed);
        for (name, settings) in &self.domains {
            if settings.certificate.is_some() || settings.health_path.is_some() {
                names.insert(name.clone());
            }
        }
        names
    }

    /// Returns true if a project still has the name and the host of a domain.
    pub(crate) fn can_serve(&self, project: &str, route: &DomainRoute) -> bool {
        let is_granted = match self.teams.projects.get(project) {
            Some(own) if !own.name.is_default() => {
                own.domains.iter().any(|grant| grant.permits(route))
            }
            _ => true,
        };
        let lacks_host =
            matches!(route.at, Listeners::Node(node) if !self.nodes.contains_key(&node));
        is_granted && !lacks_host && self.project_of_domain(&route.name) == project
    }
}

/// Checks that a VM can have its domains and its published ports beside those of all other VMs.
pub(crate) fn check_routes(state: &State, id: VmId, definition: &VmDefinition) -> Checked {
    let card = definition.card();
    if card.domains.is_empty() && card.publish.is_empty() {
        return Ok(());
    }
    check_own_routes(state, id, definition)?;
    check_host_ports(card, card)?;

    for other in state.vms_in(VmSet::WithDomains).filter(|vm| vm.id != id) {
        let theirs = state.definition(other);
        check_host_ports(card, theirs.card())?;
        for route in &theirs.card().domains {
            check_same_protocol(card, route)?;
        }
    }
    if card.domains.is_empty() {
        return Ok(());
    }

    for other in state.vms_in(VmSet::Publishing).filter(|vm| vm.id != id) {
        check_host_ports(state.definition(other).card(), card)?;
    }
    check_room(state, card.domains.iter().map(|route| &route.name))
}

/// Checks that the cluster can have these names too. The records of removed names count until the leader forgets them.
pub(super) fn check_room<'a>(
    state: &State,
    names: impl IntoIterator<Item = &'a DomainName>,
) -> Checked {
    let mut known = state.domain_names();
    known.extend(state.domains.keys().cloned());
    for name in names {
        if !known.contains(name) {
            check_limit(known.len(), DOMAINS_MAX, "domains")?;
            known.insert(name.clone());
        }
    }
    Ok(())
}

fn check_own_routes(state: &State, id: VmId, definition: &VmDefinition) -> Checked {
    let card = definition.card();
    limits::at_most("domains", card.domains.len(), DOMAINS_PER_VM_MAX)?;
    let before = state.vms.get(&id).map(|vm| state.definition(vm));

    let mut names = BTreeSet::new();
    for route in &card.domains {
        let name = route.name.clone();
        if !names.insert(&route.name) {
            return Err(DomainRefusal::GivenTwice { name }.into());
        }
        if state.project_of_domain(&name) != definition.name.project() {
            return Err(DomainRefusal::OfAnotherProject { name }.into());
        }

        // A VM stays changeable after the host of its domain has been removed.
        let is_kept = before
            .as_ref()
            .is_some_and(|before| before.card().domains.contains(route));
        if let Listeners::Node(node) = route.at
            && !is_kept
            && !state.nodes.contains_key(&node)
        {
            return Err(Rejection::UnknownNode(node));
        }
    }
    Ok(())
}

/// Checks that no published port of one card takes a port that the domains of another card need.
fn check_host_ports(publishing: &CardDefinition, routed: &CardDefinition) -> Checked {
    for needed in routed.domains.iter().flat_map(DomainRoute::host_ports) {
        let mut published = publishing.publish.iter();
        if let Some(port) = published.find(|port| port.collides_with(&needed)) {
            let port = port.to_string();
            return Err(DomainRefusal::PortTaken { port }.into());
        }
    }
    Ok(())
}

fn check_same_protocol(card: &CardDefinition, other: &DomainRoute) -> Checked {
    let mut routes = card.domains.iter();
    if routes.any(|own| own.name == other.name && own.protocol != other.protocol) {
        return Err(DomainRefusal::MixedProtocols {
            name: other.name.clone(),
            protocol: other.protocol,
        }
        .into());
    }
    Ok(())
}

/// Checks that a project can have these grants. No name that is in use may change its project: a certificate would
/// otherwise pass to the operators of another one.
pub(crate) fn check_grants(
    state: &State,
    project: &ProjectName,
    grants: &[DomainGrant],
) -> Checked {
    limits::at_most("domains", grants.len(), DOMAINS_PER_VM_MAX)?;
    let others = state.teams.projects.values();
    for other in others.filter(|other| other.name != *project) {
        for taken in &other.domains {
            let taken = &taken.name;
            let mut names = grants.iter().map(|grant| &grant.name);
            if names.any(|name| name.covers(taken) || taken.covers(name)) {
                return Err(DomainRefusal::GrantsOverlap {
                    name: taken.clone(),
                    project: other.name.clone(),
                }
                .into());
            }
        }
    }

    for name in state.domain_names() {
        let has_it = state.project_of_domain(&name) == project.as_str();
        let gets_it = grants.iter().any(|grant| grant.name.covers(&name));
        if has_it != gets_it {
            return Err(DomainRefusal::WouldChangeProject { name }.into());
        }
    }
    Ok(())
}
