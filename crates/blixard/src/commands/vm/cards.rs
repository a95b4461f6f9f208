//! Flags that choose the network cards of a VM.

use std::net::Ipv4Addr;

use blixard_core::{CardDefinition, CardModel, LanAddress, MacAddress, Network, VmDefinition};
use clap::Args;

use crate::failure::Failure;

#[derive(Debug, Clone, Default, PartialEq, Args)]
pub(super) struct Cards {
    /// Connect the VM to the network of all guests (private), or to a NAT of its own (user). Default: private. The name
    /// of a LAN adds a card in that LAN. May be repeated; the VM leaves the LANs that are not
    /// named.
    #[arg(long = "net", value_name = "NETWORK")]
    networks: Vec<Network>,
    /// Give the card in the first LAN a static address, as in 192.168.1.50/24, or `dhcp`. Default: dhcp.
    #[arg(long, value_name = "ADDRESS/BITS", value_parser = addressing)]
    ip: Option<Addressing>,
    /// Set the default gateway for --ip. Without one, the guest reaches the outside through its host.
    #[arg(long, value_name = "ADDRESS")]
    gateway: Option<Ipv4Addr>,
    /// Set the MAC address of the card in the first LAN, or of the only card. Default: a random one.
    #[arg(long, value_name = "MAC")]
    mac: Option<MacAddress>,
    /// Set the model of the network cards: virtio, or e1000e for a guest without that driver. Default: virtio.
    #[arg(long, value_name = "MODEL")]
    net_model: Option<CardModel>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Addressing {
    Dhcp,
    Static(LanAddress),
}

fn addressing(text: &str) -> Result<Addressing, String> {
    if text.eq_ignore_ascii_case("dhcp") {
        Ok(Addressing::Dhcp)
    } else {
        text.parse().map(Addressing::Static)
    }
}

impl Cards {
    /// Changes the cards as the flags say. The cards that stay keep their order.
    pub(super) fn edit(&self, definition: &mut VmDefinition, is_new: bool) -> Result<(), Failure> {
        if self.networks.contains(&Network::Private) && self.networks.contains(&Network::User) {
            return Err(
                Failure::usage("a VM cannot be in both the networks private and user")
                    .next_step("name one"),
            );
        }
        let cards = &mut definition.network_cards;
        self.edit_networks(cards, is_new);
        if let Some(model) = self.net_model {
            for card in cards.iter_mut() {
                card.model = model;
            }
        }
        self.edit_addresses(cards)
    }

    /// Adds and removes cards, so that the VM is in the networks of `--net`.
    fn edit_networks(&self, cards: &mut Vec<CardDefinition>, is_new: bool) {
        if !self.networks.is_empty() {
            cards.retain(|card| {
                card.lan().is_none() || card.network.iter().any(|own| self.networks.contains(own))
            });
        }
        for network in &self.networks {
            let main = cards
                .iter()
                .position(|card| card.lan().is_none())
                .unwrap_or(0);
            if !matches!(network, Network::Lan(_)) {
                cards[main].network = Some(network.clone());
            } else if cards
                .iter()
                .all(|card| card.network.as_ref() != Some(network))
            {
                let mut card = CardDefinition::default();
                card.network = Some(network.clone());
                card.model = cards[main].model;
                // An installer configures the first card. A guest that has booted names its cards by their order.
                cards.insert(if is_new { main } else { cards.len() }, card);
            }
        }
    }

    /// Applies `--ip`, `--gateway` and `--mac`.
    fn edit_addresses(&self, cards: &mut [CardDefinition]) -> Result<(), Failure> {
        // Without the other two flags, `--mac` also applies to an only card that is in no LAN.
        if self.ip.is_none() && self.gateway.is_none() {
            if let [only] = cards {
                only.mac = self.mac.or(only.mac);
            }
            if self.mac.is_none() || cards.len() == 1 {
                return Ok(());
            }
        }

        // The flags mean the first LAN that `--net` names, or else the first LAN that the VM is in.
        let named_lan = self
            .networks
            .iter()
            .find(|network| matches!(network, Network::Lan(_)));
        let card = cards.iter_mut().find(|card| match named_lan {
            Some(lan) => card.lan().is_some() && card.network.as_ref() == Some(lan),
            None => card.lan().is_some(),
        });
        let Some(card) = card else {
            return Err(Failure::usage("--ip and --gateway need a card in a LAN")
                .next_step("add --net with a name of `blixard net list`"));
        };

        match self.ip {
            Some(Addressing::Dhcp) => {
                card.ip = None;
                card.gateway = None;
            }
            Some(Addressing::Static(address)) => card.ip = Some(address),
            None => {}
        }
        card.gateway = self.gateway.or(card.gateway);
        card.mac = self.mac.or(card.mac);
        Ok(())
    }
}
