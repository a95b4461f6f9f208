//! Hosts that differ in what they can run.

use blixard_core::{
    Architecture, BootMode, Change, DefineVm, DiskBus, FeatureLevel, Firmware, HostAbilities,
    HostFeature, Hypervisor, MigrationChange, NodeId, RunReport, VmDefinition, VmId,
};

use crate::disks::raise_to;
use crate::generator::{by_node, vm_id};
use crate::moves::hypervisor;
use crate::storage::{DB, World};

const SMALL: u64 = 128 << 10;
const LARGE: u64 = 528 << 10;

type Edit<T> = fn(&mut T);

pub(crate) fn report_run(id: VmId, node: NodeId) -> Change {
    let mut report = RunReport::default();
    report.uefi_bytes = Some(LARGE);
    report.needs_large_uefi = true;
    report.cpu_features.insert("ssbd".to_owned());
    Change::ReportRun { id, node, report }
}

fn without(feature: HostFeature) -> impl Fn(&mut HostAbilities) {
    move |host| host.add_lack(feature, "the cause", "the advice")
}

impl World {
    /// Raises the level, and gives all nodes equal hosts with KVM.
    fn with_kvm(mut self) -> Self {
        raise_to(&mut self.state, FeatureLevel::FOURTH);
        for node in self.present() {
            self.has_host(node.0, "EPYC", |_| {});
        }
        self
    }

    /// Returns four such hosts. VM 1 boots from a disk on node 1, and has a replica on node 2.
    fn with_replicated_disk() -> Self {
        let mut world = Self::of("1: 512\n2:\n3:\n4:");
        world.edit(1, |vm| vm.replicas = 1).unwrap();
        world.settle();
        world.with_kvm()
    }

    fn has_host(&mut self, node: u64, processor: &str, edit: impl Fn(&mut HostAbilities)) {
        let mut hypervisor = hypervisor("kvm", "10.0", processor);
        let host = hypervisor.abilities.get_or_insert_default();
        host.uefi_sizes.insert(LARGE);
        host.cpu_features = ["avx", "ibpb", "ssbd", "svm"].map(str::to_owned).into();
        edit(host);
        if host.lacking.contains_key(&HostFeature::Kvm) {
            hypervisor.accelerator = "tcg".to_owned();
        }
        self.has_hypervisor(node, hypervisor);
    }

    fn define_new(&mut self) {
        let definition = VmDefinition::new("new".parse().unwrap(), "image-0".parse().unwrap());
        self.ask(Change::DefineVm(Box::new(DefineVm::create(
            vm_id(9),
            definition,
        ))))
        .unwrap();
    }

    /// Returns the reason why VM 1 cannot move to node 2, or nothing.
    fn obstacle(&self, is_cold: bool) -> String {
        let vm = &self.state.vms[&vm_id(1)];
        let plan = self
            .state
            .plan_move(vm, Some(NodeId(2)), is_cold, &self.present(), None);
        plan.err()
            .map(|obstacle| obstacle.reason)
            .unwrap_or_default()
    }

    fn cpu_features(&self, vm: u8) -> String {
        let features = self
            .state
            .cpu_features_on(NodeId(1), &self.state.vms[&vm_id(vm)]);
        features
            .iter()
            .map(|(name, is_on)| format!("{}{name}", if *is_on { '+' } else { '-' }))
            .collect()
    }
}

#[test]
fn no_vm_replica_failover_or_move_goes_to_a_host_that_cannot_run_it() {
    let needs: [(HostFeature, Edit<VmDefinition>); 6] = [
        (HostFeature::Guests, |_| {}),
        (HostFeature::Uefi, |vm| vm.firmware = Some(Firmware::Uefi)),
        (HostFeature::SecureBoot, |vm| {
            vm.hardware.secure_boot = Some(true)
        }),
        (HostFeature::Tpm, |vm| vm.hardware.tpm = true),
        (HostFeature::Nvme, |vm| vm.hardware.disk_bus = DiskBus::Nvme),
        (HostFeature::Nested, |vm| vm.hardware.nested = Some(true)),
    ];
    for (feature, edit) in needs {
        let mut world = World::with_replicated_disk().protect();
        world.edit(1, edit).unwrap();
        assert_eq!(world.state.protection_gaps(|_| true)[&vm_id(1)], None);
        world.has_host(2, "EPYC", without(feature));
        world.has_host(3, "EPYC", without(feature));

        let state = &world.state;
        let refusals = [
            state.explain(&state.vms[&vm_id(1)], &world.present())[1]
                .verdict
                .to_string(),
            state.protection_gaps(|_| true)[&vm_id(1)]
                .clone()
                .unwrap()
                .reason,
            world.obstacle(true),
        ];
        for refusal in refusals {
            assert!(
                refusal.contains(&format!("{} (the cause)", feature.absence())),
                "{refusal}"
            );
        }
        // The useless replica stays until its successor is whole.
        let replicas = state.plan_replicas(&world.present(), &world.present());
        assert_eq!(replicas, [(DB, [2, 4].map(NodeId).into())]);
    }
}

