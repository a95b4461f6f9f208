//! Named devices: which VMs may have them, and what they keep a VM from doing.

use blixard_core::{
    Change, DefineVm, Device, DeviceChange, DeviceDefinition, DeviceName, MigrationChange, NodeId,
    Observed, Outcome, PciGroup, Phase, UnixMs,
};
use proptest::prelude::*;
use serde_json::json;

use crate::generator::vm_id;
use crate::policies::Bench;
use crate::teams::create_project;

const OWN: NodeId = NodeId(1);

fn name(text: &str) -> DeviceName {
    text.parse().unwrap()
}

pub(crate) fn define_usb(device: &str, node: NodeId) -> Change {
    let mut definition = DeviceDefinition::new(name(device), node);
    definition.usb = "10c4:ea60".parse().ok();
    let device = Device::new(definition, PciGroup::new());
    Change::Device(DeviceChange::Define(Box::new(device)))
}

/// Names a function of a card that has two.
fn define_pci(device: &str, node: NodeId, function: u8) -> Change {
    let address = |function| format!("03:00.{function}").parse().unwrap();
    let group = [0, 1].map(|number| (address(number), "10de:1c82".parse().unwrap()));
    let mut definition = DeviceDefinition::new(name(device), node);
    definition.pci = Some(address(function));
    let device = Device::new(definition, group.into());
    Change::Device(DeviceChange::Define(Box::new(device)))
}

fn remove(device: &str, node: NodeId) -> Change {
    Change::Device(DeviceChange::Remove(node, name(device)))
}

pub(crate) fn any_change() -> impl Strategy<Value = Change> {
    let node = || (1_u64..4).prop_map(NodeId);
    let unplugged = || [(name("stick"), "it is not plugged in".to_owned())].into();
    prop_oneof![
        3 => node().prop_map(|node| define_usb("stick", node)),
        1 => node().prop_map(|node| define_pci("stick", node, 0)),
        1 => node().prop_map(|node| remove("stick", node)),
        1 => node().prop_map(move |node| Change::Device(DeviceChange::Report(node, unplugged()))),
    ]
}

#[track_caller]
fn check_refused(outcome: Outcome, expected: &str) {
    let text = outcome.unwrap_err().to_string();
    assert!(text.contains(expected), "{text}");
}

fn give(bench: &mut Bench, device: &str) -> Outcome {
    bench.edit(|definition| _ = definition.hardware.devices.insert(name(device)))
}

fn create_with_stick(bench: &mut Bench, number: u8, vm: &str) -> Outcome {
    let definition =
        json!({ "name": vm, "image": "image-0", "hardware": { "devices": ["stick"] } });
    let mut command = DefineVm::create(vm_id(number), serde_json::from_value(definition).unwrap());
    command.start = true;
    bench.ask(Change::DefineVm(Box::new(command)))
}

fn planned_nodes(bench: &Bench) -> Vec<NodeId> {
    let all = bench.state.nodes.keys().copied().collect();
    Vec::from_iter(bench.state.schedule(&all).iter().map(|planned| planned.1))
}

#[test]
fn hardware_has_one_name() {
    let mut bench = Bench::new();
    bench.ask(define_usb("stick", OWN)).unwrap();
    check_refused(bench.ask(define_usb("other", OWN)), "named stick already");
    bench.ask(define_pci("gpu", OWN, 0)).unwrap();
    check_refused(bench.ask(define_pci("sound", OWN, 1)), "named gpu already");
    check_refused(
        bench.ask(define_pci("stick", NodeId(2), 0)),
        "choose another name",
    );
}

#[test]
fn a_device_serves_one_vm_of_its_host() {
    let mut bench = Bench::new();
    check_refused(give(&mut bench, "stick"), "no host has a device");
    bench.ask(define_usb("stick", NodeId(3))).unwrap();
    check_refused(give(&mut bench, "stick"), "has no device stick");
    bench.ask(define_usb("stick", OWN)).unwrap();
    give(&mut bench, "stick").unwrap();
    check_refused(bench.ask(remove("stick", OWN)), "VM db has device stick");

    create_with_stick(&mut bench, 2, "second").unwrap();
    assert_eq!(planned_nodes(&bench), [NodeId(3)]);
    // One round of the scheduler does not give the device away twice.
    create_with_stick(&mut bench, 3, "third").unwrap();
    assert_eq!(planned_nodes(&bench), [NodeId(3)]);
}

#[test]
fn a_project_has_only_the_devices_that_it_is_allowed() {
    let mut bench = Bench::new();
    bench.ask(define_usb("stick", OWN)).unwrap();
    let lab = json!({ "name": "lab" });
    let shop = json!({ "name": "shop", "devices": ["stick"] });
    for project in [lab, shop] {
        bench.ask(create_project(project)).unwrap();
    }

    check_refused(create_with_stick(&mut bench, 2, "vm.lab"), "device stick");
    create_with_stick(&mut bench, 2, "vm.shop").unwrap();
}

#[test]
fn a_guest_with_a_device_moves_only_cold() {
    let mut bench = Bench::new();
    for node in [OWN, NodeId(2)] {
        bench.ask(define_usb("stick", node)).unwrap();
    }
    give(&mut bench, "stick").unwrap();
    let observed = Observed {
        epoch: 1,
        run: 1,
        phase: Phase::Running,
        since: UnixMs(0),
        restarts: 0,
    };
    bench.report(Change::ReportVm {
        id: vm_id(1),
        node: OWN,
        observed,
    });

    let begin = |to, is_live| crate::moves::begin(vm_id(1), 1, to, is_live);
    let suspend = Change::Move(MigrationChange::Suspend(vm_id(1)));
    check_refused(bench.ask(suspend), "device stick");
    check_refused(bench.ask(begin(2, true)), "add --cold");
    check_refused(bench.ask(begin(3, false)), "has no device stick");
    bench.ask(begin(2, false)).unwrap();
}
