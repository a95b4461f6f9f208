//! Describes the cards of a guest in a LAN to cloud-init, which would otherwise configure only the first.

use blixard_core::MacAddress;
use serde_json::{Map, Value, json};

use crate::launch::NetworkCard;

/// Metric of the first LAN's default route. DHCP clients give that of the private network 100 or more.
const METRIC_FIRST: usize = 50;

/// Returns the network configuration in version 2, or none for a guest without a LAN.
pub(super) fn config(cards: &[NetworkCard]) -> Option<String> {
    let ethernets: Map<String, Value> = cards
        .iter()
        .enumerate()
        .map(|(index, card)| ethernet(index, card))
        .collect();
    cards
        .iter()
        .any(|card| card.lan.is_some())
        .then(|| json!({ "version": 2, "ethernets": ethernets }).to_string())
}

fn ethernet(index: usize, card: &NetworkCard) -> (String, Value) {
    // `set-name` would rename a card even in a boot that still has the last configuration, which then misses it.
    let name = format!("eth{index}");
    let mac = MacAddress(card.mac).to_string();
    let mut ethernet = json!({ "match": { "macaddress": mac }, "dhcp4": true });
    let Some(lan) = &card.lan else {
        return (name, ethernet);
    };

    let metric = METRIC_FIRST + index;
    match lan.address {
        Some(address) => {
            ethernet["dhcp4"] = json!(false);
            ethernet["addresses"] = json!([address.to_string()]);
            if let Some(gateway) = lan.gateway {
                let mut route = json!({ "to": "0.0.0.0/0", "via": gateway, "metric": metric });
                if !address.contains(gateway) {
                    route["on-link"] = json!(true);
                }
                ethernet["routes"] = json!([route]);
            }
        }
        // Servers reserve addresses by the hardware address.
        None => {
            ethernet["dhcp-identifier"] = json!("mac");
            ethernet["dhcp4-overrides"] = json!({ "route-metric": metric });
        }
    }
    (name, ethernet)
}
