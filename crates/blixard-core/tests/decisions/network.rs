//! The private network: addresses, checks of cards, and the configuration of routers.

use blixard_core::{Change, DefineVm, NodeId, Outcome, State};
use serde_json::{Value, json};

use crate::definitions::{apply, running};
use crate::generator::vm_id;

/// Creates or changes a stopped VM, whose number is also in its name and its label.
fn define(state: &mut State, number: u8, card: Value) -> Outcome {
    let (id, name) = (vm_id(number), if number == 1 { "web".to_owned() } else { format!("vm{number}") });
    let mut definition = json!({ "name": name, "image": "image-0", "network_cards": [card] });
    definition["labels"] = json!({ "odd": (number % 2).to_string() });
    let mut command = DefineVm::create(id, serde_json::from_value(definition).unwrap());
    command.is_new = !state.vms.contains_key(&id);
    apply(state, Change::DefineVm(Box::new(command)))
}

fn host(state: &State, number: u8) -> Option<u8> {
    state.network.address(vm_id(number)).map(|address| address.octets()[3])
}

#[test]
fn an_address_stays_until_the_deletion_and_is_not_reused_soon() {
    let mut state = running();
    define(&mut state, 2, json!({ "network": "user" })).unwrap();
    define(&mut state, 3, json!({})).unwrap();
    define(&mut state, 2, json!({ "publish": ["1:1"] })).unwrap();
    assert_eq!([1, 2, 3].map(|number| host(&state, number)), [Some(2), None, Some(3)]);
    assert!(matches!(state.network.address(vm_id(1)).unwrap().octets(), [10, 160..240, 0, 2]));

    apply(&mut state, Change::DeleteVm(vm_id(3))).unwrap();
    for network in ["private", "user", "private"] {
        define(&mut state, 2, json!({ "network": network })).unwrap();
    }
    assert_eq!([2, 3].map(|number| host(&state, number)), [Some(4), None]);
}

#[test]
fn impossible_cards_are_refused() {
    let mut state = running();
    define(&mut state, 2, json!({ "publish": ["53:53/udp@1", "25:25@site=a"] })).unwrap();
    for (number, card, reason) in [
        (1, json!({ "network": "user" }), "cannot change while it runs"),
        (3, json!({ "network": "user", "outbound": "none" }), "need the private network"),
        (3, json!({ "network": "user", "publish": ["1:1@all"] }), "need the private network"),
        (3, json!({ "allow": ["web"] }), "add --isolate"),
        (3, json!({ "publish": ["80:80@2"] }), "may meet 80:80/tcp of VM web"),
        (3, json!({ "publish": ["53:53/udp"] }), "may meet 53:53/udp@1 of VM vm2"),
        (3, json!({ "publish": ["25:25@zone=b"] }), "may meet"),
        (3, json!({ "publish": ["1:1@all", "1:2@1"] }), "cannot both listen"),
        (3, json!({ "publish": ["1:1@9"] }), "node 9"),
    ] {
        let refusal = define(&mut state, number, card).unwrap_err().to_string();
        assert!(refusal.contains(reason), "{refusal}");
    }
    define(&mut state, 3, json!({ "publish": ["80:80", "53:53/UDP@2", "53:53@ALL", "25:25@site=b"] })).unwrap();
}

#[test]
fn a_router_gets_the_addresses_of_its_rules_and_only_its_ports() {
    let mut state = running();
    let rules = json!({ "isolate": true, "allow": ["odd=1:5-6/udp", "web", "gone:1"], "publish": ["7:8@1", "9:9"] });
    define(&mut state, 2, rules).unwrap();
    define(&mut state, 3, json!({ "publish": ["6:6@all"] })).unwrap();
    apply(&mut state, Change::StartVm(vm_id(2))).unwrap();
    apply(&mut state, Change::PlaceVm { id: vm_id(2), node: NodeId(2), epoch: 1 }).unwrap();
    let [web, db, other] = [1, 2, 3].map(|number| state.network.address(vm_id(number)).unwrap());

    let [(first, routes), (second, _)] = [1, 2].map(|node| state.network_of(NodeId(node)).unwrap());
    let ports = [&first, &second].map(|config| Vec::from_iter(config.ports.iter().map(|it| it.port.host_port)));
    assert_eq!(ports, [vec![80, 443, 7], vec![9]]);
    assert_eq!(routes.hosts, [(db, state.nodes[&NodeId(2)].endpoint)].into());
    let grants = json!([
        { "sources": [other], "ports": { "protocol": "udp", "first": 5, "last": 6 } },
        { "sources": [web], "ports": null },
    ]);
    assert_eq!((json!(first.guests[0].grants), json!(second.guests[0].grants)), (Value::Null, grants));

    let reason =
        |ports: &str| state.reachability(&state.vms[&vm_id(3)], &state.vms[&vm_id(2)], ports.parse().ok()).reason;
    assert_eq!(reason("6/udp"), "vm2 has the rule odd=1:5-6/udp, but vm3 does not run");
    assert!(["6", "7/udp"].iter().all(|ports| reason(ports).starts_with("vm2 is isolated")));
}
