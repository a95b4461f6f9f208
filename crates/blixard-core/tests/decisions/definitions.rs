//! Definitions of VMs: their changes, and the time at which each takes effect.

use blixard_core::{
    Answer, Applies, Change, DefineVm, FeatureLevel, NodeId, Observed, Outcome, Phase, Rejection,
    State, UnixMs, VmDefinition,
};
use serde_json::{Value, json};

use crate::generator::{by_node, by_user, upgraded_prelude, vm_id};

/// A definition with every field.
pub(crate) const FULL: &str = r##"{"name": "shop", "image": "image-0", "description": "sells", "labels": {"a": "b"},
    "vcpus": 2, "memory": "1.5G", "disks": [{"size": "4G"}], "network_cards": [{"publish": ["127.0.0.1:53:53/udp"]}],
    "firmware": "uefi", "cdrom": true, "screen": true, "lazy": false, "restart": "on-failure:2", "protect": true,
    "first_boot": {"user_data": "#!/bin/sh", "ssh_keys": ["k"], "files": ["/a=doc:b/c"], "login": false},
    "placement": {"node": 1, "require": {"c": "d"}, "anti_affinity": "db", "strategy": "pack"}}"##;

pub(crate) fn apply(state: &mut State, change: Change) -> Outcome {
    let outcome = state.apply(&if change.least_role().is_some() {
        by_user(5, change)
    } else {
        by_node(1, change)
    });
    assert_eq!(state.check(), Ok(()));
    assert_eq!(State::decode(&state.encode()).as_ref(), Ok(&*state));
    outcome
}

/// Returns the definition of `web`, with other values in some fields.
fn web(fields: Value) -> VmDefinition {
    let mut all = json!({ "name": "web", "image": "image-0", "memory": "1G", "disks": [{ "size": "2G" }],
                          "network_cards": [{ "network": "private", "publish": ["80:80", "443:443"] }] });
    all.as_object_mut()
        .unwrap()
        .extend(fields.as_object().unwrap().clone());
    serde_json::from_value(all).unwrap()
}

/// Returns a cluster of two nodes, in which `web` runs on node 1.
pub(crate) fn running() -> State {
    let mut state = State::default();
    upgraded_prelude(2)
        .iter()
        .for_each(|command| drop(state.apply(command).unwrap()));
    for level in [FeatureLevel::SECOND, FeatureLevel::THIRD] {
        apply(&mut state, Change::RaiseLevel { level }).unwrap();
    }

    let id = vm_id(1);
    let node = NodeId(1);
    let mut create = DefineVm::create(vm_id(1), web(json!({})));
    create.start = true;
    apply(&mut state, Change::DefineVm(Box::new(create))).unwrap();
    apply(&mut state, Change::PlaceVm { id, node, epoch: 1 }).unwrap();
    let observed = Observed {
        epoch: 1,
        run: 1,
        phase: Phase::Running,
        since: UnixMs(5),
        restarts: 0,
    };
    apply(&mut state, Change::ReportVm { id, node, observed }).unwrap();
    state
}

fn redefine(state: &mut State, fields: Value) -> Result<Vec<(String, Applies)>, Rejection> {
    match apply(
        state,
        Change::DefineVm(Box::new(DefineVm::change(vm_id(1), web(fields)))),
    )? {
        Answer::Redefined { differences, .. } => Ok(differences
            .into_iter()
            .map(|it| (it.property, it.applies))
            .collect()),
        other => panic!("{other:?}"),
    }
}

#[test]
fn each_change_says_when_it_applies_and_keeps_the_placement() {
    for (fields, property, applies) in [
        (json!({ "name": "shop" }), "name", Applies::Now),
        (
            json!({ "disks": [{ "size": "3G" }] }),
            "disks",
            Applies::Now,
        ),
        (json!({ "memory": "2G" }), "memory", Applies::NextStart),
        (
            json!({ "firmware": "UEFI" }),
            "firmware",
            Applies::NextStart,
        ),
        (
            json!({ "first_boot": { "user_data": "#!/bin/sh" } }),
            "first_boot.user_data",
            Applies::FirstBoot,
        ),
        (
            json!({ "placement": { "node": 1 } }),
            "placement.node",
            Applies::Now,
        ),
        (
            json!({ "placement": { "node": 2 } }),
            "placement.node",
            Applies::NextPlacement,
        ),
    ] {
        let mut state = running();
        let placement = state.vms[&vm_id(1)].placement;
        assert_eq!(
            redefine(&mut state, fields.clone()),
            Ok(vec![(property.to_owned(), applies)])
        );
        let mut expected = web(fields);
        expected.hardware.balloon = Some(true);
        assert_eq!(*state.definition(&state.vms[&vm_id(1)]), expected);
        assert_eq!(
            (
                state.vms[&vm_id(1)].placement,
                state.vms[&vm_id(1)].desired.run
            ),
            (placement, 1)
        );
    }
}

