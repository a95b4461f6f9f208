//! The encoding of the state in format 4, with the sections that release 0.4.0 has added.

use blixard_core::{Architecture, BootMode, Change, FeatureLevel, NodeId, State};
use serde_json::json;

use super::{check, full_state};
use crate::generator::{by_node, by_user, vm_id};
use crate::{devices, disks, hosts, labels, policies, pools, teams};

#[test]
fn the_sections_of_level_4_keep_their_encoding() {
    let mut state = full_state();
    disks::raise_to(&mut state, FeatureLevel::FOURTH);
    let node = NodeId(1);
    let unused_image = state
        .images
        .values()
        .find(|image| state.vms_using(image.id).next().is_none())
        .unwrap()
        .clone();

    state
        .apply(&by_node(1, hosts::report_run(vm_id(1), node)))
        .unwrap();
    let changes = [
        Change::DeleteImage(unused_image.id),
        Change::AddImageFor {
            image: unused_image,
            mode: BootMode::default(),
            architecture: Architecture::Arm64,
        },
        labels::change(node, &[("name", "attic")], &[]),
        teams::create_project(json!({ "name": "shop", "vms": 20, "memory": "64G" })),
        policies::define(json!({ "name": "prod.shop", "labels": { "env": "prod" }, "ha": true })),
        pools::add(node, 1024),
        devices::define_usb("zigbee", node),
        Change::SetSubnet("10.77.0.0/16".parse().unwrap()),
        Change::AddJob {
            id: vm_id(1),
            job: blixard_core::Job::new(crate::points::id(0), crate::points::snapshot("a")),
        },
        Change::DeleteVm(vm_id(1)),
    ];
    for change in changes {
        let command = by_user(9, change);
        let outcome = state.apply(&command);
        assert!(outcome.is_ok(), "{command:?} gives {outcome:?}");
    }

    check("state_level_4", &state.encode());
    assert_eq!(State::decode(&state.encode()), Ok(state));
}
