//! Output of `blixard cluster voters`: the voters, then the failures that the cluster survives.

use blixard_api::{ClusterView, NodeView, Role};
use blixard_core::Resources;

use super::status;
use crate::support::hosts;
use crate::support::output::Table;

/// Returns the nodes that vote.
pub(super) fn of(view: &ClusterView) -> impl Iterator<Item = &NodeView> {
    view.nodes
        .iter()
        .filter(|node| matches!(node.role, Some(Role::Leader | Role::Voter)))
}

pub(super) fn text(view: &ClusterView) -> String {
    let mut facts = Table::of_pairs();
    facts.row([&"quorum", &view.margin]);
    let desired = match view.settings.voters {
        1 => "1 voter".to_owned(),
        voters => format!("{voters} voters"),
    };
    facts.row([&"desired", &desired]);
    let mut voters = Table::new(&["HOST", "ZONE", "ROLE", "STATE", "CONTACT"]);
    for node in of(view) {
        let zone = node.labels.get("zone").map_or("", String::as_str);
        let contact = status::contact_text(node.last_contact_ms);
        let is_witness = node.capacity == Resources::default() && node.role == Some(Role::Voter);
        let role = if is_witness {
            "witness"
        } else {
            status::role_word(node)
        };
        voters.row([
            &hosts::name(node.id),
            &zone,
            &role,
            &status::state_word(node),
            &contact,
        ]);
    }
    let zones = match view.zones.as_slice() {
        [] => String::new(),
        [only] if only.name.is_none() => {
            "No host has a zone. `blixard host label HOST zone=NAME` sets one, to spread voters over zones.\n".to_owned()
        }
        zones => {
            let mut table = Table::new(&["ZONE", "HOSTS", "VOTERS", "IF IT IS LOST"]);
            for zone in zones {
                let lost = match zone.is_spare {
                    Some(true) => "writes continue",
                    Some(false) => "no writes",
                    None => "unknown",
                };
                let name = zone.name.as_deref().unwrap_or("(none)");
                table.row([&name, &zone.nodes, &zone.voters, &lost]);
            }
            table.render()
        }
    };
    format!("{}\n{}\n{zones}", facts.render(), voters.render())
}