#[test]
fn hardware_that_cannot_work_is_rejected_and_unset_values_stay() {
    let mut state = running();
    for (fields, cause) in [
        (
            json!({ "firmware": "bios", "hardware": { "secure_boot": true } }),
            "needs UEFI",
        ),
        (
            json!({ "hardware": { "cds": [{ "image": "none" }] } }),
            "no image named none",
        ),
        (
            json!({ "hardware": { "cds": [{}, {}, {}, {}, {}] } }),
            "CD drives",
        ),
        (json!({ "hardware": { "disk_iops": 0 } }), "at least 1"),
        (
            json!({ "hardware": { "disk_bus": "nvme" }, "on_host_shutdown": "suspend" }),
            "NVMe",
        ),
        (
            json!({ "first_boot": { "enabled": false } }),
            "without cloud-init",
        ),
    ] {
        let rejection = redefine(&mut state, fields).unwrap_err().to_string();
        assert!(rejection.contains(cause), "{rejection}");
    }

    let changes = redefine(
        &mut state,
        json!({ "hardware": { "cds": [{}], "balloon": false, "disk_iops": 9 } }),
    );
    let expected = [
        ("cds", Applies::NextStart),
        ("balloon", Applies::NextStart),
        ("disk_iops", Applies::Now),
    ];
    assert_eq!(
        changes.unwrap(),
        expected.map(|(name, applies)| (format!("hardware.{name}"), applies))
    );
    let changes = redefine(
        &mut state,
        json!({ "hardware": { "cds": [{ "image": "image-0" }], "disk_iops": 9 } }),
    );
    assert_eq!(
        changes.unwrap(),
        [("hardware.cds".to_owned(), Applies::Now)]
    );
}

#[test]
fn the_same_meaning_in_other_words_changes_nothing() {
    let mut state = running();
    let before = state.definitions.clone();
    let events = state.history.count;
    for fields in [
        json!({ "memory": "1024M", "vcpus": 1, "restart": "on-failure" }),
        json!({ "network_cards": [{ "publish": ["443:443/TCP", "80:80"] }] }),
        json!({ "disks": [] }),
    ] {
        assert_eq!(redefine(&mut state, fields), Ok(Vec::new()));
        assert_eq!((&state.definitions, state.history.count), (&before, events));
    }
}

#[test]
fn a_change_that_needs_a_new_disk_is_rejected() {
    for fields in [
        json!({ "disks": [{ "size": "1G" }] }),
        json!({ "image": "image-2" }),
        json!({ "cdrom": true }),
    ] {
        assert!(
            matches!(
                redefine(&mut running(), fields.clone()),
                Err(Rejection::Impossible(_))
            ),
            "{fields}"
        );
    }
}

#[test]
fn release_0_2_0_sees_at_the_first_byte_that_it_cannot_read_the_state() {
    assert_eq!(running().encode()[0], 3);
}

#[test]
fn writes_with_an_old_revision_are_rejected() {
    let mut state = running();
    let revision = web(json!({})).revision();
    redefine(&mut state, json!({ "description": "sells" })).unwrap();

    let mut stale = DefineVm::change(vm_id(1), web(json!({})));
    stale.revision = Some(revision);
    for change in [
        Change::DefineVm(Box::new(stale)),
        Change::DeleteVmAt {
            id: vm_id(1),
            revision,
        },
    ] {
        assert!(matches!(
            apply(&mut state, change),
            Err(Rejection::StaleRevision { .. })
        ));
    }
}

#[test]
fn protection_outlasts_a_change_in_the_released_form() {
    let mut state = running();
    redefine(&mut state, json!({ "protect": true })).unwrap();
    let rename = crate::vm_changes::change(r#"{"name": "shop"}"#);
    apply(
        &mut state,
        Change::ChangeVm {
            id: vm_id(1),
            change: rename,
        },
    )
    .unwrap();
    assert_eq!(
        apply(&mut state, Change::DeleteVm(vm_id(1))),
        Err(Rejection::VmProtected("shop".parse().unwrap()))
    );

    let actions: Vec<String> = state
        .audit
        .after(0, 3)
        .map(|entry| entry.action())
        .collect();
    assert_eq!(actions, ["change vm", "rename vm", "delete vm"]);
    let events: Vec<String> = state
        .history
        .events
        .iter()
        .rev()
        .take(2)
        .map(|event| event.what.to_string())
        .collect();
    assert_eq!(
        events,
        ["VM web was renamed to shop", "VM web was changed: protect"]
    );

    redefine(&mut state, json!({})).unwrap();
    apply(&mut state, Change::DeleteVm(vm_id(1))).unwrap();
}
