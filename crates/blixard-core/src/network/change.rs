//! Defines and deletes LANs, records the networks of nodes, and changes the subnet and clients of the private network.

use std::collections::BTreeSet;

use super::addresses::Subnet;
use super::lan::LanDefinition;
use crate::cluster::Actor;
use crate::limits::{self, Checked, LANS_MAX, check_limit, listed};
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
            return limits::invalid(format!(
                "the network {name} is built in: choose another name"
            ));
        }
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
        let begins_well = bridge.starts_with(|c: char| c.is_ascii_alphanumeric());
        if !begins_well || bridge.len() > BRIDGE_CHARS_MAX || !bridge.chars().all(is_allowed) {
            return limits::invalid(format!(
                "the name of a bridge has 1 to {BRIDGE_CHARS_MAX} of letters, digits, `.`, `_` and `-`: see `ip link show \
                 type bridge` on a host"
            ));
        }
        if let Some(vlan) = vlan.filter(|vlan| !(1..=4094).contains(vlan)) {
            return limits::invalid(format!("VLAN {vlan} is not possible: choose 1 to 4094"));
        }

        match self.lans.defined.get(name) {
            Some(present) if present == lan => Ok(()),
            Some(_) => self.check_no_cards(name, "change"),
            None => check_limit(self.lans.defined.len(), LANS_MAX, "networks"),
        }
    }

    pub(crate) fn define_lan(&mut self, lan: &LanDefinition) -> Outcome {
        self.check_lan(lan)?;
        if self
            .lans
            .defined
            .insert(lan.name.clone(), lan.clone())
            .as_ref()
            != Some(lan)
        {
            self.forget_offers(&lan.name);
        }
        Ok(Answer::Done)
    }

    pub(crate) fn delete_lan(&mut self, name: &LanName) -> Outcome {
        self.lan(name)?;
        self.check_no_cards(name, "be deleted")?;
        self.lans.defined.remove(name);
        for project in self.teams.projects.values_mut() {
            project.lans.remove(name);
        }
        self.forget_offers(name);
        Ok(Answer::Done)
    }

    pub(crate) fn report_networks(
        &mut self,
        node: NodeId,
        networks: &BTreeSet<Network>,
    ) -> Outcome {
        let exists =
            |network: &&Network| !matches!(network, Network::Lan(name) if self.lan(name).is_err());
        let networks = networks.iter().filter(exists).cloned().collect();
        self.lans.offered.insert(node, networks);
        Ok(Answer::Done)
    }

    pub(crate) fn connect_client(&mut self, by: Actor, node: NodeId, session: u32) -> Outcome {
        let Actor::Client(key) = by else {
            return Err(Rejection::NotAllowed("only a client connects".into()));
        };
        if !self.nodes.contains_key(&node) {
            return Err(Rejection::UnknownNode(node));
        }
        match self
            .network
            .connect(key, node, session, self.choose_subnet())
        {
            Some(()) => Ok(Answer::Done),
            None => limits::invalid("the private network has no free address: delete VMs".into()),
        }
    }

    /// A guest keeps its address until it boots again, and so does the router of its host.
    pub(crate) fn set_subnet(&mut self, subnet: Subnet) -> Outcome {
        if self.network.subnet() == Some(subnet) {
            return Ok(Answer::Done);
        }
        let has_guest = |vm: &&Vm| {
            vm.should_run() || vm.may_have_guest() || self.moves.suspended.contains_key(&vm.id)
        };
        let members = self.network.vms().filter_map(|id| self.vms.get(id));
        let private = members.filter(|vm| self.definition(vm).card().is_private());
        let running = listed(private.filter(has_guest).map(|vm| &vm.name));
        if !running.is_empty() {
            return Err(Rejection::Impossible(format!(
                "the subnet cannot change while guests have addresses in it: first `blixard vm stop` for {running}"
            )));
        }
        self.network.set_subnet(subnet);
        Ok(Answer::Done)
    }

    fn check_no_cards(&self, name: &LanName, verb: &str) -> Checked {
        match listed(self.vms_in_lan(name).map(|vm| &vm.name)) {
            vms if vms.is_empty() => Ok(()),
            vms => Err(Rejection::Impossible(format!(
                "network {name} cannot {verb} while VMs have a card in it: first `blixard vm set --net private` for {vms}"
            ))),
        }
    }

    fn forget_offers(&mut self, name: &LanName) {
        let network = Network::Lan(name.clone());
        self.lans
            .offered
            .values_mut()
            .for_each(|networks| networks.retain(|own| *own != network));
    }
}
