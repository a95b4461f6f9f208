//! Describes the cards of a guest in a LAN to cloud-init, which would otherwise configure only the first, and
//! those of a container to its init.

use blixard_core::MacAddress;
use serde_json::{Map, Value, json};

use crate::launch::NetworkCard;

/// Base of the metrics of the LANs' default routes. DHCP clients give the default route of the private network a metric
/// of 100 or more, so the route of a LAN wins.
const METRIC_FIRST: usize = 50;
/// Metric of the routes of the main card of a container.
const MAIN_METRIC: usize = 100;

/// Returns cloud-init's network configuration in version 2, or `None` for a guest without a LAN.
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
    // The name is only a key, and `set-name` is left out on purpose. It would rename the card even in a boot that still
    // uses the previous configuration, which would then not find the card.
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
        // DHCP servers reserve addresses by MAC address, so the guest must send that as its client id.
        None => {
            ethernet["dhcp-identifier"] = json!("mac");
            ethernet["dhcp4-overrides"] = json!({ "route-metric": metric });
        }
    }
    (name, ethernet)
}

/// Returns a line for each card of a container: its MAC address, the metric of its routes, and any static address with its gateway.
pub(super) fn card_lines(cards: &[NetworkCard]) -> String {
    let mut lines = String::new();
    for (index, card) in cards.iter().enumerate() {
        let mac = MacAddress(card.mac);
        let Some(lan) = &card.lan else {
            // The workload's own name gets the address of the first line.
            lines.insert_str(0, &format!("{mac} {MAIN_METRIC}\n"));
            continue;
        };
        lines += &format!("{mac} {}", METRIC_FIRST + index);
        if let Some(address) = lan.address {
            lines += &format!(" {address}");
            if let Some(gateway) = lan.gateway {
                lines += &format!(" {gateway}");
            }
        }
        lines.push('\n');
    }
    lines
}
