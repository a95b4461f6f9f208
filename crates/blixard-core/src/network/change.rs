//! Defines and deletes LANs, records the networks of nodes, and changes the subnet and clients of the private network.

use std::collections::BTreeSet;

use super::addresses::Subnet;
use super::guests::choose_subnet;
use super::lan::LanDefinition;
use super::refusal::NetworkRefusal;
use crate::cluster::Actor;
use crate::limits::{Checked, LANS_MAX, check_limit, listed};
use crate::vm::{Network, Vm};
use crate::{Answer, LanName, NodeId, Outcome, Rejection, State};

/// Longest name of a device in Linux.
const BRIDGE_CHARS_MAX: usize = 15;

impl State {
    /// Checks that a LAN can be created or changed.
    ///
    /// # Errors
    /// The reason why apply would reject it.
    pub fn check_lan(&self, lan: &LanDefinition) -> Result<(), Rejection> {
        let LanDefinition { name, bridge, vlan } = lan;
        if !matches!(name.as_str().parse(), Ok(Network::Lan(_))) {
            return Err(NetworkRefusal::NameIsBuiltIn {
                network: name.to_string(),
            }
            .into());
        }
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
        let begins_well = bridge.starts_with(|c: char| c.is_ascii_alphanumeric());
        if !begins_well || bridge.len() > BRIDGE_CHARS_MAX || !bridge.chars().all(is_allowed) {
            return Err(NetworkRefusal::InvalidBridgeName {
                max: BRIDGE_CHARS_MAX,
            }
            .into());
        }
        if let Some(vlan) = vlan.filter(|vlan| !(1..=4094).contains(vlan)) {
            return Err(NetworkRefusal::VlanOutOfRange { vlan }.into());
        }

        match self.lans.defined.get(name) {
            Some(present) if present == lan => Ok(()),
            Some(_) => check_no_cards(self, name, "change"),
            None => check_limit(self.lans.defined.len(), LANS_MAX, "networks"),
        }
    }
}

pub(crate) fn define_lan(state: &mut State, lan: &LanDefinition) -> Outcome {
    state.check_lan(lan)?;
    if state
        .lans
        .defined
        .insert(lan.name.clone(), lan.clone())
        .as_ref()
        != Some(lan)
    {
        forget_offers(state, &lan.name);
    }
    Ok(Answer::Done)
}

pub(crate) fn delete_lan(state: &mut State, name: &LanName) -> Outcome {
    state.lan(name)?;
    check_no_cards(state, name, "be deleted")?;
    state.lans.defined.remove(name);
    for project in state.teams.projects.values_mut() {
        project.lans.remove(name);
    }
    forget_offers(state, name);
    Ok(Answer::Done)
}

pub(crate) fn report_networks(
    state: &mut State,
    node: NodeId,
    networks: &BTreeSet<Network>,
) -> Outcome {
    let exists =
        |network: &&Network| !matches!(network, Network::Lan(name) if state.lan(name).is_err());
    let networks = networks.iter().filter(exists).cloned().collect();
    state.lans.offered.insert(node, networks);
    Ok(Answer::Done)
}

pub(crate) fn connect_client(state: &mut State, by: Actor, node: NodeId, session: u32) -> Outcome {
    let Actor::Client(key) = by else {
        return Err(NetworkRefusal::OnlyClientsConnect.into());
    };
    if !state.nodes.contains_key(&node) {
        return Err(Rejection::UnknownNode(node));
    }
    match state
        .network
        .connect(key, node, session, choose_subnet(state))
    {
        Some(()) => Ok(Answer::Done),
        None => Err(NetworkRefusal::ClientLimitReached.into()),
    }
}

/// Changes the subnet, unless a guest of the private network runs or is suspended. Such a guest would keep its old
/// address until it boots again, and so would the router of its host.
pub(crate) fn set_subnet(state: &mut State, subnet: Subnet) -> Outcome {
    if state.network.subnet() == Some(subnet) {
        return Ok(Answer::Done);
    }
    let has_guest = |vm: &&Vm| {
        vm.should_run() || vm.may_have_guest() || state.moves.suspended.contains_key(&vm.id)
    };
    let members = state.network.vms().filter_map(|id| state.vms.get(id));
    let private = members.filter(|vm| state.definition(vm).card().is_private());
    let running = listed(private.filter(has_guest).map(|vm| &vm.name));
    if !running.is_empty() {
        return Err(NetworkRefusal::SubnetInUse { vms: running }.into());
    }
    state.network.set_subnet(subnet);
    Ok(Answer::Done)
}

fn check_no_cards(state: &State, name: &LanName, verb: &str) -> Checked {
    match listed(state.vms_in_lan(name).map(|vm| &vm.name)) {
        vms if vms.is_empty() => Ok(()),
        vms => Err(NetworkRefusal::InUse {
            lan: name.clone(),
            verb: verb.to_owned(),
            vms,
        }
        .into()),
    }
}

/// Forgets which nodes can use a LAN's bridge. Their reports were about a definition that is no longer valid.
fn forget_offers(state: &mut State, name: &LanName) {
    let network = Network::Lan(name.clone());
    state
        .lans
        .offered
        .values_mut()
        .for_each(|networks| networks.retain(|own| *own != network));
}