fn arm_host(accelerator: &str, processor: &str) -> Hypervisor {
    let mut host = hypervisor(accelerator, "10.0", processor);
    host.architecture = Architecture::Arm64;
    host.machine_types = vec!["virt-10.0".to_owned()];
    host.cpu_models = ["host".to_owned()].into();
    host.abilities = Some(Box::default());
    host
}

#[test]
fn a_vm_and_its_replicas_stay_on_hosts_of_its_architecture() {
    let mut world = World::with_replicated_disk().protect();
    let machine_type = world.state.shared_machine_type().cloned();
    for node in [2, 3] {
        world.has_hypervisor(node, arm_host("kvm", "A76"));
    }

    let state = &world.state;
    let gap = state.protection_gaps(|_| true)[&vm_id(1)].clone();
    for refusal in [gap.unwrap().reason, world.obstacle(true)] {
        let expected = "runs arm64 guests, and the VM's image is for amd64";
        assert!(refusal.contains(expected), "{refusal}");
    }
    let replicas = state.plan_replicas(&world.present(), &world.present());
    assert_eq!(replicas, [(DB, [2, 4].map(NodeId).into())]);

    assert!(machine_type.is_some());
    assert_eq!(state.shared_machine_type().cloned(), machine_type);
    assert_eq!(
        state.shared_machine_type_for(Architecture::Arm64).unwrap(),
        "virt-10.0"
    );
    assert_eq!(state.usual_architecture(), Architecture::Amd64);
}

#[test]
fn an_arm_guest_moves_live_only_to_a_host_with_its_registers() {
    let mut world = World::with_replicated_disk();
    let image = world.state.vms[&vm_id(1)].image();
    world.state.architectures.insert(image, Architecture::Arm64);
    assert!(world.obstacle(true).contains("runs amd64 guests"));

    for node in 1..=4 {
        world.has_hypervisor(node, arm_host("kvm", "A76"));
    }
    assert_eq!(world.state.usual_architecture(), Architecture::Arm64);
    assert_eq!([world.obstacle(false), world.cpu_features(1)], ["", ""]);
    world.has_hypervisor(2, arm_host("kvm", "N1"));
    assert!(world.obstacle(false).contains("another processor (N1)"));
    assert_eq!(world.obstacle(true), "");

    for (node, version) in [(1, "7.2"), (2, "10.0")] {
        let mut host = arm_host("tcg", "A76");
        host.version = version.to_owned();
        world.has_hypervisor(node, host);
    }
    assert!(world.obstacle(false).contains("ARM guest of QEMU 7.2"));
}

#[test]
fn an_image_changes_its_architecture_only_by_choice_and_while_it_is_unused() {
    use Architecture::{Amd64, Arm64};
    let mut world = World::with_replicated_disk();
    let image = world.state.images[&world.state.vms[&vm_id(1)].image()].clone();
    let import = |world: &mut World, chosen, found| {
        let change = world
            .state
            .plan_image(image.clone(), BootMode::default(), chosen, found);
        world
            .ask(change)
            .map(|_| world.state.architecture_of_image(image.id))
    };
    assert_eq!(import(&mut world, None, Arm64), Ok(Amd64));
    assert!(
        import(&mut world, Some(Arm64), Amd64)
            .unwrap_err()
            .to_string()
            .contains("VMs use it")
    );

    let mut world = World::of("1:\n2:").with_kvm();
    world.state.images.clear();
    let mut image = image.clone();
    image.holders = [NodeId(1)].into();
    for (chosen, found, expected) in [
        (None, Arm64, Arm64),
        (None, Amd64, Arm64),
        (Some(Amd64), Arm64, Amd64),
    ] {
        let change = world
            .state
            .plan_image(image.clone(), BootMode::default(), chosen, found);
        assert_eq!(change.level(), FeatureLevel::FOURTH);
        world.ask(change).unwrap();
        let stored = blixard_core::State::decode(&world.state.encode()).unwrap();
        assert_eq!(stored.architecture_of_image(image.id), expected);
        assert_eq!(
            stored.boot_mode_of_image(image.id).firmware == Firmware::Uefi,
            expected == Arm64
        );
    }
}

#[test]
fn large_variables_keep_a_vm_off_hosts_with_small_firmware() {
    let mut world = World::with_replicated_disk();
    world
        .edit(1, |vm| vm.firmware = Some(Firmware::Uefi))
        .unwrap();
    world.has_host(2, "EPYC", |host| host.uefi_sizes = [SMALL].into());
    let group = world.state.disk_group(DB).unwrap();
    world.state.check_failover(&group, NodeId(2)).unwrap();

    world
        .apply(&by_node(1, report_run(vm_id(1), NodeId(1))))
        .unwrap();
    let refusal = world.fail_over(DB, 2).unwrap_err().to_string();
    assert!(refusal.contains("firmware of 4 MiB"), "{refusal}");
}

