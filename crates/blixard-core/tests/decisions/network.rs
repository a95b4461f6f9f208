//! The networks of guests: addresses, checks of cards, and the configuration of routers.

use blixard_core::{Change, DefineVm, LanDefinition, NodeId, Outcome, State};
use serde_json::{Value, json};

use crate::definitions::{apply, running};
use crate::generator::{USER, by_node, vm_id};

pub(crate) fn define_lan(name: &str, bridge: &str, vlan: Option<u16>) -> Change {
    Change::DefineLan(LanDefinition::new(
        name.parse().unwrap(),
        bridge.to_owned(),
        vlan,
    ))
}

pub(crate) fn offer(node: NodeId, networks: &[&str]) -> Change {
    Change::ReportNetworks {
        node,
        networks: networks.iter().map(|name| name.parse().unwrap()).collect(),
    }
}

fn report(state: &mut State, node: u64, networks: &[&str]) {
    state
        .apply(&by_node(node, offer(NodeId(node), networks)))
        .unwrap();
}

/// Creates or changes a stopped VM, whose number is also in its name and its label.
fn define(state: &mut State, number: u8, card: Value) -> Outcome {
    let id = vm_id(number);
    let name = if number == 1 {
        "web".to_owned()
    } else {
        format!("vm{number}")
    };
    let mut definition = json!({ "name": name, "image": "image-0", "network_cards": [card] });
    if card.is_array() {
        definition["network_cards"] = card;
    }
    definition["labels"] = json!({ "odd": (number % 2).to_string(), "client": "other" });
    let mut command = DefineVm::create(id, serde_json::from_value(definition).unwrap());
    command.is_new = !state.vms.contains_key(&id);
    apply(state, Change::DefineVm(Box::new(command)))
}

fn host(state: &State, number: u8) -> Option<u8> {
    state
        .network
        .address(vm_id(number))
        .map(|address| address.octets()[3])
}

#[test]
fn an_address_stays_until_the_deletion_and_is_not_reused_soon() {
    let mut state = running();
    define(&mut state, 2, json!({ "network": "user" })).unwrap();
    define(&mut state, 3, json!({})).unwrap();
    define(&mut state, 2, json!({ "publish": ["1:1"] })).unwrap();
    assert_eq!(
        [1, 2, 3].map(|number| host(&state, number)),
        [Some(2), None, Some(3)]
    );
    assert!(matches!(
        state.network.address(vm_id(1)).unwrap().octets(),
        [10, 160..240, 0, 2]
    ));

    apply(&mut state, Change::DeleteVm(vm_id(3))).unwrap();
    for network in ["private", "user", "private"] {
        define(&mut state, 2, json!({ "network": network })).unwrap();
    }
    assert_eq!([2, 3].map(|number| host(&state, number)), [Some(4), None]);
}

#[test]
fn impossible_cards_are_refused() {
    let mut state = running();
    define(
        &mut state,
        2,
        json!({ "publish": ["53:53/udp@1", "25:25@site=a"] }),
    )
    .unwrap();
    for (number, card, reason) in [
        (
            1,
            json!({ "network": "user" }),
            "cannot change while it runs",
        ),
        (
            3,
            json!({ "network": "user", "outbound": "none" }),
            "need the private network",
        ),
        (
            3,
            json!({ "network": "user", "publish": ["1:1@all"] }),
            "need the private network",
        ),
        (3, json!({ "allow": ["web"] }), "add --isolate"),
        (
            3,
            json!({ "publish": ["80:80@2"] }),
            "may meet 80:80/tcp of VM web",
        ),
        (
            3,
            json!({ "publish": ["53:53/udp"] }),
            "may meet 53:53/udp@1 of VM vm2",
        ),
        (3, json!({ "publish": ["25:25@zone=b"] }), "may meet"),
        (
            3,
            json!({ "publish": ["1:1@all", "1:2@1"] }),
            "cannot both listen",
        ),
        (3, json!({ "publish": ["1:1@9"] }), "node 9"),
    ] {
        let refusal = define(&mut state, number, card).unwrap_err().to_string();
        assert!(refusal.contains(reason), "{refusal}");
    }
    define(
        &mut state,
        3,
        json!({ "publish": ["80:80", "53:53/UDP@2", "53:53@ALL", "25:25@site=b"] }),
    )
    .unwrap();
}

#[test]
fn a_router_gets_the_addresses_of_its_rules_and_only_its_ports() {
    let mut state = running();
    let rules = json!({ "isolate": true, "allow": ["odd=1:5-6/udp", "web", "gone:1"], "publish": ["7:8@1", "9:9"] });
    define(&mut state, 2, rules).unwrap();
    define(&mut state, 3, json!({ "publish": ["6:6@all"] })).unwrap();
    apply(&mut state, Change::StartVm(vm_id(2))).unwrap();
    let place = Change::PlaceVm {
        id: vm_id(2),
        node: NodeId(2),
        epoch: 1,
    };
    assert!(
        apply(&mut state, place.clone())
            .unwrap_err()
            .to_string()
            .contains("has no router")
    );
    report(&mut state, 2, &["private"]);
    apply(&mut state, place).unwrap();
    let [web, db, other] = [1, 2, 3].map(|number| state.network.address(vm_id(number)).unwrap());

    let [(first, routes), (second, _)] = [1, 2].map(|node| state.network_of(NodeId(node)).unwrap());
    let ports = [&first, &second].map(|config| {
        Vec::from_iter(
            config
                .ports
                .iter()
                .map(|published| published.port.host_port),
        )
    });
    assert_eq!(ports, [vec![80, 443, 7], vec![9]]);
    assert_eq!(
        routes.hosts,
        [(db, state.nodes[&NodeId(2)].endpoint)].into()
    );
    let grants = json!([
        { "sources": [other], "ports": { "protocol": "udp", "first": 5, "last": 6 } },
        { "sources": [web], "ports": null },
    ]);
    assert_eq!(
        (
            json!(first.guests[0].grants),
            json!(second.guests[0].grants)
        ),
        (Value::Null, grants)
    );

    let reason = |ports: &str| {
        state
            .reachability(
                &state.vms[&vm_id(3)],
                &state.vms[&vm_id(2)],
                ports.parse().ok(),
            )
            .reason
    };
    assert_eq!(
        reason("6/udp"),
        "vm2 has the rule odd=1:5-6/udp, but vm3 does not run"
    );
    assert!(
        ["6", "7/udp"]
            .iter()
            .all(|ports| reason(ports).starts_with("vm2 is isolated"))
    );
}

