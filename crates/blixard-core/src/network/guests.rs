//! The networks of guests: their addresses, and what follows from them for each node.
//!
//! This file assigns addresses, and checks cards against other VMs.
//!
//! ```text
//! guests/config.rs   turns the state into the configuration of one node's router
//! guests/reach.rs    says whether one VM may connect to another, and why
//! guests/subnet.rs   chooses the subnet
//! ```

mod config;
mod reach;
mod subnet;

use super::lan::LanDefinition;
use super::refusal::NetworkRefusal;
use crate::limits::Checked;
use crate::state::VmSet;
use crate::vm::{CardDefinition, Listeners, Publication, Vm, VmDefinition};
use crate::{LanName, Rejection, State, VmId};

pub use config::{Backend, Grant, ListenedPort, MeshRoutes, NameScope, RoutedGuest, RouterConfig};
pub use reach::Reachability;

pub(crate) use subnet::choose_subnet;

/// Names a VM for the users of a project, who may not see the names of other projects.
fn as_seen_from(project: &str, vm: &Vm) -> String {
    if vm.name.project() == project {
        format!("VM {}", vm.name)
    } else {
        "a VM of another project".to_owned()
    }
}

impl State {
    /// Returns a LAN.
    ///
    /// # Errors
    /// When there is none of this name.
    pub fn lan(&self, name: &LanName) -> Result<&LanDefinition, Rejection> {
        self.lans
            .defined
            .get(name)
            .ok_or_else(|| NetworkRefusal::NotFound { lan: name.clone() }.into())
    }

    /// Returns the VMs that have a card in a LAN.
    pub fn vms_in_lan(&self, name: &LanName) -> impl Iterator<Item = &Vm> {
        self.vms_in(VmSet::InLan)
            .filter(move |vm| self.definition(vm).lan_cards().any(|(own, _)| own == name))
    }
}

/// Checks that a VM can have its cards beside all other VMs.
pub(crate) fn check_cards(state: &State, id: VmId, definition: &VmDefinition) -> Checked {
    let project = definition.name.project();
    definition
        .lan_cards()
        .try_for_each(|(name, card)| check_lan_card(state, id, project, name, card))?;
    check_main_card(state, id, project, definition.card())
}

fn check_lan_card(
    state: &State,
    id: VmId,
    project: &str,
    name: &LanName,
    card: &CardDefinition,
) -> Checked {
    state.lan(name)?;
    let mac = card.lan_mac(id);
    let ip = card.ip.map(|ip| ip.address);
    for other in state.vms_in_lan(name).filter(|vm| vm.id != id) {
        for (_, theirs) in state
            .definition(other)
            .lan_cards()
            .filter(|(own, _)| *own == name)
        {
            let same_ip = ip
                .filter(|_| theirs.ip.map(|ip| ip.address) == ip)
                .map(|ip| ip.to_string());
            if let Some(taken) =
                same_ip.or((theirs.lan_mac(other.id) == mac).then(|| mac.to_string()))
            {
                let other = as_seen_from(project, other);
                return Err(NetworkRefusal::AddressTaken {
                    other: other.to_string(),
                    address: taken.to_string(),
                    network: name.to_string(),
                }
                .into());
            }
        }
    }
    Ok(())
}

fn check_main_card(state: &State, id: VmId, project: &str, card: &CardDefinition) -> Checked {
    let before = state.vms.get(&id).map(|vm| state.definition(vm));
    let is_new = |port: &&Publication| {
        before
            .as_ref()
            .is_none_or(|before| !before.card().publish.contains(port))
    };
    for port in card.publish.iter().filter(is_new) {
        if let Some(Listeners::Node(node)) = port.at
            && !state.nodes.contains_key(&node)
        {
            return Err(Rejection::UnknownNode(node));
        }
        for other in state.vms_in(VmSet::Publishing).filter(|vm| vm.id != id) {
            // Without `at`, a port is published only on the VM's own host. Two such ports are no conflict here, because
            // the scheduler puts their VMs on different hosts.
            let collides = |taken: &&Publication| {
                port.collides_with(taken) && (port.at.is_some() || taken.at.is_some())
            };
            if let Some(taken) = state.definition(other).card().publish.iter().find(collides) {
                let other = as_seen_from(project, other);
                return Err(NetworkRefusal::PortTaken {
                    port: port.to_string(),
                    taken: taken.to_string(),
                    other: other.to_string(),
                }
                .into());
            }
        }
    }

    if card.is_private()
        && state.network.address(id).is_none()
        && state.network.next_free().is_none()
    {
        return Err(NetworkRefusal::GuestLimitReached.into());
    }
    Ok(())
}

/// Gives a VM in the private network an address, unless it has one.
pub(crate) fn assign_address(state: &mut State, id: VmId) {
    let is_private = state
        .vms
        .get(&id)
        .is_some_and(|vm| state.definition(vm).card().is_private());
    if is_private && state.network.address(id).is_none() {
        state.network.assign(id, choose_subnet(state));
    }
}