#[test]
fn hosts_with_kvm_come_first_and_then_those_with_a_router() {
    let mut world = World::of("1:\n2: 512\n3: 2048").with_kvm();
    world.has_host(1, "EPYC", without(HostFeature::Kvm));
    world.has_host(2, "EPYC", without(HostFeature::Router));
    world.define_new();
    for node in [3, 2, 1].map(NodeId) {
        assert_eq!(
            world.state.schedule(&world.present()),
            [(vm_id(9), node, 1)]
        );
        world.away.insert(node);
    }
}

#[test]
fn a_new_node_gets_vms_only_after_its_first_report() {
    let mut world = World::of("1: 2048\n2:").with_kvm();
    world.state.moves.hypervisors.remove(&NodeId(2));
    world.define_new();
    world
        .edit(9, |vm| vm.placement.node = Some(NodeId(2)))
        .unwrap();
    assert_eq!(world.state.schedule(&world.present()), []);
    world.has_host(2, "EPYC", |_| {});
    assert_eq!(world.state.schedule(&world.present()).len(), 1);
}

#[test]
fn a_live_move_compares_processors_by_their_features() {
    let more: Edit<HostAbilities> = |host| host.cpu_features.extend(["avx2".to_owned()]);
    let cases: [(&str, &str, Edit<HostAbilities>, &str); 11] = [
        ("host", "Other", |_| {}, ""),
        ("host", "EPYC", more, ""),
        ("host", "Other", more, "another processor"),
        (
            "host",
            "EPYC",
            |host| host.address_bits = 39,
            "another processor",
        ),
        (
            "host",
            "EPYC",
            |host| host.cpu_features.retain(|name| name != "avx"),
            "features avx",
        ),
        (
            "Nehalem",
            "Other",
            |host| host.cpu_features.retain(|name| name != "avx"),
            "",
        ),
        (
            "Nehalem",
            "Other",
            |host| host.cpu_features.clear(),
            "features ssbd",
        ),
        (
            "Nehalem",
            "Other",
            |host| host.cpu_vendor = "Intel".into(),
            "another vendor",
        ),
        (
            "host",
            "EPYC",
            |host| host.uefi_sizes = [SMALL].into(),
            "another size",
        ),
        (
            "host",
            "EPYC",
            |host| without(HostFeature::Router)(host),
            "no router",
        ),
        ("host", "EPYC", |host| without(HostFeature::Tpm)(host), ""),
    ];
    for (model, processor, edit, expected) in cases {
        let mut world = World::of("1: 512\n2:").with_kvm();
        world
            .edit(1, |vm| vm.cpu = Some(model.parse().unwrap()))
            .unwrap();
        world
            .apply(&by_node(1, report_run(vm_id(1), NodeId(1))))
            .unwrap();
        world.has_host(2, processor, edit);
        let reason = world.obstacle(false);
        assert!(
            reason.contains(expected) && reason.is_empty() == expected.is_empty(),
            "{expected}: {reason}"
        );
        assert_eq!(world.obstacle(true), "");
    }
}

#[test]
fn a_named_model_gets_the_shared_defences_and_only_old_vms_nest_by_default() {
    let mut world = World::of("1: 512\n2:").with_kvm();
    world.define_new();
    assert_eq!([1, 9].map(|vm| world.cpu_features(vm)), ["", "-svm-vmx"]);

    world
        .edit(9, |vm| vm.cpu = Some("cluster".parse().unwrap()))
        .unwrap();
    assert_eq!(world.cpu_features(9), "+ibpb+ssbd-svm-vmx");
    world.has_host(2, "EPYC", |host| {
        host.cpu_features.retain(|name| name == "ibpb")
    });
    world.edit(9, |vm| vm.hardware.nested = Some(true)).unwrap();
    assert_eq!(world.cpu_features(9), "+ibpb+svm");
}

#[test]
fn release_0_3_0_is_sent_nothing_that_it_cannot_read() {
    let mut world = World::of("1: 512");
    world
        .edit(1, |vm| vm.hardware.nested = Some(false))
        .unwrap_err();
    let mut report = hypervisor("kvm", "10.0", "EPYC");
    report.abilities = Some(Box::default());
    let change = Change::Move(MigrationChange::ReportHypervisor(NodeId(1), report));
    world.state.check_level(&change).unwrap_err();
}

#[test]
fn an_emulated_guest_moves_to_an_older_qemu_only_without_the_newer_instructions() {
    let mut world = World::of("1: 512\n2:").with_kvm();
    world.has_host(1, "EPYC", without(HostFeature::Kvm));
    assert!(!world.cpu_features(1).contains("-avx-"));
    world.has_host(2, "EPYC", |host| {
        without(HostFeature::Kvm)(host);
        host.cpu_features.clear();
    });
    assert!(world.obstacle(false).contains("features avx;"));
    assert!(world.cpu_features(1).contains("-avx-"));

    let mut report = RunReport::default();
    report.disabled_features.insert("avx".to_owned());
    world
        .apply(&by_node(
            1,
            Change::ReportRun {
                id: vm_id(1),
                node: NodeId(1),
                report,
            },
        ))
        .unwrap();
    assert_eq!(world.obstacle(false), "");
}
