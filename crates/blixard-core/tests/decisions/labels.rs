//! Labels that admins assign to nodes.

use blixard_core::limits::LABELS_MAX;
use blixard_core::{Change, FeatureLevel, LabelChange, NodeId, Outcome, State};

use crate::disks::raise_to;
use crate::generator::{by_node, by_user, cluster};

const NODE: NodeId = NodeId(2);

pub(crate) fn change(node: NodeId, set: &[(&str, &str)], unset: &[&str]) -> Change {
    let mut change = LabelChange::default();
    for (key, value) in set {
        change.set.insert((*key).to_owned(), (*value).to_owned());
    }
    change.unset = unset.iter().map(|key| (*key).to_owned()).collect();
    Change::LabelNode(node, change)
}

fn assign(state: &mut State, set: &[(&str, &str)], unset: &[&str]) -> Outcome {
    let outcome = state.apply(&by_user(1, change(NODE, set, unset)));
    state.check().unwrap();
    outcome
}

/// Lets the node report its record with these labels of its configuration.
fn configure(state: &mut State, labels: impl IntoIterator<Item = (String, String)>) {
    let mut record = state.reported_record(&state.nodes[&NODE]);
    record.labels = labels.into_iter().collect();
    let update = by_node(NODE.0, Change::UpdateNode(record.clone()));
    state.apply(&update).unwrap();
    state.check().unwrap();
    assert_eq!(
        state.reported_record(&state.nodes[&NODE]),
        record,
        "otherwise the node would report again and again"
    );
}

fn labels(state: &State) -> String {
    let pairs = state.nodes[&NODE].labels.iter();
    Vec::from_iter(pairs.map(|(key, value)| format!("{key}={value}"))).join(" ")
}

fn upgraded() -> State {
    let mut state = cluster(3);
    raise_to(&mut state, FeatureLevel::FOURTH);
    state
}

#[test]
fn assigned_labels_outlast_reports_and_hide_configured_ones() {
    let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
    let mut state = upgraded();
    configure(&mut state, [pair("zone", "a")]);
    assign(&mut state, &[("zone", "b"), ("name", "attic")], &[]).unwrap();
    assert_eq!(labels(&state), "name=attic zone=b");
    assert_eq!(state.node_name(NODE), Some("attic"));

    configure(&mut state, [pair("zone", "c"), pair("disk", "ssd")]);
    assert_eq!(labels(&state), "disk=ssd name=attic zone=b");

    let refusal = assign(&mut state, &[], &["name", "disk"]).unwrap_err();
    assert!(refusal.to_string().contains("configuration"), "{refusal}");
    assert_eq!(labels(&state), "disk=ssd name=attic zone=b");

    assign(&mut state, &[], &["name", "zone"]).unwrap();
    assert_eq!(labels(&state), "disk=ssd zone=c");
    assert!(state.node_labels.is_empty());
}

#[test]
fn a_full_configuration_is_accepted_beside_assigned_labels() {
    let mut state = upgraded();
    assign(&mut state, &[("zone", "b")], &[]).unwrap();
    let full = (0..LABELS_MAX).map(|number| (format!("k{number}"), String::new()));
    configure(&mut state, full);
    assert_eq!(state.nodes[&NODE].labels["zone"], "b");

    assign(&mut state, &[("more", "")], &[]).unwrap_err();
    assign(&mut state, &[], &["zone"]).unwrap();
    assert_eq!(state.nodes[&NODE].labels.len(), LABELS_MAX);
}