#[test]
fn impossible_lans_and_cards_in_them_are_refused() {
    let mut state = running();
    apply(&mut state, define_lan("lan", "br0", Some(20))).unwrap();
    define(
        &mut state,
        2,
        json!({ "network": "LAN", "ip": "192.0.2.5/24", "mac": "02-00-00-00-00-AB" }),
    )
    .unwrap();
    for (change, reason) in [
        (define_lan("private", "br0", None), "built in"),
        (
            define_lan("other", "br0\nlink del eth0", None),
            "the name of a bridge",
        ),
        (define_lan("other", "-batch", None), "the name of a bridge"),
        (define_lan("other", "br0", Some(4095)), "1 to 4094"),
        (
            define_lan("lan", "br0", Some(30)),
            "cannot change while VMs have a card in it",
        ),
        (Change::DeleteLan("lan".parse().unwrap()), "for vm2"),
    ] {
        let refusal = apply(&mut state, change).unwrap_err().to_string();
        assert!(refusal.contains(reason), "{refusal}");
    }

    for (cards, reason) in [
        (json!({ "network": "other" }), "there is no network other"),
        (
            json!({ "network": "lan", "ip": "192.0.2.5/25" }),
            "VM vm2 has 192.0.2.5 in network lan",
        ),
        (
            json!({ "network": "lan", "mac": "02:00:00:00:00:ab" }),
            "VM vm2 has 02:00:00:00:00:ab",
        ),
        (
            json!({ "network": "lan", "gateway": "192.0.2.1" }),
            "needs a static address",
        ),
        (
            json!({ "network": "lan", "isolate": true }),
            "has no ports and rules",
        ),
        (json!({ "ip": "192.0.2.6/24" }), "only a card in a LAN"),
        (
            json!([{ "network": "lan" }, { "network": "lan" }]),
            "two cards",
        ),
        (json!([{ "network": "user" }, {}]), "only one card"),
    ] {
        let refusal = define(&mut state, 3, cards).unwrap_err().to_string();
        assert!(refusal.contains(reason), "{refusal}");
    }
    for text in [
        "192.0.2.5",
        "192.0.2.0/24",
        "192.0.2.255/24",
        "192.0.2.5/33",
        "127.0.0.2/8",
        "::1/64",
    ] {
        assert!(text.parse::<blixard_core::LanAddress>().is_err(), "{text}");
    }
}

#[test]
fn a_vm_in_a_lan_runs_only_where_its_bridge_is() {
    let mut state = running();
    apply(&mut state, define_lan("lan", "br0", None)).unwrap();
    report(&mut state, 2, &["lan"]);
    // A report about the earlier definition no longer counts.
    apply(&mut state, define_lan("lan", "br1", None)).unwrap();
    define(
        &mut state,
        2,
        json!([{ "network": "lan" }, { "publish": ["9:9"] }]),
    )
    .unwrap();
    apply(&mut state, Change::StartVm(vm_id(2))).unwrap();
    let place = Change::PlaceVm {
        id: vm_id(2),
        node: NodeId(2),
        epoch: 1,
    };
    assert!(
        apply(&mut state, place.clone())
            .unwrap_err()
            .to_string()
            .contains("no usable bridge for network lan")
    );

    report(&mut state, 2, &["lan"]);
    apply(&mut state, place).unwrap();
    let (config, _) = state.network_of(NodeId(2)).unwrap();
    assert!(config.guests[0].has_lan_gateway && config.ports[0].hides_clients);
    assert_eq!(State::decode(&state.encode()), Ok(state));
}

#[test]
fn a_client_keeps_its_address_and_needs_a_rule_for_an_isolated_vm() {
    let mut state = running();
    for (node, session) in [(1, 5), (2, 6)] {
        apply(
            &mut state,
            Change::ConnectClient {
                node: NodeId(node),
                session,
            },
        )
        .unwrap();
    }
    let address = state.network.clients()[&USER].address;
    define(&mut state, 2, json!({})).unwrap();
    assert_eq!((address.octets()[3], host(&state, 2)), (3, Some(4)));

    let rules = [
        format!("client={}:22", state.clients[&USER].name),
        "client=other".to_owned(),
    ];
    define(&mut state, 1, json!({ "isolate": true, "allow": rules })).unwrap();
    let [(first, routes), (second, _)] = [1, 2].map(|node| state.network_of(NodeId(node)).unwrap());
    assert_eq!(routes.hosts[&address], state.nodes[&NodeId(2)].endpoint);
    assert_eq!(
        Vec::from_iter(
            first.guests[0]
                .grants
                .iter()
                .flatten()
                .map(|rule| &rule.sources)
        ),
        [&[address]]
    );
    assert_eq!(
        (second.guests[0].vm, json!(second.guests[0].grants)),
        (None, json!([]))
    );
}
